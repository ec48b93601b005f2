"""Finds the graph or eager operation behind a tensor, and replays it on other inputs."""

import contextlib
import dataclasses
import itertools
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import cast, Protocol

import tensorflow as tf
from tensorflow.python.eager import context, execute, record
from tensorflow.python.framework import op_def_registry

from tfdist.attached import Field, Record
from tfdist.per_replica.dataflow.dependence import Dependence

_CUSTOM_GRADIENT_DEPTH = 8  # frames between `tf.custom_gradient` and the callback


class _TensorInfo(Record):
    """What was declared of a tensor."""

    dependence = Field[Dependence | None](None)
    is_row_ids = Field[bool](False)


class Operation(Protocol):
    """What the analysis reads of a `tf.Operation`."""

    type: str
    name: str
    inputs: Sequence[tf.Tensor]
    outputs: Sequence[tf.Tensor]

    def get_attr(self, name: str) -> int:
        """An integer or boolean attribute."""


@dataclasses.dataclass(eq=False)
class EagerOperation:
    """An operation that ran eagerly; `attrs` has names and values in turns."""

    type: str
    inputs: Sequence[tf.Tensor]
    outputs: Sequence[tf.Tensor]
    attrs: tuple[object, ...]
    name: str = ""

    def get_attr(self, name: str) -> int:
        value = dict(zip(self.attrs[::2], self.attrs[1::2], strict=True)).get(name)
        if value is None:  # defaults are not reported
            value = _default_attribute(self.type, name)
        if isinstance(value, str):  # as in a graph
            value = value.encode()
        return cast(int, value)


def _default_attribute(op_type: str, name: str) -> object:
    for attribute in op_def_registry.get(op_type).attr:
        field = attribute.default_value.WhichOneof("value")
        if attribute.name == name and field in ("b", "i", "s"):
            return getattr(attribute.default_value, field)
    return 0


class Recorder:
    """Remembers the operations that one thread executes eagerly, and keeps their tensors alive."""

    def __init__(self, on_read: Callable[[Operation], None]) -> None:
        self._producers: dict[int, EagerOperation] = {}
        self._on_read = on_read

    def producer(self, tensor: tf.Tensor) -> Operation | None:
        """Returns the operation that made a tensor.

        Returns None for an eager tensor made from Python values, or before recording began.
        """
        return tensor.op if tf.is_symbolic_tensor(tensor) else self._producers.get(id(tensor))

    def operations(self) -> list[Operation]:
        """Returns what has run eagerly or been added to the current graph, oldest first."""
        if tf.executing_eagerly():
            return list(self._producers.values())
        return list(tf.compat.v1.get_default_graph().get_operations())

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Records the eager operations that run in this context.

        Operations that miss the fast path are seen only while `execute` is
        `execute_with_callbacks`.
        """
        context.context().add_op_callback(self._record)
        try:
            yield
        finally:
            context.context().remove_op_callback(self._record)
            self._producers.clear()

    def _record(
        self,
        kind: str | bytes,
        inputs: Sequence[tf.Tensor],
        attrs: Sequence[object] | None,
        outputs: Sequence[tf.Tensor],
        *_: object,
        **named: object,
    ) -> None:
        if named.get("graph") is not None or not outputs:
            return
        kind = kind.decode() if isinstance(kind, bytes) else kind
        if kind == "Identity" and _is_in_custom_gradient():
            kind = "IdentityN"  # as in a graph, so that it is not run again without its gradient
        operation = EagerOperation(kind, list(inputs), list(outputs), tuple(attrs or ()))
        self._producers.update((id(output), operation) for output in outputs)
        if kind == "ReadVariableOp":
            self._on_read(operation)


def _is_in_custom_gradient() -> bool:
    frames = itertools.islice(traceback.walk_stack(sys._getframe(2)), _CUSTOM_GRADIENT_DEPTH + 1)
    return any(frame.f_code.co_name == "_eager_mode_decorator" for frame, _ in frames)


def label(tensor: tf.Tensor, dependence: Dependence) -> None:
    """Declares how a tensor depends on the batch, so that the analysis does not look behind it."""
    _TensorInfo(tensor).dependence = dependence


def label_of(tensor: tf.Tensor) -> Dependence | None:
    """What `label` has declared of a tensor."""
    return _TensorInfo(tensor).dependence


def declare_row_ids(tensor: tf.Tensor) -> tf.Tensor:
    """Declares that an eager tensor holds the row of each value of a ragged tensor."""
    _TensorInfo(tensor).is_row_ids = True
    return tensor


def is_row_ids(tensor: tf.Tensor) -> bool:
    """Returns whether a tensor holds the row of each value of a ragged tensor."""
    if tf.is_symbolic_tensor(tensor):
        return "RaggedSplitsToSegmentIds" in tensor.op.name
    return _TensorInfo(tensor).is_row_ids


def can_replay(operation: Operation) -> bool:
    """Whether running an operation again has no side effect, and gives the same gradient."""
    definition = op_def_registry.get(operation.type)
    if (
        definition is None
        or definition.is_stateful
        or operation.type == "IdentityN"
        or "PyFunc" in operation.type
    ):
        return False
    return not any("func" in attr.type for attr in definition.attr)


def replay(operation: Operation, inputs: Sequence[tf.Tensor]) -> list[tf.Tensor]:
    """The outputs of an operation on other inputs of the same shapes; active tapes record it."""
    if isinstance(operation, EagerOperation):
        attrs = operation.attrs
        given = [
            item
            for pair in zip(attrs[::2], attrs[1::2], strict=True)
            if pair[1] is not None
            for item in pair
        ]
        outputs = execute.execute(
            operation.type.encode(),
            len(operation.outputs),
            list(inputs),
            tuple(given),
            context.context(),
        )
        execute.record_gradient(operation.type, list(inputs), attrs, outputs)
        return list(outputs)
    source: tf.Operation = operation
    dtypes = [output.dtype for output in source.outputs]
    copy = tf.compat.v1.get_default_graph()._create_op_internal(
        source.type, list(inputs), dtypes, attrs=dict(source.node_def.attr)
    )
    for output, original in zip(copy.outputs, source.outputs, strict=True):
        output.set_shape(original.shape)
    attrs = tuple(
        item for attr in source.op_def.attr for item in (attr.name, source.get_attr(attr.name))
    )
    execute.record_gradient(source.type, list(copy.inputs), attrs, copy.outputs)
    return list(copy.outputs)


def as_recorded(rebuilt: tf.Tensor, original: tf.Tensor) -> tf.Tensor:
    """A rebuilt tensor that the active tapes differentiate as they do the original."""
    if not rebuilt.dtype.is_floating or not record.could_possibly_record():
        return rebuilt
    if not record.should_record_backprop([original]):  # it was computed outside of the tape
        return tf.stop_gradient(rebuilt)
    if not record.should_record_backprop([rebuilt]):  # it was given to `tape.watch`
        return rebuilt + (original - tf.stop_gradient(original))
    return rebuilt
