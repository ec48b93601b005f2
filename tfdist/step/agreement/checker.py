"""Compares the constants of steps and the floats of their input, and reports differences."""

from __future__ import annotations

import itertools
import json
import os
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.comm.comparison import GatherTexts, NORM_RANGE, Request
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.analysis.chain import operations, source_arrays, sources
from tfdist.data.checks.diagnosis import LIKELY_CAUSES
from tfdist.data.checks.fingerprint import fingerprint_of
from tfdist.errors import RankMismatchError
from tfdist.state.assignments import assigned_value, Assignments, handle_id, portable_name
from tfdist.state.initial_values import variables_and_rate
from tfdist.state.random_states import random_state
from tfdist.state.summaries import summarize, summarize_in_full, Summary
from tfdist.step.agreement.assignments import Assigned, check_assigned_values, SummedMetrics
from tfdist.step.agreement.constants import (
    Constant,
    constants_of,
    Difference,
    differences,
    MAX_LINES,
    origin_of,
    tables_of,
)
from tfdist.step.agreement.outside import check_values, OutsideVariables, Value

_NORM_TOLERANCE = 3  # in units of the last of 12 significant bits
_INTERVAL_GROWTH = 16
_ADVICE = (
    "Seed what draws these values identically on all ranks, such as a tuner's sampler or "
    "np.random.default_rng(0), or broadcast those of rank 0. Do not draw them from a generator "
    "that Python input also uses, since only rank 0 reads that. Within a step, draw with "
    "keras.random. If they follow the order of a set, sort it. If they differ on purpose, pass "
    'check_input="off".'
)
_UNEQUAL_SHARDS = (
    "The ranks have unequal shares of this batch: if the value depends on the batch size, compute "
    "it from tf.shape(x)[0]."
)
_OTHER_INPUT = (
    "All ranks must read the same samples in the same order, since each takes its shard of each "
    f"batch, but {{}}. Most likely {LIKELY_CAUSES}."
)


class _Status(NamedTuple):
    """What every rank sends in a comparison."""

    step_checksum: int
    input_checksum: int
    norm: int
    is_new_trace: bool
    assigned: Assigned = Assigned()
    outside: Sequence[Value] = ()
    after_draws: int | None = None
    has_drawn_alone: bool = False
    num_drawing_traces: int = 0


class _Details(NamedTuple):
    """The constants of a rank by location, which it sends only if checksums differ."""

    constants: dict[str, list[Summary]]
    batch_sizes: Sequence[int | None] = ()


