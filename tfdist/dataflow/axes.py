"""What an operation does to the batch axis of its inputs, in a step that was traced on a shard.

The rules of `tfdist.spmd` answer that. This module adds what they cannot know: here shapes and
indices count the replica's own samples, and a tensor of unknown rank cannot be gathered.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.dataflow.dependence import Dependence, Form
from tfdist.dataflow.flow import Batched, Effect, Flow, REDUCTIONS, static_axes
from tfdist.dataflow.operations import Operation
from tfdist.dataflow.signatures import follow_signature
from tfdist.spmd.rules import elementwise

Rule = Callable[[Operation, list[Batched], Sequence[Dependence]], Flow | None]
ELEMENTWISE = elementwise.TYPES | frozenset(
    "BiasAdd EnsureShape Identity IdentityN PreventGradient Snapshot StopGradient".split()
)
_IRREGULAR = frozenset(
    (
        "DynamicPartition RaggedRange RaggedTensorToSparse StringSplit StringSplitV2 Unique "
        "UniqueV2 Where"
    ).split()
)
SCATTERS = ("Bincount", "DenseBincount", "ScatterNd", "TensorScatterAdd", "UnsortedSegmentSum")


def follow(operation: Operation, inputs: Sequence[Dependence], index: int) -> Flow:
    """The batch axis of one output, where some input has such an axis, or holds the batch size."""
    batched = [
        Batched(arg, each.axis, operation.inputs[arg].shape.rank or 0)
        for arg, each in enumerate(inputs)
        if each.form is Form.SAMPLES
    ]
    if operation.type in _IRREGULAR:
        return Flow(Effect.KEPT, is_certain=False, is_regular=False)
    if not batched:
        return _created(operation, inputs, index)
    flow = None
    # An axis may have been guessed at an unknown rank.
    if all(source.axis < source.rank or not source.rank for source in batched):
        if operation.type in _ON_SHARDS:
            flow = _ON_SHARDS[operation.type](operation, batched, inputs)
        else:
            flow = follow_signature(operation, batched, index)
    shape = operation.outputs[index].shape
    if (
        flow
        and flow.effect is Effect.KEPT
        and shape.rank == 0
        and operation.outputs[index].dtype != tf.variant
    ):
        return Flow(Effect.UNKNOWN)  # its input had no known shape, and turns out to be a scalar
    is_guessed = not all(inputs[each.arg].is_certain for each in batched)
    if (
        flow
        and is_guessed
        and flow.effect not in (Effect.KEPT, Effect.COMPARED)
        and shape.rank
        and shape.num_elements() != 1
    ):
        # If the axis was guessed wrongly, this result still has it, and must not be combined with
        # other replicas' results.
        if not shape.is_fully_defined():
            flow = None
        elif operation.inputs[batched[0].arg].shape.is_fully_defined():
            flow = Flow(Effect.UNKNOWN)
    # A recurrent layer's loop holds the samples in a list over time, which says more than its
    # initial state.
    lists = [each for each in batched if operation.inputs[each.arg].dtype == tf.variant]
    return flow or _by_shape(operation, (lists or batched)[0], index)


def _by_shape(operation: Operation, source: Batched, index: int) -> Flow:
    """Looks for an output dimension whose length, known or unknown, matches the batch axis."""
    shape = operation.outputs[index].shape
    is_list = operation.inputs[source.arg].dtype == tf.variant
    if operation.outputs[index].dtype == tf.variant and "While" in operation.type and not is_list:
        # A list with an element for each iteration, which may hold all samples.
        return Flow(Effect.KEPT, 1, is_certain=False)
    if shape.rank is None or operation.outputs[index].dtype == tf.variant:
        return Flow(Effect.KEPT, source.axis, is_certain=False)
    size = operation.inputs[source.arg].shape[source.axis] if source.axis < source.rank else None
    candidates = [axis for axis, length in enumerate(shape) if length is None or length == size]
    if operation.type == "TensorListStack" and source.axis:
        candidates = [axis for axis in candidates if axis]
    if not candidates:
        return (
            Flow(Effect.KEPT, is_certain=False)
            if size is not None and shape.rank
            else Flow(Effect.UNKNOWN)
        )
    axis = source.axis if source.axis in candidates else candidates[0]
    return Flow(
        Effect.KEPT,
        axis,
        is_certain=(size is None and len(candidates) == 1) or axis == source.axis == 0,
    )


def _created(operation: Operation, inputs: Sequence[Dependence], index: int) -> Flow:
    """A tensor that is made in the size of the batch, as by `tf.random.normal` or `tf.tile`."""
    size, shape = (
        next(each for each in inputs if each.form is Form.SIZE),
        operation.outputs[index].shape,
    )
    if operation.outputs[index].dtype == tf.variant:
        is_length = operation.type == "TensorListReserve" and inputs[1].form is Form.SIZE
        return Flow(Effect.KEPT, int(not is_length), is_certain=False)
    if shape.rank == 0:
        return Flow(Effect.UNKNOWN)
    if shape.rank in (None, len(size.degrees)):
        axes = np.flatnonzero(size.degrees)
        return Flow(Effect.KEPT, int(axes[0]), len(axes) == 1 and size.is_certain, size.is_regular)
    return Flow(
        Effect.KEPT,
        next((axis for axis, length in enumerate(shape) if length is None), 0),
        False,
        size.is_regular,
    )


def _first(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow:
    return Flow(Effect.KEPT, batched[0].axis)


def _broadcast(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow:
    rank = operation.outputs[0].shape.rank
    if rank is None:
        return Flow(
            Effect.KEPT, batched[0].axis, is_certain=len(batched) == 1 and batched[0].axis == 0
        )
    # An input of unknown rank, such as the result of a Python function, is taken to have the
    # result's.
    axes = {each.axis + rank - (each.rank or rank) for each in batched}
    return Flow(Effect.KEPT, axes.pop()) if len(axes) == 1 else Flow(Effect.COMPARED)


def _reduce(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    source, reduced = batched[0], REDUCTIONS.get(operation.type, Effect.UNKNOWN)
    if operation.outputs[0].shape.rank == 0:
        return Flow(reduced)
    axes = static_axes(operation, 1, source.rank)
    if axes is None:
        # Of a tensor of unknown rank, `tf.reduce_sum(x)` takes `tf.range(tf.rank(x))`.
        producer = (
            getattr(operation.inputs[1], "op", None)
            if tf.is_symbolic_tensor(operation.inputs[1])
            else None
        )
        return Flow(reduced) if producer is not None and producer.type == "Range" else None
    if source.axis in axes:
        return Flow(reduced)
    keeps_dims = not operation.type.startswith("Arg") and operation.get_attr("keep_dims")
    return Flow(
        Effect.KEPT, source.axis - (0 if keeps_dims else sum(axis < source.axis for axis in axes))
    )


def _reshape(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    source, shape = batched[0], operation.outputs[0].shape
    if inputs[1].form is Form.SIZE:
        flow = _created(operation, inputs, 0)
        return flow._replace(is_regular=True if inputs[1].is_regular and flow.is_certain else None)
    given = operation.inputs[0].shape
    if not shape.is_fully_defined() or not given.is_fully_defined() or not shape.rank:
        return Flow(Effect.KEPT) if source.axis == 0 and shape.rank and shape[0] is None else None
    # The same for any number of samples, even 0 or 1, since all replicas must decide alike.
    if source.axis == 0 and (given[0] <= 1 or shape[0] != 1):
        return Flow(Effect.KEPT)
    if given[source.axis] <= 1:
        return None
    before = math.prod(given[: source.axis])
    return Flow(
        Effect.KEPT,
        next((axis for axis in range(shape.rank) if math.prod(shape[: axis + 1]) > before), 0),
    )


def _strided_slice(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    """Follows the batch axis past new, removed and skipped axes."""
    source, count = batched[0], operation.inputs[1].shape.num_elements()
    if not source.rank or not count:
        return None
    new, shrink, ellipsis = (
        operation.get_attr(f"{name}_mask") for name in ("new_axis", "shrink_axis", "ellipsis")
    )
    given = made = 0
    for entry in range(count):
        if new >> entry & 1:
            made += 1
            continue
        width = (
            source.rank - given - sum(not new >> later & 1 for later in range(entry + 1, count))
            if ellipsis >> entry & 1
            else 1
        )
        if given + width > source.axis:
            if ellipsis >> entry & 1:
                break
            if shrink >> entry & 1:
                return Flow(Effect.UNKNOWN)
            return _part_of_batch(operation, inputs, entry)._replace(axis=made)
        given, made = given + width, made + (0 if shrink >> entry & 1 else width)
    return Flow(Effect.KEPT, made + source.axis - given)


def _part_of_batch(operation: Operation, inputs: Sequence[Dependence], entry: int) -> Flow:
    """Classifies a slice along the batch axis.

    It takes the full axis, a multiple of the batch size, or samples chosen by position.
    """
    is_whole = operation.get_attr("begin_mask") & operation.get_attr("end_mask") & 1 << entry
    strides = tf.get_static_value(operation.inputs[3])
    by_size = [each for each in inputs[1:3] if each.form is Form.SIZE]
    is_multiple = by_size and not any(
        math.isnan(degree) for each in by_size for degree in each.degrees
    )
    is_plain = strides is not None and strides[entry] == 1 and (is_whole or is_multiple)
    if is_plain or not operation.inputs[0].dtype.is_floating:
        return Flow(Effect.KEPT)
    return Flow(Effect.COMPARED, is_certain=False)


def _gather(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    """The result has the batch axis of the indices if they have one, else that of the values."""
    axes = (
        [0]
        if operation.type == "ResourceGather"
        else static_axes(operation, 2, operation.inputs[0].shape.rank or 0)
    )
    if axes is None:
        return None
    if batched[-1].arg == 1:
        picks_samples = (
            len(batched) == 2
            and axes[0] == batched[0].axis
            and operation.outputs[0].dtype.is_floating
        )
        # A mask's positions keep the order, and a shuffle is random in one process too.
        if (
            picks_samples
            and inputs[0].is_regular
            and inputs[1].is_regular
            and not inputs[1].is_random
        ):
            return Flow(Effect.COMPARED, is_certain=False)
        offset = 0 if operation.get_attr("batch_dims") else axes[0]
        return Flow(Effect.KEPT, offset + batched[-1].axis, is_regular=inputs[1].is_regular)
    return Flow(Effect.KEPT, batched[0].axis) if axes[0] > batched[0].axis else None


def _scatter(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow | None:
    """Classifies a sum into bins, which are per sample or, as in a confusion matrix, per batch."""
    shape = operation.outputs[0].shape
    if operation.type == "UnsortedSegmentSum" and batched[0].arg == 0:
        indexed = operation.inputs[1].shape.rank
        if indexed is not None and batched[0].axis >= indexed:
            return Flow(Effect.KEPT, batched[0].axis - indexed + 1)
    elif operation.type in ("ScatterNd", "TensorScatterAdd") and len(batched) == 1:
        source, indices = batched[0], int(operation.type == "TensorScatterAdd")
        # All samples are scattered to the same places.
        if source.arg == indices + 1 and shape.rank and source.rank:
            return Flow(
                Effect.KEPT, max(0, source.axis + shape.rank - source.rank), is_certain=False
            )
    bins = inputs[{"Bincount": 1, "DenseBincount": 1, "TensorScatterAdd": 0}.get(operation.type, 2)]
    is_per_sample = operation.type == "DenseBincount" and batched[0].rank != 1
    if bins.form is Form.SHARED and not is_per_sample and shape[1:].is_fully_defined():
        return Flow(Effect.SUMMED)
    return Flow(
        Effect.KEPT,
        is_certain=False,
        is_regular=True if bins.form is Form.SIZE and bins.is_regular else None,
    )


def _split(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow:
    """Classifies a split, which along the batch axis undoes a concatenation or picks samples."""
    source = batched[0]
    axes = static_axes(operation, 0 if operation.type == "Split" else 2, source.rank) or []
    is_by_position = (
        source.axis in axes
        and operation.outputs[0].dtype.is_floating
        and not inputs[source.arg].is_stacked
    )
    return (
        Flow(Effect.COMPARED, is_certain=False)
        if is_by_position
        else Flow(Effect.KEPT, source.axis)
    )


def _broadcast_to(
    operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]
) -> Flow:
    return _broadcast(operation, batched[:1], inputs)


_ON_SHARDS: dict[str, Rule] = {
    # These must be followed at an unknown rank too.
    **dict.fromkeys(ELEMENTWISE, _broadcast),
    **dict.fromkeys([*REDUCTIONS, "ArgMax", "ArgMin", "EuclideanNorm", "Prod"], _reduce),
    "L2Loss": lambda *_: Flow(Effect.SUMMED),
    # These take shapes or indices.
    **dict.fromkeys(["ConcatV2", "Slice", "Tile"], _first),
    **dict.fromkeys(["GatherV2", "ResourceGather"], _gather),
    **dict.fromkeys(["Split", "SplitV"], _split),
    **dict.fromkeys(SCATTERS, _scatter),
    "BroadcastTo": _broadcast_to,
    "Reshape": _reshape,
    "StridedSlice": _strided_slice,
}
