"""Pipeline schedules: which stage runs which pass at which clock."""

import collections
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

FORWARD = "F"
BACKWARD = "B"


class Slot(NamedTuple):
    """What a stage does in one clock."""

    clock: int
    stage: int
    direction: str  # `FORWARD` or `BACKWARD`
    minibatch: int


class Staleness(NamedTuple):
    """For each stage, how many updates lie between a pass and the end of that pass's minibatch.

    Only updates by other minibatches count. A minibatch ends with the backward pass of stage 0, and
    all its passes should ideally use the weights of that moment.
    """

    forward: tuple[int, ...]
    backward: tuple[int, ...]


def gpipe(stages: int, minibatches: int) -> list[Slot]:
    """Schedules GPipe: all forward passes of a batch, all backward passes, then one update.

    ```
    3 stages, 2 minibatches        clock  0   1   2   3   4   5   6   7
                                 stage 0  F0  F1  .   .   .   .   B0  B1
                                       1  .   F0  F1  .   .   B0  B1  .
                                       2  .   .   F0  F1  B0  B1  .   .
    ```

    Example:
        >>> print(draw(gpipe(2, 2)))
        stage 0  F0 F1  .  . B0 B1
        stage 1   . F0 F1 B0 B1  .

    Reference:
        Huang et al. 2018, arXiv 1811.06965, figure 2. There the backward passes come in the
        opposite order; the sum is the same.
    """
    forward = [Slot(m + k, k, FORWARD, m) for m in range(minibatches) for k in range(stages)]
    start = minibatches + stages - 1
    backward = []
    for m in range(minibatches):
        for k in range(stages):
            backward.append(Slot(start + m + stages - 1 - k, k, BACKWARD, m))
    return sorted(forward + backward)


def one_forward_one_backward(stages: int, minibatches: int) -> list[Slot]:
    """Schedules asynchronous 1F1B.

    Each stage alternates a new minibatch's forward pass with an old one's backward pass and update.

    ```
    forward of minibatch i on stage k     at clock 2 i + k
    backward                              at clock 2 i + 2 N - 1 - k        N: stages
    ```

    Example:
        >>> print(draw(one_forward_one_backward(3, 4)))
        stage 0  F0  . F1  . F2 B0 F3 B1  . B2  . B3
        stage 1   . F0  . F1 B0 F2 B1 F3 B2  . B3  .
        stage 2   .  . F0 B0 F1 B1 F2 B2 F3 B3  .  .

    Reference:
        Harlap et al. 2018 (PipeDream), arXiv 1806.03377, section 3.2; Chen, Yang and Cheng 2018
        (SpecTrain), arXiv 1809.02839.
    """
    slots = []
    for i in range(minibatches):
        slots += [Slot(2 * i + k, k, FORWARD, i) for k in range(stages)]
        slots += [Slot(2 * i + 2 * stages - 1 - k, k, BACKWARD, i) for k in range(stages)]
    return sorted(slots)


def eager_1f1b(stages: int, minibatches: int) -> list[Slot]:
    """Schedules synchronous 1F1B, which has one update at the end.

    Passes alternate after enough forward passes to hide the communication.

    ```
    stage k begins with 2 (N - k) - 1 forward passes        N: stages
    ```

    At most that many micro-batches wait there for their backward pass, however many a batch has.
    With only N - k initial forward passes, a stage would need each gradient as soon as the next
    stage has computed it, which leaves no time to send it.

    Example:
        >>> print(draw(eager_1f1b(2, 4)))
        stage 0  F0 F1 F2 B0 F3 B1  . B2  . B3
        stage 1   . F0 B0 F1 B1 F2 B2 F3 B3  .

    Reference:
        Narayanan et al. 2021 (PipeDream-Flush), arXiv 2006.09503, figure 2, begins with N - k
        forward passes.
    """
    left = [collections.deque(_in_turns(2 * (stages - k) - 1, minibatches)) for k in range(stages)]
    done: set[tuple[int, str, int]] = set()
    slots: list[Slot] = []
    while any(left):
        clock = slots[-1].clock + 1 if slots else 0
        ready = [
            k for k, passes in enumerate(left) if passes and _needs(k, *passes[0], stages) <= done
        ]
        slots += [Slot(clock, k, *left[k].popleft()) for k in ready]
        done |= {slot[1:] for slot in slots[-len(ready) :]}
    return slots


def _in_turns(first: int, minibatches: int) -> Iterator[tuple[str, int]]:
    """Yields a stage's passes: `first` forward passes, then backward and forward in turns."""
    yield from ((FORWARD, m) for m in range(min(first, minibatches)))
    for m in range(minibatches):
        yield BACKWARD, m
        if m + first < minibatches:
            yield FORWARD, m + first


def _needs(stage: int, direction: str, minibatch: int, stages: int) -> set[tuple[int, str, int]]:
    """Returns the pass of another stage on which this pass depends, as a set; empty if none."""
    before = stage - 1 if direction == FORWARD else stage + 1
    return {(before, direction, minibatch)} if 0 <= before < stages else set()


