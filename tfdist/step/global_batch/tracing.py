"""Traces a step as one process would run it on the global batch."""

from __future__ import annotations

import contextlib
import dataclasses
import gc
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf
from tensorflow.python.framework import func_graph

from tfdist._compat.variables import unwrap
from tfdist.attached import Field, Record
from tfdist.data.batches import is_batched
from tfdist.step.global_batch.replica_api import OnlyReplica
from tfdist.step.replicas import as_one_process


class _GraphInfo(Record):
    """Whether a graph is a global trace."""

    is_global = Field[bool](False)


@dataclasses.dataclass
class Trace:
    """A traced step.

    Attributes:
        graph: Its graph. The inputs are the tensors of the arguments, followed by the captures.
        outputs: What the step has returned; the tensors in it are the outputs of the graph.
        sizes: The global size of each batched argument, if the step was traced with static sizes.
    """

    graph: tf.Graph
    outputs: object
    sizes: Sequence[int] | None


def is_tracing_globally() -> bool:
    """Returns whether the calling code is being traced on the global batch."""
    if tf.executing_eagerly():
        return False
    return isinstance(tf.distribute.get_replica_context(), OnlyReplica)


def is_at_top_level() -> bool:
    """Returns whether the calling code is directly in the global trace.

    It is not inside a loop, a branch or a nested `tf.function`.
    """
    return _GraphInfo(tf.compat.v1.get_default_graph()).is_global


@contextlib.contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Pauses the cycle collector, which would scan a growing graph again and again in vain."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def is_data(value: object) -> bool:
    """Returns whether an argument of a step is a tensor, or is made of tensors."""
    is_tensor = isinstance(value, tf.Tensor | tf.__internal__.CompositeTensor)
    return is_tensor and not isinstance(value, tf.Variable)


def trace_globally(
    fn: Callable[..., object], arguments: object, sizes: Sequence[int] | None
) -> Trace:
    """Traces `fn` in a graph of its own, which is never run.

    Args:
        fn: The step.
        arguments: One replica's positional and keyword arguments.
        sizes: The global size of each batched argument; None leaves them unknown.
    """
    strategy = tf.distribute.get_strategy()
    graph = func_graph.FuncGraph("tfdist_global_step")
    _GraphInfo(graph).is_global = True
    remaining = iter(sizes or ())

    def placeholder(value: object) -> object:
        if not is_data(value):
            return value
        spec = tf.type_spec_from_value(value)
        if is_batched(value):
            size = next(remaining, None)
            if spec.shape.rank is not None:
                spec = _with_batch_size(spec, size)
        parts = tf.nest.flatten(spec, expand_composites=True)
        tensors = [tf.compat.v1.placeholder(part.dtype, part.shape) for part in parts]
        graph.inputs.extend(tensors)
        return tf.nest.pack_sequence_as(spec, tensors, expand_composites=True)

    with contextlib.ExitStack() as stack:
        stack.enter_context(graph.as_default())
        # Nested functions are cached by device, and their traces from here must serve nothing else.
        stack.enter_context(tf.device(None))
        stack.enter_context(tf.device("/replica:0"))
        stack.enter_context(OnlyReplica(strategy))
        stack.enter_context(as_one_process())
        args, kwargs = tf.nest.map_structure(placeholder, arguments)
        outputs = tf.nest.map_structure(read_if_variable, fn(*args, **(kwargs or {})))
        flat = tf.nest.flatten(outputs, expand_composites=True)
        graph.outputs = [tf.identity(value) for value in flat if isinstance(value, tf.Tensor)]

    deferred = tf.nest.flatten(graph.deferred_internal_captures, expand_composites=True)
    captured = {id(tensor) for tensor in (*graph.internal_captures, *deferred)}
    explicit = [tensor for tensor in graph.inputs if id(tensor) not in captured]
    graph.inputs = [*explicit, *graph.internal_captures, *deferred]
    return Trace(graph, outputs, sizes)


def _with_batch_size(spec: tf.TypeSpec, size: int | None) -> tf.TypeSpec:
    shape = [size, *spec.shape[1:]]
    if isinstance(spec, tf.RaggedTensorSpec):
        return tf.RaggedTensorSpec(shape, spec.dtype, spec.ragged_rank, spec.row_splits_dtype)
    return type(spec)(shape, spec.dtype)


def read_if_variable(output: object) -> object:
    """Returns the value of a Keras or TensorFlow variable, and anything else as it is."""
    value = unwrap(output)
    return tf.convert_to_tensor(value) if isinstance(value, tf.Variable) else output
