"""Finds the variables that traced operations write, and what the new values depend on."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, TypeAlias

import tensorflow as tf
from tensorflow.python.framework.auto_control_deps_utils import get_read_write_resource_inputs

from tfdist.graph.op_types import BRANCHES, CALLS, CASTS, CONTROL_FLOW, LOOPS, READ_ONLY
from tfdist.graph.traversal import body_of, called_graphs, captured_by

_ADDITIONS = frozenset(
    ("AssignAddVariableOp", "AssignSubVariableOp", "ResourceScatterAdd", "ResourceScatterSub")
)

Sources: TypeAlias = frozenset[int]
"""Variables, by the ids of their handles."""
_NONE: Sources = frozenset()


class Write(NamedTuple):
    """An operation that changes a variable.

    Attributes:
        op: The operation.
        handle: The handle of the variable.
        adds: Whether it adds to the old value.
        replaces: Whether it replaces the whole value, in every run of the graph.
        sources: The variables that decide what it adds or assigns, and whether it runs.
    """

    op: tf.Operation
    handle: tf.Tensor
    adds: bool
    replaces: bool
    sources: Sources


def is_variable_handle(tensor: object) -> bool:
    """Returns whether a value is the eager handle of a variable."""
    if not isinstance(tensor, tf.__internal__.EagerTensor) or tensor.dtype != tf.resource:
        return False
    # Tables and iterators are resources too, but have no shape and dtype.
    return bool(getattr(tensor._handle_data, "shape_and_type", None))


def captured_variables(graph: tf.Graph) -> dict[str, tf.Tensor]:
    """Returns the handles of the variables that a function uses, by its placeholders' names."""
    handles = {}
    for outer, inner in graph.captures:
        while (further := captured_by(outer)) is not None:
            outer = further
        if is_variable_handle(outer):
            handles[inner.name] = outer
    return handles


def find_writes(operations: Sequence[tf.Operation]) -> list[Write]:
    """Returns the writes among a function's operations, and within the functions that they call.

    Example:
        >>> count, last = tf.Variable(0), tf.Variable(0)
        >>> def step():
        ...     count.assign(count + 1)
        ...     last.assign(count)
        >>> graph = tf.function(step, autograph=False).get_concrete_function().graph
        >>> [(write.adds, len(write.sources)) for write in find_writes(graph.get_operations())]
        [(True, 0), (False, 1)]
    """
    if not operations:
        return []
    handles = captured_variables(operations[0].graph)
    sources = {name: frozenset([id(handle)]) for name, handle in handles.items()}
    by_id = {id(handle): handle for handle in handles.values()}
    return list(_Walk(by_id, sources, _NONE, always_runs=True).writes(operations))


def added_value(op: tf.Operation) -> tf.Tensor | None:
    """Returns the tensor that an operation adds to or subtracts from a variable; else None."""
    if op.type in _ADDITIONS:
        return op.inputs[-1]
    if op.type != "AssignVariableOp":
        return None
    total = _origin(op.inputs[1])  # Keras 3 adds by `assign(variable + value)`
    if total.type not in ("Add", "AddV2", "BiasAdd", "Sub"):
        return None
    first, second = total.inputs
    if _is_read_of(first, op.inputs[0]):
        return second
    return first if total.type != "Sub" and _is_read_of(second, op.inputs[0]) else None


class _Walk:
    """Finds the writes in one graph, by tracking which variables each tensor depends on.

    Those variables are the tensor's sources. The source of a handle is the variable it refers to.
    """

    def __init__(
        self,
        handles: dict[int, tf.Tensor],
        sources: dict[str, Sources],
        conditions: Sources,
        *,
        always_runs: bool,
    ) -> None:
        self._handles = handles
        self._sources = collections.defaultdict(frozenset, sources)
        self._conditions = conditions
        self._always_runs = always_runs

    def writes(self, operations: Iterable[tf.Operation]) -> Iterator[Write]:
        for op in operations:
            written = self._written_by(op)
            if written and op.type in CONTROL_FLOW and None not in called_graphs(op):
                yield from self._writes_within(op)
                continue
            self._extend(op.outputs, [self._of(op.inputs)] * len(op.outputs))
            if written:
                added = added_value(op)
                operands = list(op.inputs)[1:] if added is None else [*op.inputs[1:-1], added]
                replaces = op.type == "AssignVariableOp" and added is None and self._always_runs
                # This operation advances the counter of a `tf.random.Generator`.
                adds = added is not None or op.type == "RngReadAndSkip"
                sources = self._of(operands) | self._conditions
                for key in written:
                    yield Write(op, self._handles[key], adds, replaces, sources)

    def _written_by(self, op: tf.Operation) -> Sources:
        if op.type in READ_ONLY or all(tensor.dtype != tf.resource for tensor in op.inputs):
            return _NONE
        if op.type in CONTROL_FLOW or op.op_def.is_stateful:
            return self._of(get_read_write_resource_inputs(op)[1])
        return _NONE

    def _writes_within(self, op: tf.Operation) -> list[Write]:
        inputs = [self._sources[tensor.name] for tensor in op.inputs]
        writes = self._call(op, inputs)
        if op.type in LOOPS:  # the result of an iteration may reach any value of a later one
            carried = self._of(_values([*op.inputs, *op.outputs]))
            inputs = [
                own if tensor.dtype == tf.resource else carried
                for tensor, own in zip(op.inputs, inputs, strict=True)
            ]
            writes = self._call(op, inputs)
        return writes

    def _call(self, op: tf.Operation, inputs: list[Sources]) -> list[Write]:
        conditions = self._conditions
        if op.type in BRANCHES:
            predicate, *inputs = inputs
            conditions |= predicate
        always_runs = self._always_runs and op.type in CALLS
        writes: list[Write] = []
        for graph in called_graphs(op):
            names = [tensor.name for tensor in graph.inputs]
            sources = dict(zip(names, inputs, strict=True))
            walk = _Walk(self._handles, sources, conditions, always_runs=always_runs)
            writes += walk.writes(graph.get_operations())
            if op.type in LOOPS and graph is body_of(op, "cond"):  # it precedes the body
                conditions |= walk._of(graph.outputs)
            else:
                self._extend(op.outputs, [walk._of([tensor]) for tensor in graph.outputs])
        decided = _values(op.outputs)
        self._extend(decided, [conditions] * len(decided))
        return writes

    def _of(self, tensors: Iterable[tf.Tensor]) -> Sources:
        return _NONE.union(*(self._sources[tensor.name] for tensor in tensors))

    def _extend(self, tensors: Sequence[tf.Tensor], sources: list[Sources]) -> None:
        for tensor, more in zip(tensors, sources, strict=True):
            self._sources[tensor.name] |= more


def _values(tensors: Iterable[tf.Tensor]) -> list[tf.Tensor]:
    return [tensor for tensor in tensors if tensor.dtype != tf.resource]


def _origin(tensor: tf.Tensor) -> tf.Operation:
    while tensor.op.type in CASTS:
        tensor = tensor.op.inputs[0]
    return tensor.op


def _is_read_of(tensor: tf.Tensor, handle: tf.Tensor) -> bool:
    op = _origin(tensor)
    return op.type == "ReadVariableOp" and op.inputs[0] is handle
