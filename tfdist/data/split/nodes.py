"""Questions that the splitting code asks about a transformation of a `tf.data` pipeline."""

import math

import tensorflow as tf

from tfdist.data.analysis.chain import operations
from tfdist.data.sharding_plan import Node
from tfdist.data.table import Split, TRANSFORMATIONS

_MAX_INDICES = 10**8


def split_of(node: Node) -> Split:
    """Returns how a transformation is split, according to `table.TRANSFORMATIONS`."""
    return TRANSFORMATIONS[node.kind].split


def is_shuffled(node: Node) -> bool:
    """Returns whether a node's elements are in shuffled order.

    They are if a shuffle precedes the node, and nothing in between groups elements or picks them by
    position. So `shuffle(n).map(f).filter(g)` is shuffled, while `shuffle(n).batch(8)` and
    `shuffle(n).take(8)` are not.
    """
    if node.kind == "permutation" or (node.kind == "shuffle" and buffer_size(node) > 1):
        return True
    inputs = without_seeds(node) if node.kind == "zip" else node.inputs
    is_passed = split_of(node) in (Split.ONE_TO_ONE, Split.ANY_SHARE) or undoes_batch(node)
    return (is_passed or node.kind == "zip") and len(inputs) == 1 and is_shuffled(inputs[0])


def is_indexed(node: Node) -> bool:
    """Returns whether a dataset allows random access: computing an element from its index alone."""
    if node.kind in ("range", "tensor_slice"):
        return 0 <= int(node.dataset.cardinality()) <= _MAX_INDICES and all(
            isinstance(spec, tf.TensorSpec) for spec in tf.nest.flatten(node.dataset.element_spec)
        )
    is_passed = split_of(node) in (Split.ONE_TO_ONE, Split.BY_POSITION) or node.kind == "zip"
    return is_passed and all(map(is_indexed, node.inputs))


def without_seeds(node: Node) -> list[Node]:
    """Returns the inputs of a `zip`, except for sources of random seeds.

    `tfdist.data.augment` zips the samples with such a source. It does not matter which seed a
    sample gets, so the source need not be split like the other inputs.
    """
    return [other for other in node.inputs if not getattr(other.dataset, "_rerandomize", False)]


def buffer_size(shuffle: Node) -> float:
    """Returns how many elements a shuffle holds at a time."""
    size = int(shuffle.dataset._buffer_size)
    return size if size > 0 else math.inf  # tf.data.UNKNOWN_CARDINALITY buffers everything


def count_files(files: Node) -> int | None:
    """Returns the number of files in one pass over a reader's input; None if unknown or huge."""
    length = int(files.dataset.cardinality())
    if length == tf.data.INFINITE_CARDINALITY and len(files.inputs) == 1:
        return count_files(files.inputs[0])
    return length if 0 < length <= _MAX_INDICES else None


def is_endless(node: Node) -> bool:
    """Returns whether this is a `repeat` without a count."""
    return node.kind == "repeat" and int(node.dataset._count) < 0


def is_counted_repeat(node: Node) -> bool:
    """Returns whether this is a `repeat` with a count above 1."""
    return node.kind == "repeat" and int(node.dataset._count) > 1


def final_repeat(node: Node) -> Node | None:
    """Returns the `repeat(count)` that could move to the end of a pipeline; None if there is none.

    It must be the pipeline's only `repeat`. Transformations such as `map`, `shuffle` and `batch`
    may follow it, but not `take`, `zip` or `cache`.
    """
    if is_counted_repeat(node):
        return None if any(other.kind == "repeat" for other in node.inputs[0].walk()) else node
    keeps_passes = split_of(node) in (Split.ONE_TO_ONE, Split.ANY_SHARE, Split.BATCH)
    if keeps_passes and node.kind not in ("cache", "repeat"):
        return final_repeat(node.inputs[0])
    return None


def undoes_batch(node: Node) -> bool:
    """Returns whether this is an `unbatch` that only undoes the `batch` before it.

    `read_chain` leaves that `batch` out of the tree, so the `unbatch` changes nothing.
    """
    return node.kind == "unbatch" and not node.why_global()


def may_reorder(op: tf.Operation) -> bool:
    """Returns whether the order of a nested dataset may depend on timing or on the host."""
    attributes = op.node_def.attr
    is_unordered = "deterministic" in attributes and attributes["deterministic"].s == b"false"
    return is_unordered or "Interleave" in op.type


def makes_buckets(node: Node) -> bool:
    """Returns whether this is the `group_by_window` of `bucket_by_sequence_length`.

    Buckets may be filled from a rank's share. Other groups, such as all results of one query, must
    stay complete.
    """
    if node.kind != "group_by_window":
        return False
    name = getattr(node.dataset._reduce_func._func, "__qualname__", "")
    return name.startswith("DatasetV2.bucket_by_sequence_length")


def drops_remainder(buckets: tf.data.Dataset) -> bool:
    """Returns whether the function of a `group_by_window` may drop short batches."""
    batches = [op for op in operations(buckets) if "BatchDataset" in op.type]
    flags = [tf.get_static_value(op.inputs[-1]) for op in batches]
    return any(flag is None or flag for flag in flags)
