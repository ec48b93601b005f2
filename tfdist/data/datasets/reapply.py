"""Applies a transformation of the user's pipeline to other input datasets.

A `tf.data` pipeline is immutable, so changing one transformation means rebuilding all that follow
it. The rebuilt transformations ignore `deterministic=False`, since ranks and resumed runs rely on a
fixed order.
"""

import zlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf
from tensorflow.python.data.util import nest

from tfdist.data.analysis.chain import call_mapped, call_traced
from tfdist.data.datasets.rebuild import (
    Batching,
    no_autograph,
    on_element,
    remap,
    repeat_like,
    shuffle_like,
)
from tfdist.data.sharding_plan import Node


class Target(NamedTuple):
    """The datasets to which a transformation is reapplied.

    Attributes:
        stream: The rank whose random stream the transformation draws from. With None, it draws the
            same numbers as the user's transformation, on all ranks.
    """

    inputs: Sequence[tf.data.Dataset]
    stream: int | None = None

    @property
    def first(self) -> tf.data.Dataset:
        return self.inputs[0]


def reapply(node: Node, *inputs: tf.data.Dataset, stream: int | None = None) -> tf.data.Dataset:
    """Applies a user's transformation to other inputs; `can_reapply` must hold."""
    return _APPLY[node.kind](node, Target(inputs, stream))


def can_reapply(node: Node) -> bool:
    """Returns whether `reapply` knows a transformation."""
    return node.kind in _APPLY


def interleave_like(
    node: Node, files: tf.data.Dataset, read: Callable[[object], tf.data.Dataset]
) -> tf.data.Dataset:
    """Reapplies a `flat_map` or `interleave` with another function."""
    original = node.dataset
    function = on_element(read, files)
    if node.kind == "flat_map":
        return files.flat_map(function)
    lengths = original._cycle_length, original._block_length
    if node.kind == "interleave":
        return files.interleave(function, *lengths)
    calls = getattr(original, "_num_parallel_calls", original._cycle_length)
    return files.interleave(function, *lengths, calls, deterministic=True)


def rank_seed(dataset: tf.data.Dataset, rank: int) -> int:
    """Derives a different seed for each rank from the seed of a shuffle or random source."""
    # Checkpoints list shuffles sorted by seed. Adding the rank last keeps that order equal on all
    # ranks.
    return zlib.crc32(f"{int(dataset._seed)} {int(dataset._seed2)}".encode()) // 4 + rank


def _function_of(node: Node, target: Target) -> Callable[..., object]:
    return on_element(
        lambda element: call_mapped(node.dataset, element, target.stream), target.first
    )


def _map(node: Node, target: Target) -> tf.data.Dataset:
    return remap([node], _function_of(node, target), target.first)


def _filter(node: Node, target: Target) -> tf.data.Dataset:
    return target.first.filter(_function_of(node, target))


def _read(node: Node, target: Target) -> tf.data.Dataset:
    return interleave_like(
        node, target.first, lambda file: call_mapped(node.dataset, file, target.stream)
    )


def _shuffle(node: Node, target: Target) -> tf.data.Dataset:
    original = node.dataset
    if target.stream is None:
        return shuffle_like(original, target.first)
    seed = rank_seed(original, target.stream)
    return target.first.shuffle(original._buffer_size, seed, original._reshuffle_each_iteration)


def _batch(node: Node, target: Target) -> tf.data.Dataset:
    batching = Batching(node)
    return batching.like_original(target.first, batching.size, batching.drops_remainder)


def _unbatch(node: Node, target: Target) -> tf.data.Dataset:
    original = node.dataset
    if node.inputs[0].dataset is original._inputs()[0]:
        return type(original)(target.first)
    return _options(node, target)  # `read_chain` has left out the `batch` that it undoes


def _options(node: Node, target: Target) -> tf.data.Dataset:
    if target.stream is not None:  # a share gets the pipeline's options at its end
        return target.first
    return target.first.with_options(node.dataset.options())