class AgreementChecker:
    """Compares the numbers of a strategy's input that the checksum of each batch leaves out.

    Attributes:
        refused: The outside variables of the steps that were refused for their values.
        has_drawn_alone: Whether a trace that only some ranks made has drawn random numbers.
        num_drawing_traces: How many traces have drawn some since the last comparison.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._constants: list[Constant] = []
        self._arrays: list[tf.Tensor] = []
        self._checksum = 0
        self._num_batches = 0
        self._next_batch = 1
        self._metric_numbers = itertools.count()
        self._eager_metrics: dict[str, SummedMetrics] = {}
        self.refused: list[OutsideVariables] = []
        self.has_drawn_alone = False
        self.num_drawing_traces = 0

    @property
    def rank(self) -> int:
        return self._group.global_world.rank

    def metrics_of(self, step_name: str) -> SummedMetrics:
        """Returns the record of the metric variables that a step sums.

        A trace gets a new record. An eager step keeps the record of its previous run, since its
        barrier needs the record before the step has run again.
        """
        metrics = SummedMetrics(self._metric_numbers)
        if tf.executing_eagerly():
            return self._eager_metrics.setdefault(step_name, metrics)
        return metrics

    def reread_refused(self) -> None:
        """Reads the outside variables of refused steps, which the script may have corrected."""
        while self.refused and tf.executing_eagerly():
            self.refused.pop().read()

    def add_dataset(self, dataset: tf.data.Dataset) -> None:
        """Makes the next step compare a dataset between the ranks.

        It compares the dataset's arrays, the constants of its `map` functions, and one batch.
        """
        arrays = [
            array
            for array in source_arrays(dataset)
            if array.dtype.is_floating or array.dtype.is_integer or array.dtype.is_bool
        ]
        self._arrays += arrays
        with tf.device("CPU:0"):
            exact = [int(fingerprint_of(array, "all")) for array in arrays]
        self._checksum = zlib.crc32(repr(exact).encode(), self._checksum)
        for source in sources(dataset):
            for constant in constants_of(operations(source), with_integers=False):
                # An unread stack would keep the dataset's functions alive, with their captures.
                self._constants.append(constant._replace(stack=list(constant.stack)))
        self._num_batches = 0
        self._next_batch = 1

    def forget_input(self) -> None:
        """Drops what is still to be compared, so that a failed call does not fail the next."""
        self._constants, self._arrays, self._checksum = [], [], 0

    def is_due(self, norm: int) -> bool:
        """Counts a batch, and returns whether the input should be compared now."""
        if norm:
            self._num_batches += 1
        if self._num_batches == self._next_batch:
            self._next_batch *= _INTERVAL_GROWTH
            return True
        return bool(self._constants or self._arrays)

    def checksum(self) -> int:
        return _checksum(self._constants) ^ self._checksum

    def compare(self, statuses: Sequence[_Status], gather: GatherTexts) -> None:
        """Raises if the input differs. This is a collective: every rank must call it."""
        checksums = [status.input_checksum for status in statuses]
        is_first = self.checksum() not in checksums[: self.rank]
        constants, arrays = self._constants, self._arrays
        self.forget_input()
        if len(set(checksums)) > 1:  # perhaps only by rounding
            for number, array in enumerate(arrays if is_first else (), 1):
                summary = summarize_in_full(np.asarray(array._numpy()))
                constants.append(Constant(summary, name=f"array {number}"))
            located = _locate(constants, with_layers=True)
            details = _gather_details(_Details(located), gather, is_first=is_first)
            differing = _significant(_differences_from_rank_0(details))
            if differing:
                raise RankMismatchError(
                    _OTHER_INPUT.format("the input has values that differ between ranks"),
                    differences=_describe(differing),
                )
        _compare_norms([status.norm for status in statuses])


def _compare_norms(norms: Sequence[int]) -> None:
    for rank, norm in enumerate(norms):
        # Only the low bits of the exponent are sent, so norms wrap around.
        distance = (norm - norms[0]) % NORM_RANGE
        if norm and norms[0] and min(distance, NORM_RANGE - distance) > _NORM_TOLERANCE:
            message = _OTHER_INPUT.format("they have read different values in the same batch")
            raise RankMismatchError(message, ranks=[0, rank])


class StepComparison:
    """The `Comparison` of one trace of a step, which is due when that trace first runs.

    Args:
        checker: The strategy's checker.
        name: The step's name in messages.

    Attributes:
        metrics: The metric variables that the step sums over the ranks.
        outside: The variables that it uses besides its model's; None once they were compared.
    """

    def __init__(self, checker: AgreementChecker, name: str) -> None:
        self.metrics = checker.metrics_of(name)
        self.outside: OutsideVariables | None = None
        self._outside_values: Sequence[Value] = ()
        self._assignments: Assignments | None = None
        self._handles: set[int] | None = None  # of the variables that the step uses, if known
        self._is_local = False
        self._changed: list[tf.Variable] = []
        self._assigned = Assigned()
        self._checker = checker
        self._name = name
        self._constants: list[Constant] = []
        self._checksum = 0
        self._batch_sizes: Sequence[int | None] = ()
        self._is_new_trace = False
        # A checksum of the global generators, if the trace or a thread that reads input has drawn.
        self._after_draws: int | None = None
        self._random_state = b"" if tf.executing_eagerly() else random_state().tobytes()

    def watch(self, assignments: Assignments, model: keras.Model | None, *, is_local: bool) -> None:
        """Also compares what the ranks assign between steps to variables that this one uses.

        A local step compares no metrics, and no variables until it is known to use them.
        """
        self._assignments = assignments
        self._is_local = is_local
        if is_local:
            self._handles = set()
        if model is not None and tf.executing_eagerly():
            variables, _ = variables_and_rate(model)
            self._handles = set(map(handle_id, variables))

    def record_captures(self) -> None:
        """Notes which variables the step uses, once it has been traced."""
        if tf.inside_function():
            self._handles = set(map(id, tf.compat.v1.get_default_graph().external_captures))

    def record(self, ops: Sequence[tf.Operation], batch_sizes: Sequence[int | None] = ()) -> None:
        """Keeps the constants of the step's operations.

        Args:
            ops: What the step has traced.
            batch_sizes: The static size of each local shard; empty for the global batch.
        """
        state = random_state().tobytes()
        self._after_draws = None if state == self._random_state else zlib.crc32(state)
        self._checker.num_drawing_traces += self._after_draws is not None
        # On a shard, integers such as shapes and seeds differ by rank.
        self._constants = constants_of(ops, with_integers=not batch_sizes) + tables_of(ops)
        self._checksum = _checksum(self._constants)
        self._batch_sizes = list(dict.fromkeys(batch_sizes))
        self._is_new_trace = True

    def prepare(self, norm: int) -> Request:
        if self._assignments is not None:
            self._changed = self._assignments.changed(self._handles)
            self._assigned = Assigned(
                self._assignments.take_metrics({} if self._is_local else self.metrics.variables),
                [(portable_name(one), summarize(assigned_value(one))) for one in self._changed],
            )
        is_due = self._checker.is_due(norm) or self._is_new_trace or bool(self._assigned.metrics)
        if self.outside is not None:
            self._outside_values = self.outside.values()
            is_due |= bool(self._outside_values)
        others = self._assigned.others
        return Request(is_due, json.dumps(others) if others else "")

    def run(self, norm: int, gather: GatherTexts) -> None:
        """Compares the input and the constants. This is a collective: every rank must call it."""
        own = _Status(
            self._checksum,
            self._checker.checksum(),
            norm,
            self._is_new_trace,
            self._assigned,
            self._outside_values,
            self._after_draws,
            self._checker.has_drawn_alone,
            self._checker.num_drawing_traces,
        )
        statuses = [_Status(*json.loads(text)) for text in gather(json.dumps(own))]
        self._checker.num_drawing_traces = 0
        try:
            self._compare(statuses, gather)
        except RankMismatchError:
            if self.outside is not None:
                self._checker.refused.append(self.outside)
            raise

    def finish(self) -> None:
        self._is_new_trace = False
        self.outside, self._outside_values = None, ()
        if self._assignments is not None:
            self._assignments.confirm(self._changed)

    def _compare(self, statuses: Sequence[_Status], gather: GatherTexts) -> None:
        self._checker.compare(statuses, gather)
        assigned = [Assigned(*status.assigned) for status in statuses]  # JSON has made lists
        self.metrics.compare(assigned)
        check_assigned_values(assigned)
        common = check_values([status.outside for status in statuses])
        if self.outside is not None:
            self.outside.confirm(common)
        self._checker.has_drawn_alone = _has_drawn_alone(statuses)
        if _are_traces_comparable(statuses):
            self._compare_constants(statuses, gather)

    def _compare_constants(self, statuses: Sequence[_Status], gather: GatherTexts) -> None:
        checksums = [status.step_checksum for status in statuses]
        if len(set(checksums)) == 1:
            return
        located = _locate(self._constants, with_layers=not self._batch_sizes)
        is_first = self._checksum not in checksums[: self._checker.rank]
        details = _gather_details(_Details(located, self._batch_sizes), gather, is_first=is_first)
        differing = _significant(_differences_from_rank_0(details))
        if differing:
            sizes = {tuple(details[rank].batch_sizes) for rank in (0, *dict(differing))}
            advice = _ADVICE if len(sizes) == 1 else f"{_ADVICE} {_UNEQUAL_SHARDS}"
            raise RankMismatchError(
                f"All ranks must run {self._name} with the same constants. {advice}",
                differences=_describe(differing),
            )


def _has_drawn_alone(statuses: Sequence[_Status]) -> bool:
    """Returns whether only some ranks have made a trace that drew numbers, now or earlier."""
    # If a rank has traced without a draw, the others' draws were those of threads that read input.
    counts = {
        status.num_drawing_traces
        for status in statuses
        if status.num_drawing_traces or not status.is_new_trace
    }
    return len(counts) > 1 or any(status.has_drawn_alone for status in statuses)


def _are_traces_comparable(statuses: Sequence[_Status]) -> bool:
    """Returns whether the ranks' constants should be compared.

    They should if any rank has a new trace, unless the ranks have drawn different random numbers
    while tracing because some of them have traced alone.
    """
    # What Python draws within a step differs with each trace, in one process too. Once a rank has
    # traced such a step alone, as for a short shard, it draws other numbers than the others.
    states = {status.after_draws for status in statuses}
    have_drawn_apart = None not in states and len(states) > 1 and _has_drawn_alone(statuses)
    return any(status.is_new_trace for status in statuses) and not have_drawn_apart


def _significant(differing: Sequence[tuple[int, Difference]]) -> list[tuple[int, Difference]]:
    return [(rank, difference) for rank, difference in differing if difference.is_significant]


def _checksum(constants: Sequence[Constant]) -> int:
    return zlib.crc32(json.dumps([constant.summary for constant in constants]).encode())


def _locate(constants: Sequence[Constant], *, with_layers: bool) -> dict[str, list[Summary]]:
    """Groups constants by name or source line."""
    located: dict[str, list[Summary]] = {}
    for constant in constants:
        location = constant.name
        frame = origin_of(constant, with_layers=with_layers)
        if frame is not None:
            # Hosts may keep the script in different folders.
            location = f"{os.path.basename(frame.filename)}:{frame.lineno}"
        if location:
            located.setdefault(location, []).append(constant.summary)
    return located


def _gather_details(own: _Details, gather: GatherTexts, *, is_first: bool) -> dict[int, _Details]:
    """Returns the details of the first rank with each checksum.

    This is a collective: every rank must call it.
    """
    details = {}
    for sender, text in enumerate(gather(json.dumps(own) if is_first else "")):
        if not text:
            continue
        located, *others = json.loads(text)
        for location, summaries in located.items():
            located[location] = [Summary(*fields) for fields in summaries]
        details[sender] = _Details(located, *others)
    return details


def _differences_from_rank_0(details: dict[int, _Details]) -> list[tuple[int, Difference]]:
    # An elastic job may lose rank 0 between two messages of a comparison.
    if 0 not in details:
        return []

    differing = []
    for rank, detail in details.items():
        for difference in differences(details[0].constants, detail.constants):
            if not _follows_batch_size(difference, details[0].batch_sizes, detail.batch_sizes):
                differing.append((rank, difference))
    return differing


def _follows_batch_size(
    difference: Difference, first: Sequence[int | None], second: Sequence[int | None]
) -> bool:
    """Returns whether the sizes of two ranks' shards can explain a difference."""
    if first == second:
        return False
    for one, other in itertools.product(first, second):
        if not one or not other or difference.has_ratio(one / other):
            return True
    return False


def _describe(differing: Sequence[tuple[int, Difference]]) -> list[str]:
    lines: dict[str, str] = {}
    for rank, (location, first, second) in differing:
        lines.setdefault(location, f"{location}: {first} on rank 0, {second} on rank {rank}")
    return list(lines.values())[:MAX_LINES]
