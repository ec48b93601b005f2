"""Compares the variables that a step uses but its model does not list, such as a teacher's.

Each is compared once, when the first trace that uses it runs. From then on, `Assignments` notices
if ranks change it differently. Values are read right after tracing, since the step may write them
while its barrier runs. They are not broadcast then, since a rank may be tracing alone.
"""

from __future__ import annotations

import collections
import weakref
from collections.abc import Iterable, Sequence
from typing import NamedTuple, TypeAlias

import tensorflow as tf

from tfdist._compat.variables import first_copy
from tfdist.attached import Field, Record
from tfdist.errors import RankMismatchError
from tfdist.state.assignments import Assignments, is_comparable, is_shared, portable_name
from tfdist.state.summaries import are_alike, summarize_variable, Summary
from tfdist.step.agreement.constants import MAX_LINES

_Kind: TypeAlias = tuple[str, tuple[int, ...]]  # a dtype and a shape


class Value(NamedTuple):
    """What a rank tells the others of one variable."""

    name: str
    summary: Summary


class _OutsideInfo(Record):
    """A variable outside of a model."""

    value = Field[Value | None](None)
    """What was read of it for the comparison."""
    was_compared = Field[bool](False)


class OutsideVariables:
    """The variables of one trace that the ranks have yet to compare.

    Create it in eager code, which `read` needs too.

    Args:
        variables: What the trace uses besides the variables of its model.
        assignments: Tracks later assignments to the variables that all ranks turn out to have.
        is_local: Whether the trace is of a local step. Earlier local steps may have changed the
            variables since the other ranks have read them, so the values from the first trace are
            kept.
    """

    def __init__(
        self, variables: Iterable[tf.Variable], assignments: Assignments, *, is_local: bool
    ) -> None:
        self._assignments = assignments
        # A variable that the step creates has no value before its first run.
        chosen = [
            variable
            for variable in variables
            if is_comparable(variable)
            and _is_pending(variable)
            and first_copy(variable).is_initialized()
        ]
        chosen.sort(key=lambda variable: first_copy(variable)._handle._id)  # by age
        self._variables = list(map(weakref.ref, chosen))
        for variable in chosen:
            if not is_local or _OutsideInfo.value.get_own(variable, None) is None:
                _read(variable)

    def read(self) -> None:
        """Reads the values again, which a script may have corrected after a refusal."""
        for variable, _ in self._pending():
            _read(variable)

    def values(self) -> list[Value]:
        """Returns what this rank has to compare."""
        return [value for _, value in self._pending()]

    def confirm(self, common: Sequence[_Kind]) -> None:
        """Notes that a comparison has passed, given the result of `check_values`."""
        pending = self._pending()
        for variable, _ in pending:
            _OutsideInfo(variable).was_compared = True
        self._assignments.mark_equal(one for one, value in pending if _kind(value) in common)

    def _pending(self) -> list[tuple[tf.Variable, Value]]:
        return [
            (variable, value)
            for variable in (reference() for reference in self._variables)
            if variable is not None and _is_pending(variable)
            if (value := _OutsideInfo(variable).value) is not None
        ]


def check_values(by_rank: Sequence[Sequence[Value]]) -> list[_Kind]:
    """Raises if the ranks' variables differ; returns the kinds that all ranks have compared.

    A kind is a dtype with a shape. Names may differ between a loaded network and one that was
    built, so variables are paired by dtype, shape and age. Ranks have unequal numbers of a kind if
    one logs a variable of its own, or has just joined an elastic job. The values of such a kind
    are compared as far as `_mismatches` can, but it is not returned.
    """
    first, *others = map(_by_kind, by_rank)
    common = [kind for kind in first if all(len(one[kind]) == len(first[kind]) for one in others)]
    for rank, other in enumerate(others, 1):
        lines = [
            f"{ours.name}: {ours.summary} on rank 0, {theirs.summary} on rank {rank}"
            for kind in first
            for ours, theirs in _mismatches(first[kind], other[kind])
        ]
        if lines:
            raise RankMismatchError(
                "The step uses variables that are not part of its model, such as a teacher's, and "
                "their values differ between ranks, as when only rank 0 has loaded them. Load or "
                "assign them alike on every rank, or first call `strategy.broadcast(network)` on "
                'all ranks. If they differ on purpose, pass check_input="off".',
                differences=lines[:MAX_LINES],
            )
    return common


def _mismatches(ours: Sequence[Value], theirs: Sequence[Value]) -> list[tuple[Value, Value]]:
    """Returns the pairs of two ranks' variables of one kind that differ.

    If one rank has more variables, each of the other rank's must be like any of them.
    """

    def is_among(value: Value, others: Sequence[Value]) -> bool:
        return any(are_alike(value.summary, other.summary) for other in others)

    pairs = zip(ours, theirs, strict=False)
    if len(ours) < len(theirs):
        return [(one, other) for one, other in pairs if not is_among(one, theirs)]
    if len(ours) > len(theirs):
        return [(one, other) for one, other in pairs if not is_among(other, ours)]
    return [(one, other) for one, other in pairs if not is_among(one, [other])]


def _by_kind(values: Sequence[Value]) -> dict[_Kind, list[Value]]:
    groups = collections.defaultdict[_Kind, list[Value]](list)
    for name, summary in values:
        value = Value(name, Summary(*summary))  # JSON has made lists
        groups[_kind(value)].append(value)
    return groups


def _kind(value: Value) -> _Kind:
    return value.summary.dtype, tuple(value.summary.shape)


def _read(variable: tf.Variable) -> None:
    _OutsideInfo(variable).value = Value(portable_name(variable), summarize_variable(variable))


def _is_pending(variable: tf.Variable) -> bool:
    return not is_shared(variable) and not _OutsideInfo.was_compared.get_own(variable, False)
