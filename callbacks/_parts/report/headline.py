"""Names the largest cost of a run, and its remedy."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tfdist.callbacks._parts.report.accounting import (
    BETWEEN_STEPS,
    CALLBACK,
    COMMUNICATION,
    COMPUTATION,
    EpochTime,
    INPUT,
    Part,
    REGROUPING,
    REPORT,
    SAVING,
    Seconds,
    STARTUP,
    VALIDATION,
    WAITING,
)

_NOTABLE_SHARE = 0.1
# Fetching a prefetched batch takes up to 1.5 ms on busy CPUs: much of a small model's step, and
# unavoidable.
_FETCH_OVERHEAD_S = 0.002
# A short trial is mostly these, which says nothing about the long run that it stands for.
_PAID_ONCE = (STARTUP, REPORT)
_LABELS = {
    STARTUP.kind: "start-up",
    COMPUTATION.kind: "computation",
    INPUT.kind: "input",
    COMMUNICATION.kind: "communication",
    WAITING.kind: "waiting for other ranks",
    VALIDATION.kind: "validation",
    REGROUPING.kind: "changes of membership",
    BETWEEN_STEPS.kind: "work between steps",
    REPORT.kind: "writing this report",
    CALLBACK: "the callback {name}",
    SAVING: "saving with {name}",
}
_REMEDIES = {
    COMPUTATION.kind: (
        "To shorten it, try jit_compile=True, mixed precision or more devices "
        "(docs/throughput/performance.md)."
    ),
    COMMUNICATION.kind: (
        'Try compression="bf16", a larger batch or gradient accumulation, or a faster network '
        "(docs/throughput/slow_networks.md)."
    ),
    WAITING.kind: (
        "No single rank stands out: check for batches of unequal cost, busy hosts and a network "
        "with high latency, or try bounded staleness (docs/throughput/slow_networks.md)."
    ),
    VALIDATION.kind: (
        "Validate less often with validation_freq, on less data with validation_steps, or with a "
        "larger validation_batch_size."
    ),
    REGROUPING.kind: "Replace the hosts that keep failing (docs/fault_tolerance/elastic.md).",
    BETWEEN_STEPS.kind: (
        "Each epoch restarts the input and reads the metrics: use longer epochs, and check the "
        "on_epoch_end of a PyDataset. If steps are tiny, raise steps_per_execution."
    ),
    CALLBACK: "Run it less often, or move its slow work to a background thread.",
    SAVING: (
        "Save less often or to a faster disk. CheckpointAndResume writes in the background "
        "(docs/fault_tolerance/checkpointing.md)."
    ),
}


class Headline(NamedTuple):
    """A sentence that names the largest cost, and the sentences that say what to do."""

    finding: str
    advice: str


def label(part: Part) -> str:
    """Returns the name of a part, for use within a sentence."""
    return _LABELS[part.kind].format(name=part.name)


def headline(total: Seconds, epochs: Sequence[EpochTime], *, is_asynchronous: bool) -> Headline:
    """Names the largest of the costs that grow with the length of a run.

    Example:
        >>> total = {COMPUTATION: 2.0, VALIDATION: 7.0, STARTUP: 1.0}
        >>> headline(total, [], is_asynchronous=False).finding
        'The largest cost is validation: 70% of the wall time.'
    """
    wall_s = sum(total.values())
    recurring = [part for part in total if part not in _PAID_ONCE]
    if not recurring:  # a finished run was resumed, and its checkpoint has no times
        return Headline("No step was timed.", "")
    largest, *others = sorted(recurring, key=total.__getitem__, reverse=True)
    rank = _slow_rank(epochs)

    def describe(part: Part) -> str:
        name = f"waiting for rank {rank}" if part == WAITING and rank is not None else label(part)
        return f"{name}: {total[part] / wall_s:.0%} of the wall time."

    def remedy(part: Part) -> str:
        if part == INPUT:
            return _input_remedy(is_asynchronous=is_asynchronous)
        if part == WAITING and rank is not None:
            return f"Check the load, the hardware and the callbacks of rank {rank}."
        return _REMEDIES[part.kind]

    advice = [remedy(largest)]
    # Computation is what a run is for, so a smaller cost may be the one to remove.
    if largest == COMPUTATION and others and total[others[0]] > _NOTABLE_SHARE * wall_s:
        advice += [f"Next is {describe(others[0])}", remedy(others[0])]
    once_s = [total.get(part, 0.0) for part in _PAID_ONCE]
    if max(once_s) <= total[largest]:
        return Headline(f"The largest cost is {describe(largest)}", " ".join(advice))
    advice.append(
        f"Start-up and this report took {sum(once_s) / wall_s:.0%}, a share that shrinks in a "
        "longer run."
    )
    finding = describe(largest).removesuffix(".")
    share = total[largest] / (wall_s - sum(once_s))
    return Headline(
        f"The largest recurring cost is {finding}, and {share:.0%} of the recurring time.",
        " ".join(advice),
    )


def input_advice(row: Mapping[str, float]) -> str:
    """Returns advice if input takes over a tenth of a step and over 2 ms, or else ""."""
    input_s = row.get("input_s", 0.0)
    share = input_s / row["step_s"]
    if not (share > _NOTABLE_SHARE and input_s > _FETCH_OVERHEAD_S):
        return ""
    where = f", longest on rank {row['input_rank']:.0f}" if "input_rank" in row else ""
    return (
        f"Training waits for its input: {share:.0%} of a step in epoch {row['epoch'] + 1:.0f}"
        f"{where}. {_input_remedy(is_asynchronous='batch_share_0' in row)}"
    )


def _input_remedy(*, is_asynchronous: bool) -> str:
    start = (
        "Use strategy.explain_input(dataset) to find unsharded transformations. If the costly "
        "ones are sharded, check"
    )
    if is_asynchronous:
        start = "With `Asynchronous`, every rank reads every batch. Check"
    return (
        f"{start} that maps have num_parallel_calls and that prefetch comes last, or cache the "
        "decoded samples (docs/training/input.md)."
    )


def _slow_rank(epochs: Sequence[EpochTime]) -> int | None:
    """Returns the rank that has caused more than half of all waiting, if one has."""
    caused_s: dict[int | None, float] = {}
    for epoch in epochs:
        waited_s = epoch.seconds.get(WAITING, 0.0)
        caused_s[epoch.slow_rank] = caused_s.get(epoch.slow_rank, 0.0) + waited_s
    half_s = sum(caused_s.values()) / 2
    return next((rank for rank, waited_s in caused_s.items() if waited_s > half_s), None)
