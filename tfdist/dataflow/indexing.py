"""Rules for the batch axis of operations that slice, gather or scatter."""

import math
from collections.abc import Sequence

import tensorflow as tf

from tfdist.dataflow.dependence import Dependence, Form
from tfdist.dataflow.flow import Batched, Effect, Flow, static_axes
from tfdist.dataflow.operations import Operation

SCATTERS = ("Bincount", "DenseBincount", "ScatterNd", "TensorScatterAdd", "UnsortedSegmentSum")


def strided_slice(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow | None:
    """Follows the batch axis past new, removed and skipped axes."""
    source, count = batched[0], operation.inputs[1].shape.num_elements()
    if not source.rank or not count:
        return None
    new, shrink, ellipsis = (operation.get_attr(f"{name}_mask") for name in ("new_axis", "shrink_axis", "ellipsis"))
    given = made = 0
    for place in range(count):
        if new >> place & 1:
            made += 1
            continue
        width = source.rank - given - sum(not new >> later & 1 for later in range(place + 1, count)) if ellipsis >> place & 1 else 1
        if given + width > source.axis:
            if ellipsis >> place & 1:
                break
            if shrink >> place & 1:
                return Flow(Effect.UNKNOWN)
            return _part_of_batch(operation, inputs, place)._replace(axis=made)
        given, made = given + width, made + (0 if shrink >> place & 1 else width)
    return Flow(Effect.KEPT, made + source.axis - given)


def _part_of_batch(operation: Operation, inputs: Sequence[Dependence], place: int) -> Flow:
    """A slice along the batch axis: all of it, a multiple of the batch size, or samples chosen by their position."""
    is_whole = operation.get_attr("begin_mask") & operation.get_attr("end_mask") & 1 << place
    strides = tf.get_static_value(operation.inputs[3])
    by_size = [each for each in inputs[1:3] if each.form is Form.SIZE]
    is_multiple = by_size and not any(math.isnan(degree) for each in by_size for degree in each.degrees)
    is_plain = strides is not None and strides[place] == 1 and (is_whole or is_multiple)
    if is_plain or not operation.inputs[0].dtype.is_floating:
        return Flow(Effect.KEPT)
    return Flow(Effect.COMPARED, is_certain=False)


def gather(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow | None:
    """The result has the batch axis of the indices if they have one, else that of the values."""
    axes = [0] if operation.type == "ResourceGather" else static_axes(operation, 2, operation.inputs[0].shape.rank or 0)
    if axes is None:
        return None
    if batched[-1].place == 1:
        picks_samples = len(batched) == 2 and axes[0] == batched[0].axis and operation.outputs[0].dtype.is_floating
        # A mask's positions keep the order, and a shuffle is random in one process too.
        if picks_samples and inputs[0].is_regular and inputs[1].is_regular and not inputs[1].is_random:
            return Flow(Effect.COMPARED, is_certain=False)
        offset = 0 if operation.get_attr("batch_dims") else axes[0]
        return Flow(Effect.KEPT, offset + batched[-1].axis, is_regular=inputs[1].is_regular)
    return Flow(Effect.KEPT, batched[0].axis) if axes[0] > batched[0].axis else None


def scatter(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow | None:
    """Values that are added into bins: one bin for each sample, or bins of the whole batch, as of a confusion matrix."""
    shape = operation.outputs[0].shape
    if operation.type == "UnsortedSegmentSum" and batched[0].place == 0:
        indexed = operation.inputs[1].shape.rank
        if indexed is not None and batched[0].axis >= indexed:
            return Flow(Effect.KEPT, batched[0].axis - indexed + 1)
    elif operation.type in ("ScatterNd", "TensorScatterAdd") and len(batched) == 1:
        source, indices = batched[0], int(operation.type == "TensorScatterAdd")
        if source.place == indices + 1 and shape.rank and source.rank:  # all samples are scattered to the same places
            return Flow(Effect.KEPT, max(0, source.axis + shape.rank - source.rank), is_certain=False)
    bins = inputs[{"Bincount": 1, "DenseBincount": 1, "TensorScatterAdd": 0}.get(operation.type, 2)]
    is_per_sample = operation.type == "DenseBincount" and batched[0].rank != 1
    if bins.form is Form.SHARED and not is_per_sample and shape[1:].is_fully_defined():
        return Flow(Effect.SUMMED)
    return Flow(Effect.KEPT, is_certain=False, is_regular=True if bins.form is Form.SIZE and bins.is_regular else None)


def split(operation: Operation, batched: list[Batched], inputs: Sequence[Dependence]) -> Flow:
    """Along the batch axis, it either undoes a concatenation, or picks samples by their position."""
    source = batched[0]
    axes = static_axes(operation, 0 if operation.type == "Split" else 2, source.rank) or []
    is_by_position = source.axis in axes and operation.outputs[0].dtype.is_floating and not inputs[source.place].is_stacked
    return Flow(Effect.COMPARED, is_certain=False) if is_by_position else Flow(Effect.KEPT, source.axis)
