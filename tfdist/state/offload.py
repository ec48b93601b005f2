"""Keeps the values of a GPU variable in host memory until something needs them on the GPU.

Sharded optimizer state is gathered there, since all of it may not fit on a GPU. Eager reads and
assignments, as in saving and loading, use the host's values. Any other operation, and any call of
a function that uses the variable, first moves them back.
"""

import functools
import itertools
import weakref
from collections.abc import Sequence

import tensorflow as tf
from tensorflow.python.eager import record
from tensorflow.python.eager.polymorphic_function.concrete_function import ConcreteFunction
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import fill, internal


class _Offloaded(ResourceVariable):
    """The class of a GPU's copy while it is empty. Every operation asks for its handle."""

    on_host: tf.Variable
    original_class: type  # A variable that a `tf.function` has created has another.

    def move_to_device(self) -> None:
        with record.stop_recording():
            tf.raw_ops.AssignVariableOp(resource=self._handle, value=self._read_variable_op())
        # Restore the class only after the copy, so that running out of memory loses nothing.
        self.__class__ = self.original_class
        del self.on_host, self.original_class
        del _by_handle[id(self._handle)]

    @property
    def handle(self) -> tf.Tensor:
        if tf.executing_eagerly():
            self.move_to_device()
        return self._handle

    @property
    def device(self) -> str:
        return self._handle.device

    @property
    def graph(self) -> tf.Graph:
        return self._handle.graph

    @property
    def _distributed_container(self) -> weakref.ref[tf.Variable]:
        # Without this property TensorFlow would read `handle`. The variable's class decides where
        # the container is stored.
        return vars(self).get("_distributed_container") or self._handle._distributed_container

    def is_initialized(self, name: str | None = None) -> tf.Tensor:
        return tf.constant(True)

    def _read_variable_op(self, no_copy: bool = False) -> tf.Tensor:
        if tf.executing_eagerly() and not record.could_possibly_record():
            return self.on_host._read_variable_op()
        return super()._read_variable_op(no_copy)

    def assign(
        self,
        value: object,
        use_locking: object = None,
        name: str | None = None,
        read_value: bool = True,
    ) -> object:
        if not tf.executing_eagerly():
            return super().assign(value, use_locking, name, read_value)
        self.on_host.assign(value)
        return self if read_value else None


_by_handle = weakref.WeakValueDictionary[int, _Offloaded]()


def offload(copies: Sequence[tf.Variable], values: tf.Tensor) -> None:
    """Assigns `values`, a tensor in host memory, to some copies of a variable.

    For a copy on a GPU, the values stay in host memory until they are needed on the GPU.
    """
    for copy in copies:
        if "GPU" not in copy.device or isinstance(copy, _Offloaded):
            fill(storage_of(copy), values)
            continue
        _patch_function_calls()
        # Unlike `tf.Variable`, this class is not distributed by the strategy.
        with tf.device("CPU:0"):
            copy.on_host = internal(ResourceVariable(values, trainable=False))
        fill(copy, tf.zeros([0, *copy.shape[1:]], copy.dtype))
        _by_handle[id(copy.handle)] = copy
        copy.original_class = type(copy)
        copy.__class__ = _Offloaded


def storage_of(copy: tf.Variable) -> tf.Variable:
    """Returns the variable that holds a copy's values now. A graph always gets the copy itself."""
    return copy.on_host if isinstance(copy, _Offloaded) and tf.executing_eagerly() else copy


@patch(
    "A function that was traced earlier uses a variable's handle without asking the variable.",
    targets={
        "tensorflow.python.eager.polymorphic_function.concrete_function.ConcreteFunction": [
            "_call_flat"
        ]
    },
)
def _patch_function_calls(patch: Patch) -> None:
    original = ConcreteFunction._call_flat

    @functools.wraps(original)
    def call(
        self: ConcreteFunction,
        tensor_inputs: Sequence[tf.Tensor],
        captured_inputs: Sequence[tf.Tensor],
    ) -> object:
        if _by_handle and tf.executing_eagerly():
            for tensor in itertools.chain(tensor_inputs, captured_inputs):
                if id(tensor) in _by_handle:
                    _by_handle[id(tensor)].move_to_device()
        return original(self, tensor_inputs, captured_inputs)

    patch.set(ConcreteFunction, "_call_flat", call)
