"""Plans lookups and scatters by position so that they stay on shards.

Indexing the batch axis normally needs a gather, since a position may lie in any shard. In these two
common cases, each replica's positions lie in its own shard:

```
tf.boolean_mask(logits, mask)                          positions from `tf.where`
tf.gather_nd(states, tf.stack([tf.range(n), last], 1))  positions from `tf.range`
```

Positions always count from the start of the global batch, so any other use of them stays correct.
The rows that a mask selects form a new batch, called a selection, which is divided unevenly. This
module plans these operations, and `local_indexing` builds them.
"""

from collections.abc import Hashable, Mapping, Sequence

import tensorflow as tf

from tfdist.spmd.placement import Batch, Dim, is_known, Multiple, PER_REPLICA, REPLICATED, Sharded
from tfdist.spmd.program import Kind, Node, Value
from tfdist.spmd.signature import Layout

_KEEP_FIRST_COLUMN = frozenset(("Cast", "ConcatV2", "ExpandDims", "Pack", "Reshape", "Squeeze"))
INDEX_INPUTS = {"GatherNd": 1, "GatherV2": 1, "ScatterNd": 0, "UnsortedSegmentSum": 1}
"""Which of the first two inputs of a lookup or scatter holds the positions."""
_MAX_COMPARED_DEPTH = 6


class SelectionError(Exception):
    """Raised if a selection cannot stay sharded. The graph is then planned without selections."""


def select(node: Node, earlier: Sequence[Node], batches: list[Batch]) -> list[Value] | None:
    """Places a `Where` on the shards of its mask, and adds the new selection to `batches`.

    If an `earlier` node has the same mask, this returns that node's outputs for reuse, and
    otherwise None. Scripts mask labels and logits separately, and both must get the same selection.
    A node whose mask is not sharded on axis 0 is left unchanged.
    """
    (mask,) = node.inputs
    length = mask.shape[0] if mask.shape else None
    if not isinstance(length, Multiple) or mask.placement != Sharded(0, length.batch):
        return None
    producers = {value: other for other in earlier for value in other.outputs}
    for other in earlier:
        if other.kind is Kind.SELECT and _are_equal(other.inputs[0], mask, producers):
            return other.outputs
    if node.is_estimate:
        return None

    number = max(batch.number for batch in batches) + 1
    selection = Batch(number, is_input=False, is_selection=True)
    batches.append(selection)
    node.kind = Kind.SELECT
    node.has_effect = True  # it finds the size of the selection
    node.layouts = [Layout([mask.placement], [Sharded(0, selection)], selection)]
    node.outputs[0].shape = (Multiple(selection), len(mask.shape or ()))
    node.outputs[0].indexed_length = length
    return None


def _are_equal(
    first: Value, second: Value, producers: Mapping[Value, Node], depth: int = 0
) -> bool:
    """Returns whether two values are computed by the same pure operations from the same values."""
    if first is second:
        return True
    if depth == _MAX_COMPARED_DEPTH or first not in producers or second not in producers:
        return False
    one = producers[first]
    other = producers[second]
    if one.kind is not Kind.COPY or one.op._is_stateful or one.op.type != other.op.type:
        return False
    if one.op.node_def.attr != other.op.node_def.attr:
        return False
    if one.outputs.index(first) != other.outputs.index(second):
        return False
    pairs = zip(one.inputs, other.inputs, strict=True)
    return all(_are_equal(left, right, producers, depth + 1) for left, right in pairs)


def track(node: Node) -> None:
    """Sets `indexed_length` of a node's output, if the output holds positions in a batch."""
    kind = node.op.type
    if kind != "Range" and kind not in _KEEP_FIRST_COLUMN:
        return
    (result,) = node.outputs
    shape = result.shape
    if result.dtype not in (tf.int32, tf.int64) or not shape or len(shape) > 2:
        return
    if not isinstance(shape[0], Multiple) or not is_known(shape[0]):
        return
    source = node.inputs[0]
    if kind == "Range":
        if _first_element(source) == 0 and _first_element(node.inputs[2]) == 1:
            result.indexed_length = shape[0]
    elif source.shape and source.shape[0] == shape[0]:
        result.indexed_length = source.indexed_length


