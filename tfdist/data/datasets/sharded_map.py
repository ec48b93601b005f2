"""Rebuilds a pipeline by its sharding plan, so that a rank maps only its own samples.

In `files.map(decode).batch(n)`, every rank would decode the whole global batch, and then drop most
of it. The rebuilt pipeline batches the file names, takes this rank's shards, and decodes only
those.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Callable, Hashable, Iterable
from typing import Any, NamedTuple, TypeVar

import tensorflow as tf
from tensorflow.python.data.util import nest

from tfdist.cluster.world import World
from tfdist.comm.process_group import EVEN
from tfdist.data.analysis.chain import call_mapped, is_parallel, is_random_map, retraced_for_shards
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.batches import (
    count_samples,
    divides_evenly,
    local_batch_size,
    shard_bounds,
    slice_batch,
    take_shards,
)
from tfdist.data.checks.diagnosis import NUMBER_BITS
from tfdist.data.checks.fingerprint import (
    accumulate,
    Coverage,
    fingerprint_of,
    with_evenness,
    with_norm,
    zipped,
)
from tfdist.data.datasets.array_rows import compared_rows, gather_rows, indices_and_arrays
from tfdist.data.datasets.fast_map import fast_map, fast_scan
from tfdist.data.datasets.reapply import reapply
from tfdist.data.datasets.rebuild import Batching, no_autograph, remap
from tfdist.data.datasets.skipping import repeat_despite_empty_passes, Skipper
from tfdist.data.sharding_plan import BATCHES, Node, ShardingPlan
from tfdist.data.tfrecords.positions import global_batches

_Built = TypeVar("_Built")
# The fingerprint of a global batch, and the shard of each local replica.
_Element = tuple[tf.Tensor, tuple[object, ...]]


def cached_on_dataset(build: Callable[..., _Built]) -> Callable[..., _Built]:
    """Memoizes a function whose last argument is a plan, on the dataset of that plan.

    The next `fit` then gets the same rebuilt pipeline, whose caches are already filled.
    """

    def cached(*arguments: Any) -> _Built:
        *others, plan = arguments
        cache = DatasetInfo(plan.node.dataset).built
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
        """Builds a dataset of this rank's shards, each element with a running fingerprint.

        The fingerprint starts from `origin`, and covers all batches up to that element.
        """
        arrays = indices_and_arrays(plan.node.dataset) if self.coverage != "all" else None
        if arrays is not None:
            dataset = fast_map(arrays, self._gather, "gather", self)
        elif plan.scope == "global":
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

    def build_skipping(self, origin: int, plan: ShardingPlan, skipper: Skipper) -> tf.data.Dataset:
        """Like `build`, but omits the batches that `skipper` drops. `can_skip` must hold."""

        def count(before: tf.Tensor, pair: _Element) -> tuple[tf.Tensor, object]:
            initial = (origin << NUMBER_BITS) + skipper.total % 2**NUMBER_BITS
            return accumulate(tf.where(before < 0, initial, before), *pair, self.check)

        return fast_scan(self._skipping(plan, skipper), tf.constant(-1, tf.int64), count)

    def _skipping(self, plan: ShardingPlan, skipper: Skipper) -> tf.data.Dataset:
        node = plan.node
        if plan.scope == "global":
            return self._shards_of(skipper.apply(node.dataset))
        if node.kind in BATCHES:
            samples = unmapped(self.world.rank, plan.inputs[0])
            return self._map_local_samples(Batching(node), samples, skipper)
        upstream = self._skipping(plan.inputs[0], skipper)
        if node.kind == "repeat":
            return repeat_despite_empty_passes(upstream, int(node.dataset._count))
        return self._apply(node, [upstream])

    def _shards_of(self, batches: tf.data.Dataset) -> tf.data.Dataset:
        return fast_map(batches, lambda batch: self._take(batch, may_be_scalar=True), "take", self)

    @cached_on_dataset
    def _elements(self, plan: ShardingPlan) -> tf.data.Dataset:
        """Returns a dataset of `_Element`."""
        node = plan.node
        if plan.scope == "global":
            return self._shards_of(node.dataset)
        if node.kind in BATCHES:
            samples = unmapped(self.world.rank, plan.inputs[0])
            batching = Batching(node)
            shards = self._map_local_samples(batching, samples)
            if not samples.ends_with_cache:
                return shards
            if node.kind != "batch":
                return shards.cache()
            return samples.cached(
                shards, ("batches", self, batching.size, batching.drops_remainder)
            )
        return self._apply(node, [self._elements(subplan) for subplan in plan.inputs])

    def _apply(self, node: Node, inputs: list[tf.data.Dataset]) -> tf.data.Dataset:
        """Applies a transformation of batches to datasets of `_Element`."""
        if node.kind == "zip":
            return fast_map(
                tf.data.Dataset.zip(tuple(inputs)), lambda elements: _zip(node.dataset, elements)
            )
        if node.kind == "map":
            mapped = retraced_for_shards(node.dataset)

            @no_autograph
            def call(fingerprint: tf.Tensor, shards: tuple[object, ...]) -> _Element:
                pairs = zip(shards, self.world.parts, strict=True)
                return fingerprint, tuple(
                    call_mapped(mapped, shard, replica) for shard, replica in pairs
                )

            return remap([node], call, inputs[0])
        return reorder(node, inputs[0])

    def _take(self, batch: tf.Tensor, *, may_be_scalar: bool = False) -> _Element:
        """Shards a global batch; with `may_be_scalar`, a scalar goes to every replica."""
        is_scalar = may_be_scalar and isinstance(batch, tf.Tensor) and batch.shape.rank == 0
        if is_scalar:
            shards = (batch,) * len(self.world.parts)
        else:
            shards = take_shards(batch, self.world.parts, self.world.num_replicas)
        return self._fingerprint(batch, batch), shards

    def _gather(self, element: tuple[tf.Tensor, object]) -> _Element:
        """Gathers this rank's shards from whole arrays."""
        indices, arrays = element
        shards = take_shards(indices, self.world.parts, self.world.num_replicas)
        fingerprint = self._fingerprint(indices, compared_rows(arrays, indices))
        return fingerprint, tuple(gather_rows(arrays, shard) for shard in shards)

    def _fingerprint(self, batch: object, compared: object) -> tf.Tensor:
        if self.check == "off":
            return tf.constant(0, tf.int64)
        fingerprint = with_norm(fingerprint_of(compared, self.coverage), compared, self.coverage)
        if self.coverage == "labels" and not tf.config.get_visible_devices("GPU"):
            # The ranks' batches may differ in size unnoticed if they have no labels. CPUs allow
            # that, provided that `EVEN` is not set.
            return fingerprint % EVEN
        return with_evenness(fingerprint, divides_evenly(batch, self.world.num_replicas))

    def _map_local_samples(
        self, batching: Batching, samples: Unmapped, skipper: Skipper | None = None
    ) -> tf.data.Dataset:
        """Selects this rank's samples of each global batch, maps them, and batches them again.

        Each sample carries a tag through the maps: the size and the fingerprint of its global
        batch. The size is needed because the last batch may be short.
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
            # If the batch has no sample for this rank, map a filler sample and drop it later.
            # Otherwise the rank would get no element for this step.
            filler = tf.zeros([tf.cast(tf.size(chosen) == 0, tf.int32)], tf.int64)
            chosen = tf.concat([chosen, filler], 0)
            tags = tf.tile(
                tf.stack([count, self._fingerprint(batch, batch)])[None], [tf.size(chosen), 1]
            )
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

        batches = global_batches(batching, samples.dataset)
        if skipper is not None:
            batches = skipper.apply(batches)
        local = fast_map(batches, select, "select", self).unbatch()
        mapped = samples.map_tagged(
            local, ("samples", self, batching.size, batching.drops_remainder)
        )
        return fast_map(
            batching.local_batches(mapped, local_size), split, "split", static_size, world
        )


def reorder(node: Node, dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Selects or reorders elements as a user's transformation does."""
    # Prefetching and options are applied at the end, and this `unbatch` only undoes a `batch`.
    is_left_out = node.kind in ("assert_cardinality", "options", "prefetch", "unbatch")
    return dataset if is_left_out else reapply(node, dataset)


