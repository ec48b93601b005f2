"""Divides wall time into parts. Every function moves time between parts, and keeps their sum."""

from __future__ import annotations

import collections
import math
import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias


class Part(NamedTuple):
    """A use of time. Callbacks, including those that save, also have a name."""

    kind: str
    name: str = ""


STARTUP = Part("startup")
COMPUTATION = Part("computation")
INPUT = Part("input")
COMMUNICATION = Part("communication")
WAITING = Part("waiting")
VALIDATION = Part("validation")
REGROUPING = Part("regrouping")
BETWEEN_STEPS = Part("between_steps")
REPORT = Part("report")
CALLBACK = "callback"
SAVING = "saving"

Seconds: TypeAlias = Mapping[Part, float]


class Reading(NamedTuple):
    """The elapsed time, and how much of it went to what Python can time while it happens."""

    elapsed_s: float
    input_s: float = 0.0
    wait_s: float = 0.0
    exchange_s: float = 0.0  # of a sync policy, including its barriers
    regroup_s: float = 0.0


class StepTimes(NamedTuple):
    """The wall time of an epoch per step, and its parts. The field names are report columns."""

    step_s: float
    compute_s: float
    input_s: float
    wait_s: float
    wire_s: float
    callbacks_s: float
    saving_s: float
    validation_s: float
    other_s: float


class EpochTime(NamedTuple):
    """Where the time of an epoch went, start-up included.

    Attributes:
        epoch: Its number, from 0.
        samples: The number of samples of all ranks; NaN if the input does not declare its batch
            size.
        seconds: The time of each part.
        events: Resumes and changes of membership, in words.
        slow_rank: The rank for which the others waited, if one stands out.
    """

    epoch: int
    samples: float
    seconds: Seconds
    events: tuple[str, ...] = ()
    slow_rank: int | None = None


_COLUMNS = {
    COMPUTATION.kind: "compute_s",
    INPUT.kind: "input_s",
    WAITING.kind: "wait_s",
    COMMUNICATION.kind: "wire_s",
    CALLBACK: "callbacks_s",
    REPORT.kind: "callbacks_s",
    SAVING: "saving_s",
    VALIDATION.kind: "validation_s",
}


def add_up(periods: Iterable[Seconds]) -> dict[Part, float]:
    """Returns the total of each part."""
    total: dict[Part, float] = collections.defaultdict(float)
    for seconds in periods:
        for part, spent_s in seconds.items():
            total[part] += spent_s
    return dict(total)


def divide(
    readings: Mapping[Part, Reading],
    *,
    training: Collection[Part],
    graph_input_s: float = 0.0,
    wire_s: float = 0.0,
) -> dict[Part, float]:
    """Separates input, waiting and communication from the parts in which they happened.

    Args:
        readings: What a stopwatch has measured for each part.
        training: The parts to divide. Validation, for example, keeps the time of its own input.
        graph_input_s: The input time that was measured within the step's graph.
        wire_s: The time of the collectives in that graph.

    Example:
        >>> step = {COMPUTATION: Reading(10.0, input_s=3.0)}
        >>> seconds = divide(step, training=[COMPUTATION], wire_s=2.0)
        >>> seconds[INPUT], seconds[COMMUNICATION], seconds[COMPUTATION]
        (3.0, 2.0, 5.0)
    """
    seconds = {part: reading.elapsed_s for part, reading in readings.items()}
    exchanged_s = 0.0
    for part, reading in readings.items():
        _move(seconds, part, REGROUPING, reading.regroup_s)
        if part in training:
            _move(seconds, part, INPUT, reading.input_s)
            _move(seconds, part, WAITING, reading.wait_s)
            exchange_s = reading.exchange_s - reading.wait_s - reading.regroup_s
            exchanged_s += _move(seconds, part, COMMUNICATION, exchange_s)
    _move(seconds, COMPUTATION, INPUT, graph_input_s)
    # The collectives of a sync policy are timed both in Python and in their graph.
    _move(seconds, COMPUTATION, COMMUNICATION, wire_s - exchanged_s)
    return seconds


def per_step(seconds: Seconds, steps: int) -> StepTimes:
    """Returns the mean time of a step and of its parts; NaN without steps."""
    columns = dict.fromkeys(StepTimes._fields, 0.0)
    for part, spent_s in seconds.items():
        columns["step_s"] += spent_s
        columns[_COLUMNS.get(part.kind, "other_s")] += spent_s
    return StepTimes(*(spent_s / (steps or math.nan) for spent_s in columns.values()))


def compare_ranks(seconds: Seconds, steps: int, ranks: Sequence[StepTimes]) -> dict[Part, float]:
    """Returns one rank's parts, corrected for what only the times of all ranks can show.

    ```
    its communication beyond the least of any rank    was waiting, within a collective
    its waiting, up to the slowest rank's input       was input
    its computation beyond the median rank's          made the others wait
    ```
    """
    corrected = dict(seconds)
    ranks = list(_with_steps(ranks).values())
    if not steps or not ranks:
        return corrected
    own = per_step(seconds, steps)
    least_wire_s = min(rank.wire_s for rank in ranks)
    _move(corrected, COMMUNICATION, WAITING, steps * (own.wire_s - least_wire_s))
    _move(corrected, WAITING, INPUT, steps * (max(rank.input_s for rank in ranks) - own.input_s))
    excess_s = own.compute_s - statistics.median_low(rank.compute_s for rank in ranks)
    # Asynchronous ranks differ in speed without waiting.
    caused_s = max(map(_blocked_s, ranks)) - _blocked_s(own)
    _move(corrected, COMPUTATION, WAITING, steps * min(excess_s, caused_s))
    return corrected


def slow_rank(ranks: Sequence[StepTimes]) -> int | None:
    """Returns the rank that holds up the others; None if no rank stands out.

    A slow rank waits least. It stands out if it waits less than half as long as the median of the
    other ranks.
    """
    active = _with_steps(ranks)
    if len(active) < 2:
        return None
    least_wire_s = min(times.wire_s for times in active.values())
    waits_s = {rank: _blocked_s(times) - least_wire_s for rank, times in active.items()}
    slowest = min(waits_s, key=waits_s.__getitem__)
    own_s = waits_s.pop(slowest)
    return slowest if own_s < statistics.median(waits_s.values()) / 2 else None


def input_rank(ranks: Sequence[StepTimes]) -> int | None:
    """Returns which of several ranks waited longest for its batches; None if none waited."""
    inputs_s = {rank: times.input_s for rank, times in _with_steps(ranks).items()}
    if len(ranks) < 2 or not any(inputs_s.values()):
        return None
    return max(inputs_s, key=inputs_s.__getitem__)


def _with_steps(ranks: Sequence[StepTimes]) -> dict[int, StepTimes]:
    """Leaves out the ranks that took no step, such as a federated client without data."""
    return {rank: times for rank, times in enumerate(ranks) if not math.isnan(times.step_s)}


def _blocked_s(times: StepTimes) -> float:
    return times.wait_s + times.wire_s


def _move(seconds: dict[Part, float], source: Part, target: Part, wanted_s: float) -> float:
    """Moves time, and returns how much. Timers overlap, so the source may have less than wanted."""
    moved_s = min(wanted_s, seconds.get(source, 0.0))
    if moved_s <= 0:
        return 0.0
    seconds[source] -= moved_s
    seconds[target] = seconds.get(target, 0.0) + moved_s
    return moved_s
