"""Applies a user's transformations to one rank's share, with that rank's random numbers.

All keep their order despite `deterministic=False`, which resuming within an epoch relies on.
"""

import zlib
from collections.abc import Sequence

import numpy as np
import tensorflow as tf
from tensorflow.python.data.util import nest

from tfdist.cluster.world import World
from tfdist.data.batches import local_batch_size
from tfdist.data.datasets.cache_files import copy_cache, requested_file
from tfdist.data.datasets.chain import call_mapped, call_traced, operations, retraced_for_shards
from tfdist.data.datasets.dataset_info import DatasetInfo
from tfdist.data.datasets.fast_map import fast_map
from tfdist.data.datasets.rebuild import Batching, no_autograph, on_element, remap
from tfdist.data.sharding_plan import Node

_MAX_COPIED_BYTES = 32 * 2**20


def apply(node: Node, share: tf.data.Dataset, rank: int, *, on_shards: bool) -> tf.data.Dataset:
    """Applies a transformation of one input; `on_shards` means shards in place of batches."""
    original = node.dataset
    if node.kind == "map" and on_shards:
        original = retraced_for_shards(original)
    call = on_element(lambda element: call_mapped(original, element, rank), share)
    match node.kind:
        case "map":
            return remap([node], call, share)
        case "filter":
            return share.filter(call)
        case "ignore_errors":
            return share.ignore_errors(log_warning=True)  # the user's setting cannot be read
        case "shuffle":
            seed = _rank_seed(original, rank)
            return share.shuffle(original._buffer_size, seed, original._reshuffle_each_iteration)
        case "repeat":
            return share.repeat(original._count)
        case "prefetch":
            return share.prefetch(int(original._buffer_size))
        case "restructured":
            return type(original)(share, original.element_spec)
        case "unbatch":
            return type(original)(share)
        case "group_by_window":
            return _group_by_window(original, share, rank)
    return share  # options are applied at the end, and a share has another cardinality


def _group_by_window(
    original: tf.data.Dataset, share: tf.data.Dataset, rank: int
) -> tf.data.Dataset:
    return share.group_by_window(
        on_element(lambda element: call_traced(original._key_func, element, rank), share),
        no_autograph(lambda *window: call_traced(original._reduce_func, window, rank)),
        window_size_func=no_autograph(
            lambda key: call_traced(original._window_size_func, key, rank)
        ),
    )


def makes_buckets(node: Node) -> bool:
    """Returns whether it groups by length; other groups, as by query, must stay complete."""
    if node.kind != "group_by_window":
        return False
    name = getattr(node.dataset._reduce_func._func, "__qualname__", "")
    return name.startswith("DatasetV2.bucket_by_sequence_length")


def drops_remainder(buckets: tf.data.Dataset) -> bool:
    """Returns whether the function of a `group_by_window` may drop short batches."""
    batches = [op for op in operations(buckets) if "BatchDataset" in op.type]
    flags = [tf.get_static_value(op.inputs[-1]) for op in batches]
    return any(flag is None or flag for flag in flags)


def read(
    node: Node, files: tf.data.Dataset, rank: int, num_shards: int, index: int, *, may_fail: bool
) -> tf.data.Dataset:
    """Applies a `flat_map` or `interleave`, and keeps one shard of the records of each file."""
    original = node.dataset

    def records_of(file: object) -> tf.data.Dataset:
        records: tf.data.Dataset = call_mapped(original, file, rank)
        return shard(records, num_shards, index, may_fail=may_fail)

    function = on_element(records_of, files)
    if node.kind == "flat_map":
        return files.flat_map(function)
    lengths = original._cycle_length, original._block_length
    if node.kind == "interleave":
        return files.interleave(function, *lengths)
    calls = getattr(original, "_num_parallel_calls", original._cycle_length)
    return files.interleave(function, *lengths, calls, deterministic=True)


def shard(
    dataset: tf.data.Dataset, num_shards: int, index: int, *, may_fail: bool
) -> tf.data.Dataset:
    """Keeps every nth element. `Dataset.shard` is faster, but loses count if an element fails."""
    if num_shards == 1:
        return dataset
    if not may_fail:
        return dataset.shard(num_shards, index)
    numbered = tf.data.Dataset.zip((tf.data.Dataset.range(tf.int64.max), dataset))
    own = numbered.filter(no_autograph(lambda number, _: number % num_shards == index))
    return own.map(no_autograph(lambda _, element: element))


def cache(node: Node, share: tf.data.Dataset, suffix: str) -> tf.data.Dataset:
    """Caches a share apart from the user's cache, which must hold all elements."""
    file = requested_file(node.dataset)
    return copy_cache(node.dataset, share, file + suffix if file else "")


def batch(
    node: Node, samples: tf.data.Dataset, size: int, drop_remainder: bool = False
) -> tf.data.Dataset:
    """Batches as the user does, by another size."""
    original = node.dataset
    if node.kind == "padded_batch":
        shapes, values = original._padded_shapes, original._padding_values
        return samples.padded_batch(size, shapes, values, drop_remainder)
    if node.kind == "ragged_batch":
        return samples.ragged_batch(size, drop_remainder)
    return samples.batch(size, drop_remainder)


def batch_shards(node: Node, samples: tf.data.Dataset, world: World) -> tf.data.Dataset:
    """Batches by this rank's part of the global batch size."""

    def local_size(size: int | tf.Tensor) -> int | tf.Tensor:
        return local_batch_size(size, world.parts, world.num_replicas)

    if node.kind == "rampable":
        return DatasetInfo(node.dataset).ramp.batch(
            samples, lambda size: tf.maximum(local_size(size), 1)
        )
    return batch(node, samples, local_size(Batching(node).size))


def zip_like(node: Node, inputs: Sequence[tf.data.Dataset]) -> tf.data.Dataset:
    """Zips datasets in the structure of the user's `zip`."""
    return tf.data.Dataset.zip(nest.pack_sequence_as(node.dataset._datasets, inputs))


def random(node: Node, rank: int) -> tf.data.Dataset:
    """Replaces `Dataset.random` by the numbers of a rank."""
    return tf.data.Dataset.random(_rank_seed(node.dataset, rank), rerandomize_each_iteration=True)


def gather(node: Node, indices: np.ndarray) -> tf.data.Dataset:
    """Returns some elements of a `range` or of `from_tensor_slices`."""
    source = node.dataset
    if node.kind == "range":
        numbers = int(source._start) + int(source._step) * indices
        return tf.data.Dataset.from_tensor_slices(tf.cast(numbers, source.element_spec.dtype))

    def rows(chosen: tf.Tensor) -> object:
        tensors = [tf.gather(array, chosen) for array in source._tensors]
        return nest.pack_sequence_as(source.element_spec, tensors)

    if len(indices) * (node.element_bytes or 0) <= _MAX_COPIED_BYTES:
        return tf.data.Dataset.from_tensor_slices(rows(indices))
    return fast_map(tf.data.Dataset.from_tensor_slices(indices), rows)


def _rank_seed(dataset: tf.data.Dataset, rank: int) -> int:
    # Adding the rank last keeps the order of seeds, by which checkpoints list shuffles.
    return zlib.crc32(f"{int(dataset._seed)} {int(dataset._seed2)}".encode()) // 4 + rank
