"""Splits a pipeline into unmapped global batches and a function that maps a rank's samples.

The unmapped batches do not depend on the ranks. So when the ranks of an elastic job change, the
function can map a batch again for the new shards.
"""

from __future__ import annotations

import functools
import secrets
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf
from tensorflow.python.data.util import nest

from tfdist.data.analysis.chain import call_mapped, retraced_for_shards
from tfdist.data.batches import count_samples, shard_bounds, slice_batch, take_shard
from tfdist.data.datasets.fast_map import fast_map
from tfdist.data.datasets.rebuild import Batching, no_autograph, on_element, remap
from tfdist.data.datasets.sharded_map import cached_on_dataset, reorder, Unmapped, unmapped
from tfdist.data.sharding_plan import BATCHES, ShardingPlan
from tfdist.data.tfrecords.positions import global_batches


class UnmappedBatches(NamedTuple):
    """Unmapped global batches, and a function that maps some replicas' shards of a batch.

    `shard(batch, replicas, num_replicas)` returns a dataset of one element: the mapped shards of
    `replicas`, which must be consecutive.
    """

    dataset: tf.data.Dataset
    shard: Callable[[tf.Tensor, Sequence[tf.Tensor], tf.Tensor], tf.data.Dataset]


@cached_on_dataset
def unmapped_batches(plan: ShardingPlan) -> UnmappedBatches:
    """Splits a plan into its unmapped global batches and a function that maps their shards."""
    node = plan.node
    if plan.scope == "global":
        return UnmappedBatches(node.dataset, _take)
    if node.kind in BATCHES:
        return _of_samples(Batching(node), unmapped(_stream(), plan.inputs[0]))
    inputs = [unmapped_batches(input_plan) for input_plan in plan.inputs]
    if node.kind == "zip":

        def regroup(shards_by_input: Sequence[Sequence[object]]) -> object:
            return tuple(
                nest.pack_sequence_as(node.dataset._datasets, components)
                for components in zip(*shards_by_input, strict=True)
            )

        def shard(
            batches: tf.Tensor, replicas: Sequence[tf.Tensor], num_replicas: tf.Tensor
        ) -> tf.data.Dataset:
            shards = tuple(
                source.shard(batch, replicas, num_replicas)
                for source, batch in zip(inputs, batches, strict=True)
            )
            return fast_map(tf.data.Dataset.zip(shards), regroup)

        return UnmappedBatches(
            tf.data.Dataset.zip(tuple(source.dataset for source in inputs)), shard
        )
    (upstream,) = inputs
    if node.kind != "map":
        return upstream._replace(dataset=reorder(node, upstream.dataset))
    mapped = retraced_for_shards(node.dataset)
    call = no_autograph(
        lambda *shards: tuple(
            call_mapped(mapped, one, stream) for stream, one in enumerate(shards, _stream())
        )
    )
    return upstream._replace(shard=lambda *arguments: upstream.shard(*arguments).map(call))


@functools.cache
def _stream() -> int:
    """Returns the number of this process's random stream.

    The rank cannot serve as that number, since an elastic job renumbers its ranks.
    """
    return secrets.randbits(32)


def _take(
    batch: tf.Tensor, replicas: Sequence[tf.Tensor], num_replicas: tf.Tensor
) -> tf.data.Dataset:
    is_scalar = isinstance(batch, tf.Tensor) and batch.shape.rank == 0
    return tf.data.Dataset.from_tensors(
        tuple(
            batch if is_scalar else take_shard(batch, replica, num_replicas) for replica in replicas
        )
    )


def _of_samples(batching: Batching, samples: Unmapped) -> UnmappedBatches:
    def shard(
        batch: tf.Tensor, replicas: Sequence[tf.Tensor], num_replicas: tf.Tensor
    ) -> tf.data.Dataset:
        bounds = [shard_bounds(count_samples(batch), replica, num_replicas) for replica in replicas]
        end = bounds[-1][1]
        # An empty range would give no element, so map one sample and drop it later.
        start = tf.minimum(bounds[0][0], end - 1)
        local_samples = tf.data.Dataset.from_tensor_slices(slice_batch(batch, start, end))
        apply_maps = on_element(
            lambda sample: (samples.apply(sample), tf.zeros([2], tf.int64)), local_samples
        )
        mapped = remap(samples.maps, apply_maps, local_samples)
        if any(tensor.dtype == tf.resource for tensor in mapped._map_func.function.captured_inputs):
            # A map that reads a variable or table gets a control edge, on which tf.data's fusion of
            # map and batch fails.
            mapped = mapped.take(end - start)
        local = batching.tagged_batches(mapped, end - start)
        return fast_map(
            local,
            lambda pair: tuple(
                slice_batch(pair[0], first - start, last - start) for first, last in bounds
            ),
        )

    return UnmappedBatches(global_batches(batching, samples.dataset), shard)
