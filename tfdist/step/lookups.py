"""Finds the lookups behind a sparse gradient in a step that runs directly.

The all-reduce must know whether the samples of a batch share a lookup; see `tfdist.comm.slices`.
"""

from collections.abc import Collection, Iterable

import numpy as np
import tensorflow as tf

from tfdist._compat.model_code import has_user_code
from tfdist.attached import Field, Record
from tfdist.comm.slices import Lookup, note_lookups, Sharing
from tfdist.graph.op_types import CASTS
from tfdist.graph.traversal import captured_by, function_names, needed_operations
from tfdist.spmd.independence import counts_samples, samples_like
from tfdist.spmd.placement import Batch, REPLICATED
from tfdist.spmd.plan import place_without_collectives
from tfdist.spmd.program import Value
from tfdist.step.context import StepContext

_MEASURES = ("OnesLike", "Shape", "ShapeN", "Size", "ZerosLike")
_REPEATS = ("BroadcastTo", "Fill", "Tile")
_READS = ("ReadVariableOp", "ResourceGather", "VariableShape")


class _TensorInfo(Record):
    """Whether a tensor is a replica's shard of the step's batch."""

    has_samples = Field[bool](False)


def mark_samples(arguments: Iterable[object]) -> None:
    """Records which tensors of a graph are the arguments of a replica."""
    for tensor in arguments:
        if tf.is_symbolic_tensor(tensor) and tensor.shape.rank:  # type: ignore[attr-defined]
            _TensorInfo(tensor).has_samples = True


def note_lookups_in_graph(
    gradient: tf.IndexedSlices, static_count: int | None, context: StepContext
) -> None:
    """Records the lookups of a gradient.

    Args:
        gradient: One replica's gradient of a table.
        static_count: The replica's batch size, if Python could read it from shapes.
        context: Refuses lookups that cannot be seen.
    """
    lookups = [
        Lookup(indices, _sharing(indices, static_count)) for indices in _parts(gradient.indices)
    ]
    if any(_is_in_function(indices) for indices, _ in lookups):
        step = context.step
        if step is not None and step.model is not None and has_user_code(step.model):
            context.refuse_unless_for_replicas(
                "it looks up a table within a nested tf.function, branch or loop, which hides "
                "whether the samples share the lookup"
            )
    # All ranks must decide alike, although their static shapes differ.
    if any(sharing is Sharing.UNIQUE or _is_constant(indices) for indices, sharing in lookups):
        note_lookups(gradient, lookups)


def _parts(indices: tf.Tensor) -> list[tf.Tensor]:
    """Returns the indices of each lookup, which TensorFlow has concatenated."""
    source = _behind(indices, CASTS)
    if not tf.is_symbolic_tensor(source) or source.op.type != "ConcatV2":
        return [indices]
    return [part for tensor in source.op.inputs[:-1] for part in _parts(tensor)]


def _is_in_function(indices: tf.Tensor) -> bool:
    """Returns whether a lookup was made in a nested function, branch or loop."""
    source = _behind(indices, (*CASTS, "Reshape"))
    return tf.is_symbolic_tensor(source) and bool(function_names(source.op))


def _sharing(indices: tf.Tensor, static_count: int | None) -> Sharing:
    if _is_constant(indices):
        if indices.shape.is_fully_defined():
            is_tiled = static_count is not None and _is_tiled(indices, static_count)
        else:
            is_tiled = _follows_batch_size(indices)
        return Sharing.PER_SAMPLE if is_tiled else Sharing.SHARED

    origin = _behind(indices, (*CASTS, "Reshape"))
    if origin.op.type == "SelectV2":  # Keras 3 wraps negative indices around
        origin = _behind(origin.op.inputs[2], CASTS)
    is_unique = origin.op.type.startswith("Unique") and origin.value_index == 0
    return Sharing.UNIQUE if is_unique else Sharing.PER_SAMPLE


def _is_constant(indices: tf.Tensor) -> bool:
    """Returns whether indices depend on no values of the samples, but at most on their shapes."""
    for op in _value_sources(indices):
        if op.type == "Placeholder" and op.outputs[0].dtype != tf.resource:
            return False
        if op.op_def.is_stateful and op.type not in _READS:
            return False
    return True


def _is_tiled(indices: tf.Tensor, count: int) -> bool:
    """Returns whether constant indices are repeated for each of a static number of samples."""
    sources = _value_sources(indices)
    if any(op.type in _REPEATS and op.outputs[0].shape[:1] == [count] for op in sources):
        return True
    looked_up = _behind(indices, CASTS)
    if tf.is_symbolic_tensor(looked_up) and looked_up.op.type == "Reshape":
        looked_up = looked_up.op.inputs[0]
    if count == 1 or looked_up.shape[:1] != [count]:
        return False
    # TensorFlow makes a plain constant of a small `tf.zeros`.
    constants = [tf.get_static_value(op.outputs[0]) for op in sources if op.type == "Const"]
    rows = [value for value in constants if np.shape(value)[:1] == (count,)]
    return bool(rows) and all(np.all(value == value[:1]) for value in rows)


def _follows_batch_size(indices: tf.Tensor) -> bool:
    """Returns whether constant indices may depend on the number of samples."""
    batch = Batch(0)
    values: dict[int, Value] = {}

    def value_of(tensor: tf.Tensor) -> Value:
        if id(tensor) not in values or _has_samples(tensor):
            return samples_like(tensor, batch) if _has_samples(tensor) else Value.of(tensor)
        return values[id(tensor)].copy()

    for op in needed_operations(indices.graph, [indices.op]):
        inputs = [value_of(tensor) for tensor in op.inputs]
        for index, tensor in enumerate(op.outputs):
            if not tensor.consumers() and tensor is not indices:
                continue
            value = None
            if not op.op_def.is_stateful:
                value = place_without_collectives(op, inputs, index)
            if value is None:
                # Without a rule, a tensor is taken to keep its samples on axis 0.
                has_samples = any(one.placement != REPLICATED for one in inputs)
                value = samples_like(tensor, batch) if has_samples else Value.of(tensor)
            values[id(tensor)] = value
    result = value_of(indices)
    return result.placement != REPLICATED or result.has_batch_axis or counts_samples(result)


def _has_samples(tensor: tf.Tensor) -> bool:
    while (outer := captured_by(tensor)) is not None:
        tensor = outer
    if _TensorInfo(tensor).has_samples:
        return True
    # The caller of a function that is being traced is not known yet.
    is_argument = tf.is_symbolic_tensor(tensor) and tensor.op.type == "Placeholder"
    return is_argument and bool(tensor.shape.rank) and tensor.shape[0] is None


def _behind(tensor: tf.Tensor, kinds: Collection[str]) -> tf.Tensor:
    while tf.is_symbolic_tensor(tensor) and tensor.op.type in kinds:
        tensor = tensor.op.inputs[0]
    return tensor


def _value_sources(tensor: tf.Tensor) -> set[tf.Operation]:
    """Returns the operations whose values, and not only whose shapes, enter a tensor."""
    operations: set[tf.Operation] = set()
    waiting = [tensor]
    while waiting:
        tensor = waiting.pop()
        if tf.is_symbolic_tensor(tensor) and tensor.op not in operations:
            operations.add(tensor.op)
            if tensor.op.type not in _MEASURES:
                waiting += tensor.op.inputs
    return operations