def count_staleness(plan: Callable[[int, int], Sequence[Slot]], stages: int) -> Staleness:
    """Counts the updates between each pass of a minibatch and its end, in the steady state.

    `plan` returns the slots for a number of stages and minibatches; each backward pass ends with an
    update of its stage.

    Example:
        >>> count_staleness(one_forward_one_backward, 4)
        Staleness(forward=(3, 2, 2, 1), backward=(0, 0, 1, 1))

    Reference:
        Chen, Yang and Cheng 2018, arXiv 1809.02839, section 4: floor(k / 2) + N - k - 1 and floor(k
        / 2) for stage k of N.
    """
    minibatch = 3 * stages
    slots = plan(stages, 2 * minibatch)
    clock_of = {(slot.stage, slot.direction, slot.minibatch): slot.clock for slot in slots}
    end = clock_of[0, BACKWARD, minibatch]

    def updates(stage: int, direction: str) -> int:
        start = clock_of[stage, direction, minibatch]
        others = (
            s
            for s in slots
            if s.stage == stage and s.direction == BACKWARD and s.minibatch != minibatch
        )
        return sum(start <= slot.clock <= end for slot in others)

    forward = tuple(updates(stage, FORWARD) for stage in range(stages))
    backward = tuple(updates(stage, BACKWARD) for stage in range(stages))
    return Staleness(forward, backward)


@functools.cache
def round_passes(stages: int) -> tuple[Slot, ...]:
    """Returns a round, two clocks of `one_forward_one_backward`, in dependency order.

    ```
    clock 2 r        even stages forward, odd ones backward
    clock 2 r + 1    odd stages forward, even ones backward
    ```

    The slots are those of minibatch 0. In any round, a slot's pass runs on the minibatch that
    entered the pipeline `clock // 2` rounds earlier.

    Example:
        >>> [f"{slot.direction}{slot.stage} -{slot.clock // 2}" for slot in round_passes(2)]
        ['F0 -0', 'B1 -1', 'B0 -1', 'F1 -0']
    """
    return tuple(
        sorted(one_forward_one_backward(stages, 1), key=lambda slot: (slot.clock % 2, slot.stage))
    )


def active_passes(stages: int, number: int, last: int | None) -> tuple[Slot, ...]:
    """Returns the passes of round `number` that have a minibatch.

    `last` is the final minibatch, or None until the pipeline drains.
    """
    return tuple(
        slot
        for slot in round_passes(stages)
        if 0 <= number - slot.clock // 2 <= (number if last is None else last)
    )


class Pass(NamedTuple):
    """A pass of an asynchronous schedule.

    Batches are counted from the first one of a step, so that all steps of the steady state have
    equal passes.
    """

    stage: int
    direction: str
    batch: int  # that of its micro-batch
    applied: int  # the first batch that has not updated the stage
    ends_batch: bool


def batches_applied(stages: int, microbatches: int, stage: int, number: int) -> int:
    """Counts the batches that update a stage before the forward pass of micro-batch `number`.

    Example:
        >>> [batches_applied(4, 4, 0, number) for number in range(12)]
        [0, 0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 2]
    """
    return max(0, number - (stages - 1 - stage)) // microbatches


@functools.cache
def step_passes(
    stages: int, microbatches: int, entered: int, batches: int
) -> tuple[tuple[Pass, ...], ...]:
    """Returns one round per micro-batch for `batches` batches that follow `entered` others.

    For 0 batches, returns the rounds that drain the pipeline.

    Reference:
        Narayanan et al. 2021 (PipeDream-2BW), arXiv 2006.09503. Here a forward pass takes the
        newest weights.
    """

    def describe(slot: Slot, number: int) -> Pass:
        batch, index = divmod(number, microbatches)
        applied = batch
        if slot.direction == FORWARD:
            applied = batches_applied(stages, microbatches, slot.stage, number)
        return Pass(
            slot.stage,
            slot.direction,
            batch - entered,
            applied - entered,
            index + 1 == microbatches,
        )

    first = entered * microbatches
    rounds = range(first, first + (batches * microbatches or stages - 1))
    last = None if batches else first - 1
    return tuple(
        tuple(describe(slot, r - slot.clock // 2) for slot in active_passes(stages, r, last))
        for r in rounds
    )


def draw(slots: Iterable[Slot]) -> str:
    """Returns a table: a row for each stage, a column for each clock."""
    slots = list(slots)
    cells = {(slot.stage, slot.clock): f"{slot.direction}{slot.minibatch}" for slot in slots}
    width = max(map(len, cells.values()))
    stages, clocks = (1 + max(getattr(slot, name) for slot in slots) for name in ("stage", "clock"))
    rows = (
        " ".join(cells.get((stage, clock), ".").rjust(width) for clock in range(clocks))
        for stage in range(stages)
    )
    return "\n".join(f"stage {stage}  {row}" for stage, row in enumerate(rows))