def _assert_cardinality(node: Node, target: Target) -> tf.data.Dataset:
    if target.stream is not None:  # a share has another length
        return target.first
    return target.first.apply(tf.data.experimental.assert_cardinality(node.dataset.cardinality()))


def _group_by_window(node: Node, target: Target) -> tf.data.Dataset:
    original = node.dataset
    stream = target.stream
    return target.first.group_by_window(
        on_element(lambda element: call_traced(original._key_func, element, stream), target.first),
        no_autograph(lambda *window: call_traced(original._reduce_func, window, stream)),
        window_size_func=no_autograph(
            lambda key: call_traced(original._window_size_func, key, stream)
        ),
    )


def _sample(node: Node, target: Target) -> tf.data.Dataset:
    original = node.dataset
    selector, *inputs = target.inputs
    return type(original)(selector, inputs, original._stop_on_empty_dataset)


def _scan(node: Node, target: Target) -> tf.data.Dataset:
    original = node.dataset
    return target.first.scan(
        original._initial_state,
        no_autograph(lambda *pair: call_traced(original._scan_func, pair, target.stream)),
    )


def _window(node: Node, target: Target) -> tf.data.Dataset:
    original = node.dataset
    steps = original._shift, original._stride
    return target.first.window(original._size, *steps, original._drop_remainder)


def _zip(node: Node, target: Target) -> tf.data.Dataset:
    return tf.data.Dataset.zip(nest.pack_sequence_as(node.dataset._datasets, target.inputs))


def _concatenate(node: Node, target: Target) -> tf.data.Dataset:
    return target.first.concatenate(target.inputs[1])


def _restructure(node: Node, target: Target) -> tf.data.Dataset:
    return type(node.dataset)(target.first, node.dataset.element_spec)


def _permutation(node: Node, target: Target) -> tf.data.Dataset:
    return type(node.dataset)(target.first, node.dataset.length)


def _prefetch(node: Node, target: Target) -> tf.data.Dataset:
    # Older versions of TensorFlow do not take the size as a tensor.
    return target.first.prefetch(int(node.dataset._buffer_size))


def _ignore_errors(node: Node, target: Target) -> tf.data.Dataset:
    return target.first.ignore_errors(log_warning=True)  # the user's setting cannot be read


def _cache(node: Node, target: Target) -> tf.data.Dataset:
    return target.first.cache()  # callers that need a file create the cache


def _repeat(node: Node, target: Target) -> tf.data.Dataset:
    return repeat_like(node.dataset, target.first)


def _take(node: Node, target: Target) -> tf.data.Dataset:
    return target.first.take(node.dataset._count)


def _skip(node: Node, target: Target) -> tf.data.Dataset:
    return target.first.skip(node.dataset._count)


def _shard(node: Node, target: Target) -> tf.data.Dataset:
    return target.first.shard(node.dataset._num_shards, node.dataset._index)


_APPLY: dict[str, Callable[[Node, Target], tf.data.Dataset]] = {
    "assert_cardinality": _assert_cardinality,
    "batch": _batch,
    "cache": _cache,
    "concatenate": _concatenate,
    "directed_interleave": _sample,
    "filter": _filter,
    "flat_map": _read,
    "group_by_window": _group_by_window,
    "ignore_errors": _ignore_errors,
    "interleave": _read,
    "map": _map,
    "options": _options,
    "padded_batch": _batch,
    "parallel_interleave": _read,
    "permutation": _permutation,
    "prefetch": _prefetch,
    "ragged_batch": _batch,
    "repeat": _repeat,
    "restructured": _restructure,
    "scan": _scan,
    "shard": _shard,
    "shuffle": _shuffle,
    "skip": _skip,
    "take": _take,
    "unbatch": _unbatch,
    "window": _window,
    "zip": _zip,
}
