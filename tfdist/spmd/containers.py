"""Chooses placements for tensor lists and optionals.

These containers carry values through loops and branches. A placement says how a tensor is divided
among the replicas, such as sharded or replicated.

A container cannot be gathered. Each replica's container holds that replica's local tensors, and
`Value.element` describes them. The first write decides the placement of the elements, and later
writes are converted to that placement.
"""

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist.spmd.joins import join
from tfdist.spmd.layouts import can_hold_replicated, set_placement
from tfdist.spmd.placement import (
    as_multiple,
    Batch,
    Dim,
    is_sum,
    Multiple,
    NotPartitionableError,
    Partial,
    Placement,
    REPLICATED,
    Sharded,
    SUMMED,
)
from tfdist.spmd.program import Node, Value

# For each operation type, the index of the input that holds the shape of an element.
_CREATIONS = {"EmptyTensorList": 0, "TensorListReserve": 0, "TensorListFromTensor": 1}
_READS = {"TensorListGetItem": 2, "TensorListPopBack": 1, "TensorListStack": 1}
_QUERIES = ("OptionalHasValue", "TensorListElementShape", "TensorListLength")


def place_container(node: Node, batches: Sequence[Batch]) -> None:
    """Sets the layout of an operation that takes or returns a container.

    The node arrives with the replicated layout, which is changed in place.

    Raises:
        NotPartitionableError: If an unknown operation takes a container of local tensors.
    """
    kind = node.op.type
    if kind in _CREATIONS:
        index = _CREATIONS[kind]
        node.inputs[index] = _without_batch_sizes(node.inputs[index], batches)
        node.outputs[0].declared_shapes = frozenset([node.inputs[index]])
        if kind == "TensorListFromTensor":
            _unstack(node)
    elif kind in ("TensorListSetItem", "TensorListPushBack"):
        _write(node, node.inputs[0].element)
    elif kind == "OptionalFromValue" and len(node.inputs) == 1:
        _write(node, None)
    elif kind in _READS or (kind == "OptionalGetValue" and len(node.outputs) == 1):
        _read(node)
    elif kind in ("AddN", "ZerosLike", "TensorListResize"):
        element = join([value for value in node.inputs if value.dtype == tf.variant]).element
        if element is not None:
            element.contents = None
        node.outputs[0].element = element
    elif kind not in _QUERIES:
        if any(map(_holds_local_tensors, node.inputs)):
            raise NotPartitionableError(f"it passes a TensorArray of samples to {kind}")
        for output in node.outputs:
            if output.dtype == tf.variant and kind != "OptionalNone":
                output.element = Value(tf.variant, None)
    if node.outputs and node.outputs[0].dtype == tf.variant:
        _relax_declared_shapes(node)
        node.outputs[0].list_length = _length(node)


def _length(node: Node) -> Dim:
    """Returns a list's length if that is a multiple of a batch size; otherwise None.

    Knowing that length lets the stacked list be sharded again.
    """
    if node.op.type == "TensorListReserve":
        count = node.inputs[1].contents
        if count is not None and count.size == 1 and isinstance(count.item(), Multiple):
            return count.item()
    elif node.op.type == "TensorListSetItem":
        if not node.op.get_attr("resize_if_index_out_of_bounds"):
            return node.inputs[0].list_length
    return None


def _relax_declared_shapes(node: Node) -> None:
    """Makes the sharded axis unknown (-1) in the element shapes that a list was created with.

    Otherwise a list that was created with a constant batch size would reject a shard.
    """
    result = node.outputs[0]
    if node.inputs:
        result.declared_shapes |= node.inputs[0].declared_shapes
    if result.element is not None and isinstance(result.element.placement, Sharded):
        axis = result.element.placement.axis
        for shape in result.declared_shapes:
            if shape.contents is not None and shape.contents.ndim:
                shape.contents[axis : axis + 1] = -1


def _holds_local_tensors(value: Value) -> bool:
    element = value.element
    if element is None:
        return False
    return element.placement != REPLICATED or _holds_local_tensors(element)


def _without_batch_sizes(shape: Value, batches: Sequence[Batch]) -> Value:
    """Returns a list's element shape with -1 for each length that may depend on the batch size.

    Both global tensors and shards fit that shape.
    """
    if shape.contents is None:
        return Value(shape.dtype, (), contents=np.array(-1, object))
    contents = shape.contents.copy()
    for index, dim in enumerate(shape.contents.flat):
        if not isinstance(dim, int) or any(as_multiple(dim, batch) for batch in batches):
            contents.flat[index] = -1
    return Value(shape.dtype, contents.shape, contents=contents)


def _stored_placement(value: Value, first_axis: int) -> Placement:
    """Chooses the placement of a container's elements. No axis before `first_axis` is sharded."""
    placement = value.placement
    if isinstance(placement, Sharded):
        return placement if placement.axis >= first_axis and value.shape else REPLICATED
    if isinstance(placement, Partial) and (value.is_reduced or not is_sum(placement)):
        return REPLICATED
    if is_sum(placement) and not can_hold_replicated(placement):
        return SUMMED
    if placement == REPLICATED:
        for axis, dim in enumerate(value.shape or ()):
            if axis >= first_axis and isinstance(dim, Multiple):
                return Sharded(axis, dim.batch)
    return placement


def _shifted(placement: Placement, axes: int) -> Placement:
    if isinstance(placement, Sharded):
        return Sharded(placement.axis + axes, placement.batch, placement.blocks)
    return placement


def _unstack(node: Node) -> None:
    tensor = node.inputs[0]
    placement = _stored_placement(tensor, 1)
    node.layouts[0].inputs[0] = placement
    shape = None if tensor.shape is None else tensor.shape[1:]
    element = Value(tensor.dtype, shape, _shifted(placement, -1), is_data=tensor.is_data)
    node.outputs[0].element = element


def _write(node: Node, present: Value | None) -> None:
    item = node.inputs[-1].copy()
    placement = _stored_placement(node.inputs[-1], 0) if present is None else present.placement
    if isinstance(placement, Sharded) and len(item.shape or ()) <= placement.axis:
        raise NotPartitionableError("it mixes samples and other values in a TensorArray")
    node.layouts[0].inputs[-1] = placement
    set_placement(item, placement)
    # An element that was never set reads as zeros.
    if node.op.type == "TensorListSetItem" or placement != REPLICATED:
        item.contents = None
    node.outputs[0].element = item if present is None else join([present, item])


def _read(node: Node) -> None:
    kind = node.op.type
    element = node.inputs[0].element
    if element is None:
        return
    layout = node.layouts[0]
    result = node.outputs[-1]
    if kind == "TensorListPopBack":
        node.outputs[0].element = element
    if kind == "TensorListStack":
        length = node.inputs[0].list_length if element.placement == REPLICATED else None
        result.refine(None if element.shape is None else (length, *element.shape))
        layout.outputs[-1] = _shifted(element.placement, 1)
    else:
        result.refine(element.shape)
        result.contents = element.contents
        result.element = element.element
        result.variable = element.variable
        layout.outputs[-1] = element.placement

    if not isinstance(element.placement, Sharded):
        return
    if kind == "OptionalGetValue":
        unknown = tf.TensorShape(None).as_proto()
        node.attributes = {"output_shapes": tf.compat.v1.AttrValue(list={"shape": [unknown]})}
        return
    index = _READS[kind]
    shape = node.inputs[index]
    if shape.contents is None or shape.contents.ndim == 0:
        node.inputs[index] = _without_batch_sizes(shape, ())
    else:
        layout.batch = element.placement.batch
        layout.local_sizes = {index: [element.placement.axis]}
