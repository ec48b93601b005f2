"""Rebuilds a pipeline by its sharding plan, so that a rank maps only its own samples."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import tensorflow as tf
from tensorflow.python.data.util import nest, structure

from tfdist.cluster.world import World
from tfdist.comm.process_group import EVEN
from tfdist.data.batches import (
    count_samples,
    divides_evenly,
    local_batch_size,
    shard_bounds,
    slice_batch,
    take_shards,
)
from tfdist.data.datasets.chain import call_mapped, retraced_for_shards
from tfdist.data.datasets.fast_map import fast_map, fast_scan
from tfdist.data.datasets.rebuild import Batching, no_autograph, reapply, remap
from tfdist.data.diagnosis import NUMBER_BITS
from tfdist.data.fingerprint import (
    accumulate,
    Coverage,
    fingerprint_of,
    fingerprint_of_sample,
    with_evenness,
    with_norm,
    zipped,
)
from tfdist.data.sharding_plan import BATCHES, Node, ShardingPlan

_Built = TypeVar("_Built")
# The fingerprint of a global batch, and the shard of each local replica.
_Element = tuple[tf.Tensor, tuple[object, ...]]


def cached_on_dataset(build: Callable[..., _Built]) -> Callable[..., _Built]:
    """Builds the replacement of a transformation once, so that the next `fit` finds its caches."""

    def cached(*arguments: Any) -> _Built:
        *others, plan = arguments
        cache = plan.node.dataset.__dict__.setdefault("tfdist_built", {})
        key = (build.__name__, *others, *(subplan.scope for subplan in plan.walk()))
        if key not in cache:
            cache[key] = build(*arguments)
        return cache[key]

    return cached


@dataclasses.dataclass(frozen=True)
class ShardedMap:
    """Builds the dataset of one rank from a `ShardingPlan`."""

    world: World
    check: str  # `check_input` of the strategy
    coverage: Coverage

    @cached_on_dataset
    def build(self, origin: int, plan: ShardingPlan) -> tf.data.Dataset:
        """Builds "fingerprinted shards" whose running fingerprint starts from `origin`."""
        if plan.scope == "global":
            dataset = fast_map(plan.node.dataset, self._take, "take whole", self)
        else:
            dataset = self._elements(plan)

        initial = tf.constant(origin << NUMBER_BITS, tf.int64)
        return fast_scan(
            dataset,
            initial,
            lambda before, pair: accumulate(before, pair[0], pair[1], self.check),
            "build",
            self,
        )

    @cached_on_dataset
    def _elements(self, plan: ShardingPlan) -> tf.data.Dataset:
        """Returns a dataset of `_Element`."""
        node = plan.node
        if plan.scope == "global":
            return fast_map(
                node.dataset, lambda batch: self._take(batch, may_be_scalar=True), "take", self
            )
        if node.kind in BATCHES:
            return self._map_local_samples(Batching(node), unmapped(plan.inputs[0]))
        inputs = [self._elements(subplan) for subplan in plan.inputs]
        if node.kind == "zip":
            return fast_map(
                tf.data.Dataset.zip(tuple(inputs)), lambda elements: _zip(node.dataset, elements)
            )
        if node.kind == "map":
            mapped = retraced_for_shards(node.dataset)

            @no_autograph
            def call(fingerprint: tf.Tensor, shards: tuple[object, ...]) -> _Element:
                return fingerprint, tuple(call_mapped(mapped, shard) for shard in shards)

            return remap([node], call, inputs[0])
        return reapply(node, inputs[0])

    def _take(self, batch: tf.Tensor, *, may_be_scalar: bool = False) -> _Element:
        """Shards a global batch; with `may_be_scalar`, a scalar goes to every replica."""
        is_scalar = may_be_scalar and isinstance(batch, tf.Tensor) and batch.shape.rank == 0
        if is_scalar:
            shards = (batch,) * len(self.world.parts)
        else:
            shards = take_shards(batch, self.world.parts, self.world.num_replicas)
        return self._fingerprint(batch), shards

    def _fingerprint(self, batch: object) -> tf.Tensor:
        if self.check == "off":
            return tf.constant(0, tf.int64)
        fingerprint = with_norm(fingerprint_of(batch, self.coverage), batch, self.coverage)
        if self.coverage == "labels" and not tf.config.get_visible_devices("GPU"):
            # Without labels, the ranks' batches may differ in size unnoticed, which CPUs allow.
            return fingerprint % EVEN
        return with_evenness(fingerprint, divides_evenly(batch, self.world.num_replicas))

    def _map_local_samples(self, batching: Batching, samples: Unmapped) -> tf.data.Dataset:
        """Selects this rank's samples of each global batch, maps them, and batches them again.

        Each sample carries a tag: the size of its global batch, since the last may be short, and
        that batch's fingerprint.
        """
        world = self.world
        static_size = batching.size if batching.drops_remainder else None

        def select(batch: object) -> tuple[object, tf.Tensor]:
            count = count_samples(batch)
            ranges = [
                tf.range(*shard_bounds(count, replica, world.num_replicas))
                for replica in world.parts
            ]
            chosen = tf.concat(ranges, 0)
            # If the batch has no sample for this rank, one is mapped and dropped later: else there
            # would be no element.
            filler = tf.zeros([tf.cast(tf.size(chosen) == 0, tf.int32)], tf.int64)
            chosen = tf.concat([chosen, filler], 0)
            tags = tf.tile(tf.stack([count, self._fingerprint(batch)])[None], [tf.size(chosen), 1])
            return tf.nest.map_structure(lambda tensor: tf.gather(tensor, chosen), batch), tags

        def local_size(count: int | tf.Tensor) -> int | tf.Tensor:
            size = local_batch_size(count, world.parts, world.num_replicas)
            if isinstance(size, int):
                return max(size, 1)
            return size + tf.cast(size == 0, size.dtype)

        def split(element: tuple[object, tf.Tensor]) -> _Element:
            batch, tags = element
            count = tags[0, 0] if static_size is None else static_size
            shards = []
            start = 0
            for replica in world.parts:
                first, end = shard_bounds(count, replica, world.num_replicas)
                shards.append(slice_batch(batch, start, start + end - first))
                start = start + end - first
            return tags[0, 1], tuple(shards)

        local = fast_map(batching.global_batches(samples.dataset), select, "select", self).unbatch()
        mapped = remap(
            samples.maps, no_autograph(lambda sample, tag: (samples.apply(sample), tag)), local
        )
        return fast_map(
            batching.local_batches(mapped, local_size), split, "split", static_size, world
        )


def _zip(dataset: tf.data.Dataset, elements: tuple[_Element, ...]) -> _Element:
    fingerprints, shards = zip(*elements, strict=True)
    fingerprint = with_evenness(zipped(list(fingerprints)), tf.reduce_min(fingerprints) >= EVEN)
    return fingerprint, tuple(
        nest.pack_sequence_as(dataset._datasets, components)
        for components in zip(*shards, strict=True)
    )


class Unmapped(NamedTuple):
    """Samples whose maps are deferred."""

    dataset: tf.data.Dataset
    apply: Callable[..., object]  # applies the maps to a sample
    maps: list[Node]


@cached_on_dataset
def unmapped(plan: ShardingPlan) -> Unmapped:
    """Defers the local maps of a plan of samples."""
    node = plan.node
    if plan.scope == "global":
        return Unmapped(node.dataset, lambda sample: sample, [])
    inputs = [unmapped(subplan) for subplan in plan.inputs]
    maps = [map_node for upstream in inputs for map_node in upstream.maps]
    if node.kind == "zip":

        def apply(sample: tuple[object, ...]) -> object:
            mapped = [source.apply(part) for source, part in zip(inputs, sample, strict=True)]
            return nest.pack_sequence_as(node.dataset._datasets, mapped)

        return Unmapped(
            tf.data.Dataset.zip(tuple(upstream.dataset for upstream in inputs)), apply, maps
        )
    (upstream,) = inputs
    if node.kind == "map":
        return Unmapped(
            upstream.dataset,
            lambda sample: call_mapped(node.dataset, upstream.apply(sample)),
            [*maps, node],
        )
    if node.kind == "cache":
        # The plan keeps a cache local only if all passes are equal, so this one cannot differ from
        # the user's.
        return Unmapped(upstream.dataset.cache(), _memoized(upstream.apply, node.dataset), maps)
    return Unmapped(reapply(node, upstream.dataset), upstream.apply, maps)


def _memoized(
    function: Callable[[object], object], cache: tf.data.Dataset
) -> Callable[[object], object]:
    """Replaces the user's `cache` by a table of the function's results, with the same lifetime.

    A sample may belong to another rank in the next epoch, so a rank's table grows until it has seen
    all samples.
    """
    spec = cache.element_spec
    dtypes = [part.dtype for part in structure.get_flat_tensor_specs(spec)]
    if not hasattr(cache, "tfdist_table"):
        with tf.init_scope(), tf.device("CPU:0"):
            cache.tfdist_table = tf.lookup.experimental.MutableHashTable(
                tf.int64, tf.string, [""] * len(dtypes)
            )
    table = cache.tfdist_table

    def call_once(sample: object) -> object:
        key = fingerprint_of_sample(sample)
        cached = table.lookup(key)

        def call() -> tf.Tensor:
            results = structure.to_tensor_list(spec, function(sample))
            serialized = tf.stack([tf.io.serialize_tensor(tensor) for tensor in results])
            with tf.control_dependencies([table.insert(key, serialized)]):
                return tf.identity(serialized)

        serialized = tf.cond(cached[0] == "", call, lambda: cached)
        tensors = [
            tf.io.parse_tensor(serialized[index], dtype) for index, dtype in enumerate(dtypes)
        ]
        return structure.from_compatible_tensor_list(spec, tensors)

    return call_once