def _zip(dataset: tf.data.Dataset, elements: tuple[_Element, ...]) -> _Element:
    fingerprints, shards = zip(*elements, strict=True)
    fingerprint = with_evenness(zipped(list(fingerprints)), tf.reduce_min(fingerprints) >= EVEN)
    return fingerprint, tuple(
        nest.pack_sequence_as(dataset._datasets, components)
        for components in zip(*shards, strict=True)
    )


class Stage(NamedTuple):
    """A deferred transformation, as a function of one sample."""

    node: Node
    apply: Callable[..., object]

    @property
    def draws_in_order(self) -> bool:
        """Whether this is a sequential random map, which must not be fused with a parallel one.

        Parallel calls could give an image and its mask different random numbers.
        """
        return is_random_map(self.node.dataset) and not is_parallel(self.node.dataset)


class Unmapped(NamedTuple):
    """A dataset of samples whose maps are deferred until a rank has selected its samples.

    A `cache` between or after those maps is deferred with them.
    """

    dataset: tf.data.Dataset
    stages: tuple[Stage, ...] = ()
    cached_stages: int = 0  # how many stages precede the cache
    cache: Node | None = None  # the user's cache, as long as only maps follow it

    @property
    def ends_with_cache(self) -> bool:
        """Whether no map follows the cache, so that batches can be cached, which is faster."""
        return 0 < self.cached_stages == len(self.stages)

    @property
    def maps(self) -> list[Node]:
        return [stage.node for stage in self.stages]

    def apply(self, sample: object) -> object:
        for stage in self.stages:
            sample = stage.apply(sample)
        return sample

    def cached(self, local: tf.data.Dataset, key: Hashable) -> tf.data.Dataset:
        """Caches `local`, the data of this rank, in place of the user's cache.

        All pipelines that start from the user's cache share the new cache if they have the same
        `key`, which identifies how the rank's samples were selected. The plan allows a cache of one
        rank's samples only if all passes are equal, so the two caches cannot disagree.
        """
        if self.cache is None:
            return local.cache()
        return DatasetInfo(self.cache.dataset).built.setdefault(key, local.cache())

    def map_tagged(self, pairs: tf.data.Dataset, cache_key: Hashable) -> tf.data.Dataset:
        """Applies the deferred maps to pairs of a sample and its tag, fusing maps where possible.

        The tag, which describes the sample's global batch, passes through unchanged.
        """
        if not self.cached_stages or self.ends_with_cache:
            return self._mapped(self.stages, pairs)
        cached = self.cached(self._mapped(self.stages[: self.cached_stages], pairs), cache_key)
        return self._mapped(self.stages[self.cached_stages :], cached)

    def _mapped(self, stages: Iterable[Stage], pairs: tf.data.Dataset) -> tf.data.Dataset:
        # Reads of `records` are not fused with other maps: their high parallelism hides latency.
        kinds = itertools.groupby(stages, lambda one: (one.draws_in_order, one.node.reads_records))
        for _, group in kinds:
            pairs = self._fused(group, pairs)
        return pairs

    def _fused(self, stages: Iterable[Stage], pairs: tf.data.Dataset) -> tf.data.Dataset:
        fused = self._replace(stages=tuple(stages))
        return remap(
            fused.maps, no_autograph(lambda sample, tag: (fused.apply(sample), tag)), pairs
        )


