"""Records the variables that the training steps of a model use."""

from __future__ import annotations

import contextlib
import dataclasses
import weakref
from collections.abc import Iterable, Iterator, Sequence

import tensorflow as tf
from tensorflow.python.framework import op_callbacks

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import is_internal
from tfdist.attached import Field, NotCopied, Record
from tfdist.graph.op_types import TABLE_WRITES
from tfdist.graph.traversal import with_nested
from tfdist.graph.writes import is_variable_handle


@dataclasses.dataclass(eq=False)
class Captures(NotCopied):
    """What the steps have used since the model's training function was created.

    Attributes:
        handles: The handles of variables, by id, except those that tfdist has created for itself.
        derived: What was derived from them; None again whenever one is added.
        writes_table: Whether a step changes a lookup table.
        watches_eager_steps: Whether eager steps are recorded too, which slows their operations.
    """

    handles: weakref.WeakValueDictionary[int, tf.Tensor] = dataclasses.field(
        default_factory=weakref.WeakValueDictionary
    )
    derived: object = None
    writes_table: bool = False
    watches_eager_steps: bool = False

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Records the step that is traced, or runs eagerly, in the context."""
        if not tf.executing_eagerly():
            yield
            graph = tf.compat.v1.get_default_graph()
            self._add(getattr(graph, "external_captures", ()))
            operations = with_nested(graph.get_operations())
            self.writes_table |= any(op.type in TABLE_WRITES for op in operations)
        elif self.watches_eager_steps:
            op_callbacks.add_op_callback(self._add_operation)
            try:
                yield
            finally:
                op_callbacks.remove_op_callback(self._add_operation)
        else:
            yield

    def _add_operation(
        self, op_type: str, inputs: Sequence[object], *_: object, **__: object
    ) -> None:
        self.writes_table |= op_type in TABLE_WRITES
        if op_type != "DestroyResourceOp":  # the garbage collector may run within a step
            self._add(inputs)

    def _add(self, tensors: Iterable[object]) -> None:
        for tensor in tensors:
            if (
                is_variable_handle(tensor)
                and id(tensor) not in self.handles
                and not is_internal(tensor)
            ):
                self.handles[id(tensor)] = tensor
                self.derived = None


class _ModelInfo(Record):
    """A model that has been trained."""

    captures = Field[Captures | None](None)


def captures_of(model: keras.Model) -> Captures:
    """Returns the record of a model's training steps."""
    captures = _ModelInfo.captures.get_own(model, None)
    if captures is None:
        captures = Captures()
        _ModelInfo.captures.put(model, captures)
    return captures


def forget_captures(model: keras.Model) -> None:
    """Starts a new record, for a training function that is about to be created."""
    _ModelInfo.captures.pop(model, None)
