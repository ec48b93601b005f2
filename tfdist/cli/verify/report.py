"""Turns the workers' results into a verdict and an exit code."""

import collections
from collections.abc import Sequence
from typing import NamedTuple

from tfdist.cli.verify.results import Result

EQUAL = 0
DIFFERENT = 1
NOT_VERIFIED = 3  # 2 is a usage error
_MAX_LISTED = 8


class Verdict(NamedTuple):
    """An exit code, and the text that explains it."""

    code: int
    text: str


def check_reference(reference: Result) -> Verdict | None:
    """Returns a verdict if the run in plain Keras left nothing to compare with, else None."""
    if reference.problem:
        return _not_verified(reference.problem)
    if not reference.is_finished:
        return _not_verified("the script did not finish its steps in plain Keras.")
    if not reference.steps:
        return _not_verified(
            "the script ran no step of fit, train_on_batch or a @tfdist.data_parallel function."
        )
    return None


def check_repeat(repeat: Result) -> Verdict | None:
    """Returns a verdict if two runs in plain Keras differ from each other, else None."""
    if not repeat.differences:
        return None
    name, detail = repeat.differences[0]
    detail = detail.replace("in plain Keras", "in the other run")
    return _not_verified(
        f"the script is not reproducible. Between two runs in plain Keras, {name} {detail}. Seed "
        "its generators, and give random maps and data loaders a single worker."
    )


def judge(reference: Result, ranks: list[Result]) -> Verdict:
    """Returns the verdict on the ranks; a difference counts even if they failed afterwards."""
    differing = [rank for rank, result in enumerate(ranks) if result.differences]
    if differing:
        first = min(differing, key=lambda rank: ranks[rank].differing_step)
        lines = _list_differences(first, ranks[first])
        lines.extend(f"Hint: {hint}" for hint in sorted(reference.hints))
        if any("accuracy" in name for name, _ in ranks[first].differences[:1]):
            lines.append("Hint: Rounding can change an accuracy by a sample. Try another --seed.")
        return Verdict(DIFFERENT, "\n".join(lines))

    for result in ranks:
        if result.problem:
            return _not_verified(result.problem)
    for rank, result in enumerate(ranks):
        if result.is_finished and result.steps < reference.steps:
            text = f"DIFFERENT: rank {rank} ended before step {result.steps + 1}."
            return Verdict(DIFFERENT, text)
        if result.is_finished and result.evaluations < reference.evaluations:
            return Verdict(DIFFERENT, f"DIFFERENT: rank {rank} has skipped a validation.")
    if not all(result.is_finished for result in ranks):
        return _not_verified("the script ran in plain Keras, but did not finish on the ranks.")
    return Verdict(
        EQUAL,
        f"EQUAL: {ranks[0].num_compared} logs, weights and optimizer variables match plain Keras "
        f"on all ranks, up to step {reference.steps}.",
    )


def _not_verified(reason: str) -> Verdict:
    return Verdict(NOT_VERIFIED, f"NOT VERIFIED: {reason}")


def _list_differences(rank: int, result: Result) -> list[str]:
    when = f"in step {result.differing_step}" if result.differing_step else "before step 1"
    lines = [f"DIFFERENT: {result.differences[0].name} differs first, {when} on rank {rank}."]
    for name, detail in result.differences[:_MAX_LISTED]:
        lines.append(f"  {name} {detail}")
    if len(result.differences) > _MAX_LISTED:
        lines.append(f"  and {len(result.differences) - _MAX_LISTED} more")
    return lines


def shared_files(ranks: Sequence[Result]) -> list[str]:
    """Returns lines that name the script's own files that several ranks write."""
    writers = collections.Counter(path for result in ranks for path in result.written)
    shared = sorted(path for path, count in writers.items() if count > 1)
    if not shared:
        return []
    lines = [f"{writers[path]} ranks write {path}." for path in shared[:_MAX_LISTED]]
    if len(shared) > _MAX_LISTED:
        lines.append(f"Several ranks write {len(shared) - _MAX_LISTED} more files.")
    advice = (
        "Such a file may get rows twice, or be damaged. Write it under `if strategy.is_chief:`, or "
        "in a function with @tfdist.rank_zero_only."
    )
    return [*lines, advice]