@cached_on_dataset
def unmapped(stream: int | None, plan: ShardingPlan) -> Unmapped:
    """Returns the samples of a plan before its local maps, together with those deferred maps.

    A map is local if a rank runs it only on its own samples. The deferred maps will draw from the
    random stream with the number `stream`.
    """
    node = plan.node
    if plan.scope == "global":
        return Unmapped(node.dataset)
    inputs = [unmapped(stream, subplan) for subplan in plan.inputs]
    if node.kind == "zip":
        stages = [
            Stage(stage.node, functools.partial(_apply_to_part, stage.apply, index))
            for index, upstream in enumerate(inputs)
            for stage in upstream.stages
        ]
        pack = Stage(node, functools.partial(nest.pack_sequence_as, node.dataset._datasets))
        samples = tf.data.Dataset.zip(tuple(upstream.dataset for upstream in inputs))
        return Unmapped(samples, (*stages, pack))
    (upstream,) = inputs
    if node.kind == "map":
        stage = Stage(node, lambda sample: call_mapped(node.dataset, sample, stream))
        return upstream._replace(stages=(*upstream.stages, stage))
    if node.kind == "cache":
        return upstream._replace(cached_stages=len(upstream.stages), cache=node)
    return upstream._replace(dataset=reorder(node, upstream.dataset), cache=None)


def _apply_to_part(
    function: Callable[[object], object], index: int, sample: tuple[object, ...]
) -> tuple[object, ...]:
    return (*sample[:index], function(sample[index]), *sample[index + 1 :])