def place_indexing(node: Node) -> bool:
    """Makes a lookup or scatter run on shards if each replica's positions lie in its own shard.

    Returns whether the node now runs on shards.
    """
    kind = node.op.type
    if kind not in INDEX_INPUTS:
        return False
    indices = node.inputs[INDEX_INPUTS[kind]]
    data = node.inputs[1 - INDEX_INPUTS[kind]]
    length = indices.indexed_length
    rank = 2 if kind.endswith("Nd") else 1
    if length is None or not indices.shape or len(indices.shape) != rank or not data.shape:
        return False
    count = indices.shape[0]
    depth = indices.shape[1] if rank == 2 else 1
    if not isinstance(count, Multiple) or not isinstance(depth, int):
        return False
    by_position = Sharded(0, count.batch)
    by_sample = Sharded(0, length.batch)
    (result,) = node.outputs

    if kind.startswith("Gather"):
        is_on_first_axis = kind == "GatherNd" or _first_element(node.inputs[2]) == 0
        rows = data.shape[0]
        if is_on_first_axis and "boolean_mask" in node.op.name and isinstance(rows, Multiple):
            # No operation may have merged these two batches yet, but a mask must be as long as its
            # tensor.
            if rows.factor == length.factor:
                length.batch.merge(rows.batch)
        if not is_on_first_axis or data.placement != by_sample or rows != length:
            return False
        layout = Layout([by_sample, by_position], [by_position], length.batch)
        layout.inputs += [REPLICATED] * (len(node.inputs) - 2)
        result.refine((count, *data.shape[depth:]))
        node.kind = Kind.LOCAL_LOOKUP
    else:
        sizes = node.inputs[2].contents
        if sizes is None or sizes.flat[0] != length or data.shape[0] != count:
            return False
        layout = Layout([by_position, by_position, REPLICATED], [by_sample], length.batch, {2: [0]})
        result.refine(tuple(sizes.flat) if kind == "ScatterNd" else (length, *data.shape[1:]))
        node.kind = Kind.LOCAL_SCATTER
    node.layouts = [layout]
    return True


def check_selections(node: Node) -> None:
    """Raises `SelectionError` for a node that cannot run on the shards of a selection.

    There are three cases. Per-replica statistics might come from the stand-in row of a replica that
    has selected nothing. A dynamic number of rows per sample cannot be computed from an empty
    selection. And where a selection is combined with an axis of another length, a shard of one row
    would be broadcast by mistake.
    """
    layout = node.layouts[0]
    if layout.batch is not None and layout.batch.is_selection and PER_REPLICA in layout.outputs:
        raise SelectionError
    for value in node.outputs:
        for dim in value.shape or ():
            if isinstance(dim, Multiple) and dim.batch.is_selection and dim.factor is None:
                raise SelectionError  # the rows per sample of an empty selection are unknown
    if node.signature is None:
        return
    batches: dict[Hashable, set[Batch | None]] = {}
    labels = [*node.signature.inputs, *node.signature.outputs]
    values = [*node.inputs[: len(node.signature.inputs)], *node.outputs]
    for axes, value in zip(labels, values, strict=True):
        for label, dim in zip(axes, value.shape or (), strict=False):
            batches.setdefault(label, set()).add(dim.batch if isinstance(dim, Multiple) else None)
    batches.pop(None, None)
    for combined in batches.values():
        if len(combined) > 1 and any(batch and batch.is_selection for batch in combined):
            raise SelectionError


def _first_element(value: Value) -> Dim:
    return None if value.contents is None else value.contents.flat[0]
