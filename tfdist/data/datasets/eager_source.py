"""Shared code for batch sources whose shards come from a Python iterator, not from tf.data."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterator

import numpy as np
import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.analysis.dataset_info import IteratorInfo
from tfdist.data.batch_source import Elements
from tfdist.data.batches import local_batch_size, Padding, with_unknown_batch_size
from tfdist.data.datasets.iterator import Position, RankIterator


class CurrentIterator:
    """Wraps the newest Python iterator in a dataset, for steps that read input inside their graph.

    One dataset serves all iterators, since Keras reads only the iterator that it created last.
    """

    def __init__(self, spec: object) -> None:
        self._current: list[Iterator[object]] = [iter(())]
        current = self._current  # TensorFlow keeps the generator, which must not keep the data
        dataset = tf.data.Dataset.from_generator(lambda: current[0], output_signature=spec)
        options = tf.data.Options()
        # A read is a collective, so nothing may prefetch it.
        options.autotune.enabled = False
        options.experimental_optimization.apply_default_optimizations = False
        options.experimental_optimization.inject_prefetch = False
        # A read waits for the input pipeline, which may need the only inter-op thread, so reads get
        # a thread of their own.
        options.threading.private_threadpool_size = 1
        self.dataset = dataset.with_options(options)

    def replace(self, elements: Iterator[object], pipeline: tf.data.Iterator) -> tf.data.Iterator:
        """Makes `elements` the current iterator, and returns a tf.data iterator over it.

        `pipeline` is the iterator over the user's data, from which `elements` reads.
        """
        self._current[0] = weakref.proxy(elements)
        in_graph = iter(self.dataset)
        IteratorInfo(in_graph).counts_before = IteratorInfo.counts_before.get(pipeline, {})
        return in_graph


class EagerIterator(RankIterator):
    """A `RankIterator` that, in eager mode, reads its Python iterator directly.

    That avoids the copies that `Dataset.from_generator` makes. `sources[0]` is the Python iterator.
    The other `sources` are only kept alive, and destroyed together with it.
    """

    def __init__(
        self,
        in_graph: tf.data.Iterator,
        sources: tuple[object, ...],
        strategy: tf.distribute.Strategy,
        elements: Elements,
        padding: Padding = (),
    ) -> None:
        super().__init__(in_graph, strategy, elements, padding)
        self._reader.sources = sources
        self._source = weakref.proxy(sources[0])

    def read_ahead(self) -> None:
        """Does nothing: only the source knows what can be read ahead."""

    def _next_element(self) -> object:
        if not tf.executing_eagerly():
            return super()._next_element()
        try:
            element = next(self._source)
        except StopIteration:
            raise tf.errors.OutOfRangeError(None, None, "End of sequence") from None
        if self._elements == "whole batches":
            return element
        with tf.device("CPU:0"):
            return tf.constant(np.array(element[0])), element[1]

    def position(self) -> Position:
        raise tf.errors.UnimplementedError(None, None, "This input cannot be rewound.")


def shard_specs(spec: object, world: World) -> tuple[object, ...]:
    """Returns the specs of the local replicas' shards, whose size is static if the batch's is."""

    def of_shard(replica: int, part: tf.TypeSpec) -> tf.TypeSpec:
        if not isinstance(part, tf.TensorSpec) or not part.shape.rank or part.shape[0] is None:
            return of_any_size(part)
        size = local_batch_size(part.shape[0], [replica], world.num_replicas)
        return tf.TensorSpec([size, *part.shape[1:]], part.dtype)

    return tuple(
        tf.nest.map_structure(functools.partial(of_shard, replica), spec) for replica in world.parts
    )


def fingerprinted(specs: tuple[object, ...]) -> tuple[tf.TensorSpec, object]:
    """Returns the spec of "fingerprinted shards"."""
    return tf.TensorSpec([], tf.int64), specs if len(specs) > 1 else specs[0]


def of_any_size(spec: tf.TypeSpec) -> tf.TypeSpec:
    """Returns the spec of a dense, ragged or sparse batch with its batch size unknown."""
    if isinstance(spec, tf.RaggedTensorSpec):
        shape = [None, *spec.shape[1:]]
        return tf.RaggedTensorSpec(shape, spec.dtype, spec.ragged_rank, spec.row_splits_dtype)
    if isinstance(spec, tf.SparseTensorSpec) and spec.shape.rank:
        return tf.SparseTensorSpec([None, *spec.shape[1:]], spec.dtype)
    return with_unknown_batch_size(spec)
