"""Summarizes the constants of traced graphs, and finds those that differ between two ranks."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Iterator, Sequence
from traceback import FrameSummary
from typing import NamedTuple

import numpy as np
import tensorflow as tf
from tensorflow.python.framework import op_def_registry

from tfdist.data.checks.facts import looked_up
from tfdist.graph.op_types import (
    CASTS,
)
from tfdist.graph.traversal import with_nested
from tfdist.graph.user_code import Owner, owner_of_file
from tfdist.state.summaries import (
    are_equal_up_to_rounding,
    is_noise_apart,
    MAX_ELEMENTS,
    summarize,
    Summary,
)

MAX_LINES = 5
"""How many differences a message lists."""
# With a sharded optimizer, each rank runs these on other variables.
_UPDATES = {"update_step", "_resource_apply_dense", "_resource_apply_sparse"}


class Constant(NamedTuple):
    """A constant, with its name or the stack that created it."""

    summary: Summary
    stack: Iterable[FrameSummary] = ()
    name: str = ""


class Difference(NamedTuple):
    """A constant that has different values on two ranks."""

    location: str
    first: Summary
    second: Summary

    @property
    def is_significant(self) -> bool:
        """Whether it is more than the rounding error of a value that should be zero."""
        return not is_noise_apart(self.first, self.second)

    def has_ratio(self, ratio: float) -> bool:
        """Returns whether either value is the other times `ratio`."""
        for one, other in ((self.first, self.second), (self.second, self.first)):
            scaled = one._replace(numbers=[number * ratio for number in one.numbers])
            if are_equal_up_to_rounding(scaled, other):
                return True
        return False


def summarize_tensor(tensor: tf.Tensor) -> Summary:
    """Summarizes an eager tensor, without a copy if it is in host memory."""
    return summarize(np.asarray(tensor._numpy()))


def constants_of(operations: Iterable[tf.Operation], *, with_integers: bool) -> list[Constant]:
    """Returns the numbers with which operations, and the functions that they call, compute."""
    constants = []
    summaries: dict[bytes, Summary] = {}
    captures = functools.cache(_eager_captures)
    for op in with_nested(operations):
        for attribute in _float_attributes(op.type):
            constants.append(Constant(summarize(np.array(op.get_attr(attribute))), _Stack(op)))
        if op.type not in ("Const", "Placeholder"):
            continue

        (tensor,) = op.outputs
        is_compared = tensor.dtype.is_floating or (with_integers and tensor.dtype.is_integer)
        if not is_compared or not _is_operand(tensor):
            continue
        if op.type == "Const":
            constants.append(Constant(_summarize_const(op, summaries), _Stack(op)))
        elif op in captures(op.graph):
            constants.append(Constant(summarize_tensor(captures(op.graph)[op]), _Stack(op)))
    return constants


def tables_of(operations: Iterable[tf.Operation]) -> list[Constant]:
    """Returns the integer tables in which operations look up data, such as vocabularies."""
    constants = []
    with tf.init_scope():
        for op in with_nested(operations):
            # A constant index may select from a shape, which differs between shards.
            for table in looked_up(op):
                if op.inputs[1].op.type != "Const":
                    name = "a lookup table" if op.type == "LookupTableFindV2" else ""
                    constants.append(Constant(summarize_tensor(table), _Stack(op), name))
    return constants


class _Stack:
    """The stack that created an operation, which is read only if ranks differ.

    Once it has been read, TensorFlow keeps the text of every frame: tens of kB for each operation.
    """

    def __init__(self, op: tf.Operation) -> None:
        self._op = op
        self._graph = op.graph  # which owns the stack

    def __iter__(self) -> Iterator[FrameSummary]:
        return iter(list(self._op.traceback or ()))


def _summarize_const(op: tf.Operation, summaries: dict[bytes, Summary]) -> Summary:
    """Summarizes a `Const`, reusing `summaries`: a deep model repeats a few axes and scalars."""
    proto = op.get_attr("value")
    if math.prod(dim.size for dim in proto.tensor_shape.dim) > MAX_ELEMENTS:
        return summarize(tf.make_ndarray(proto))
    key = proto.SerializeToString()
    if key not in summaries:
        summaries[key] = summarize(tf.make_ndarray(proto))
    return summaries[key]


def _eager_captures(graph: tf.Graph) -> dict[tf.Operation, tf.Tensor]:
    return {
        inner.op: outer
        for outer, inner in getattr(graph, "captures", ())
        if isinstance(outer, tf.__internal__.EagerTensor)
    }


@functools.cache
def _float_attributes(op_type: str) -> list[str]:
    definition = op_def_registry.get(op_type)
    return [attr.name for attr in getattr(definition, "attr", ()) if attr.type == "float"]


def _is_operand(tensor: tf.Tensor) -> bool:
    """Returns whether a tensor is used in a computation.

    A value that is only returned or logged, such as the time of day, is not.
    """
    for op in tensor.consumers():
        if op.type in CASTS:
            if _is_operand(op.outputs[0]):
                return True
        elif op.type not in ("StringFormat", "Assert") and "Summary" not in op.type:
            return True
    return False


def origin_of(constant: Constant, *, with_layers: bool) -> FrameSummary | None:
    """Returns the user's line that created a constant, or else the line in Keras's losses.

    `with_layers` admits all of Keras. The result is None for tfdist's own constants.
    """
    frames = list(constant.stack or ())
    if any(frame.name in _UPDATES for frame in frames):
        return None
    in_keras = None
    callee = ""
    for frame in reversed(frames):
        path = frame.filename
        owner = owner_of_file(path)
        if owner is Owner.TFDIST:
            # tfdist hooks the creation of operations, also of the user's.
            if callee == "_create_op_internal":
                continue
            break
        callee = frame.name
        if owner is Owner.KERAS:
            if with_layers or "keras/src/losses" in path:
                in_keras = in_keras or frame
        elif owner is Owner.USER:
            return frame
    return in_keras


def differences(
    first: dict[str, list[Summary]], second: dict[str, list[Summary]]
) -> Iterator[Difference]:
    """Yields what differs by more than rounding, given two ranks' constants by location.

    Code that only one rank has traced is not compared.
    """
    for location, ours in first.items():
        for one, other in _pairs(ours, second.get(location, [])):
            is_same_type = one.dtype == other.dtype and one.shape == other.shape
            if is_same_type and not are_equal_up_to_rounding(one, other):
                yield Difference(location, one, other)


def _pairs(first: Sequence[Summary], second: Sequence[Summary]) -> list[tuple[Summary, Summary]]:
    if len(first) != len(second):
        # A rank with more devices has traced the line more often.
        first = list({repr(summary): summary for summary in first}.values())
        second = list({repr(summary): summary for summary in second}.values())
    if len(first) != len(second):
        return []
    return list(zip(first, second, strict=True))
