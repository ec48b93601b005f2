"""Finds the weights that a traced step is about to use, so that one message can gather them."""

from __future__ import annotations

import collections
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeAlias

import tensorflow as tf

from tfdist.graph.op_types import RESHAPES, UNARY_IDENTITIES
from tfdist.graph.traversal import body_of
from tfdist.sharding.weights import operations
from tfdist.sharding.weights.variable import ShardedPlacement
from tfdist.xla.placement import LIBRARY_CALLS


class Weight(NamedTuple):
    """A sharded variable, and the casts that are applied to its shards before they are gathered."""

    variable: ShardedPlacement
    casts: tuple[tf.Operation, ...] = ()

    @property
    def size_bytes(self) -> int:
        dtype = self.casts[-1].outputs[0].dtype if self.casts else self.variable.dtype
        return math.prod(self.variable.shape) * dtype.size


class _Derived(NamedTuple):
    """A tensor that is computed from a full weight where it is used, such as LoRA's sum.

    Attributes:
        is_reshaped: Whether the tensor is only a reshaped weight. An elementwise operation on such
            a tensor would work on shards.
    """

    weight: Weight
    is_reshaped: bool


_Known: TypeAlias = ShardedPlacement | Weight | _Derived | None


class Lookahead:
    """The weights that a function's layers need whole, in the order of their use.

    This class predicts the common cases of `TensorRules` without building a graph. A wrong
    prediction never changes a result: a missed weight is gathered when it is needed.

    Args:
        graph: The traced function.
        inputs: An entry for each input of the graph. The entry for the handle of a sharded variable
            is its `ShardedPlacement`.
    """

    def __init__(self, graph: tf.Graph, inputs: Sequence[object]) -> None:
        self._uses: collections.deque[tuple[tf.Operation, list[Weight]]] = collections.deque()
        self._follow(graph, [x if isinstance(x, ShardedPlacement) else None for x in inputs])
        # A function that is called twice has each of its operations here twice.
        self._counts = collections.Counter(op for op, _ in self._uses)

    def upcoming(self) -> Iterator[Weight]:
        """Yields the weights of the operations that the partitioner has not copied yet."""
        for _, weights in self._uses:
            yield from weights

    def pass_over(self, op: tf.Operation) -> None:
        """Notes that the partitioner has copied an operation, and all operations before it."""
        passed = None
        while self._counts[op] and passed is not op:
            passed, _ = self._uses.popleft()
            self._counts[passed] -= 1

    def _follow(self, graph: tf.Graph, inputs: Sequence[_Known]) -> list[_Known]:
        known = {tensor.name: value for tensor, value in zip(graph.inputs, inputs, strict=True)}
        for op in operations.in_program_order(graph):
            operands = [known.get(tensor.name) for tensor in op.inputs]
            if any(value is not None for value in operands):
                for tensor, result in zip(op.outputs, self._results(op, operands), strict=False):
                    known[tensor.name] = result
        return [known.get(tensor.name) for tensor in graph.outputs]

    def _results(self, op: tf.Operation, operands: list[_Known]) -> list[_Known]:
        if operations.may_inline(op):
            return self._follow(body_of(op, "f"), operands)
        if op.type in UNARY_IDENTITIES or op.type == "IdentityN":
            return operands
        first, *others = [value for value in operands if value is not None]
        if isinstance(first, ShardedPlacement):
            return [Weight(first)] if op.type == "ReadVariableOp" and not first.is_slot else []
        if _needs_full_weights(op, operands):
            used = [value for value in operands if isinstance(value, Weight | _Derived)]
            self._uses.append((op, list(map(_weight_of, used))))
            return []
        if others or not op.outputs:
            return []

        weight = _weight_of(first)
        is_on_shards = isinstance(first, Weight) or first.is_reshaped
        if isinstance(first, Weight) and operations.is_float_cast(op):
            return [Weight(weight.variable, (*weight.casts, op))]
        if op.type in RESHAPES:
            return [_Derived(weight, is_reshaped=is_on_shards)]
        has_other_operand = len(operands) > 1
        if op.type == "Transpose" or (
            op.type in operations.ELEMENTWISE and (has_other_operand or not is_on_shards)
        ):
            return [_Derived(weight, is_reshaped=False)]
        return []


def _needs_full_weights(op: tf.Operation, operands: Sequence[_Known]) -> bool:
    """Returns whether an operation needs its weights whole.

    Matrix products and convolutions do, and so does an operation that broadcasts a weight, such as
    a bias.
    """
    if op.type not in operations.ELEMENTWISE:
        return op.type.startswith((*LIBRARY_CALLS, "BiasAdd"))
    shape = operations.static_shape(op.outputs[0])
    return all(
        value is None or operations.static_shape(tensor) != shape
        for tensor, value in zip(op.inputs, operands, strict=True)
    )


def _weight_of(value: Weight | _Derived) -> Weight:
    return value if isinstance(value, Weight) else value.weight
