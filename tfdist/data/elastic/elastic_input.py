"""The input of an elastic job, in which a rank's shards change when workers fail or join.

Each rank decodes only its own samples, but keeps what it needs to decode any others. So an element
holds the decoded shards, the layout of ranks for which they were decoded, and the undecoded global
batch or its index. When the ranks change, the batches that are already decoded are decoded again,
and later batches follow the new layout.
"""

from __future__ import annotations

import abc
import dataclasses
import functools
from collections.abc import Sequence

import tensorflow as tf
from tensorflow.python.data.util import structure

from tfdist._compat.calls import current_call, forbids_reading_ahead, is_trained_on
from tfdist.cluster.world import World
from tfdist.comm.process_group import EVEN, group_of, ProcessGroup
from tfdist.comm.tensors import host_variable
from tfdist.compatibility import check_compatible, Feature
from tfdist.data.analysis.chain import without_read_ahead
from tfdist.data.analysis.dataset_info import Reread
from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.batches import pad_to_longest, take_shard
from tfdist.data.checks.diagnosis import NUMBER_BITS
from tfdist.data.checks.fingerprint import accumulate, Coverage, fingerprint_of, numbered, with_norm
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.fast_map import fast_scan
from tfdist.data.datasets.global_input import GlobalInput, in_order
from tfdist.data.datasets.iterator import RankIterator
from tfdist.data.datasets.rebuild import no_autograph
from tfdist.data.datasets.rewrites import rewrite_for_ranks
from tfdist.data.datasets.sharded_map import cached_on_dataset
from tfdist.data.datasets.skipping import Skippable, Skipper
from tfdist.data.elastic.elastic_map import unmapped_batches
from tfdist.data.elastic.local_shards import layout_of, PendingBatch
from tfdist.data.python.partial_reads import FINGERPRINT_KEY, PLACE_KEY, SHARDS_KEY
from tfdist.data.randomness.iteration_count import first_unshuffled
from tfdist.data.sharding_plan import ShardingPlan
from tfdist.data.tracker import inputs_of

_BATCHES_AT_ONCE = 2


def adapt(dataset: RankDataset, strategy: tf.distribute.Strategy, reread: Reread | None) -> object:
    """Adapts the distributed dataset of a Keras method to an elastic job.

    If each rank can decode or load only its own samples, the result yields `PendingBatch` objects,
    which are sharded for the ranks that exist when the step runs.
    """
    source = dataset._source
    group = group_of(strategy)
    check_compatible(
        {
            Feature.ELASTIC: True,
            Feature.PER_RANK_DATA: source.is_per_rank and not source.client_datasets,
        }
    )
    if reread is not None:
        return _ElasticDataset(
            _PartialReads(source, group, reread, checks=strategy.check_input != "off"), strategy
        )
    if not isinstance(source, GlobalInput) or source.is_undivided:
        return dataset
    if not source.is_whole:
        # The user has distributed the dataset, outside of a Keras method.
        source = dataclasses.replace(source, is_whole=True)
    # Plain whole batches will do, unless only labels may be compared: the step would compare whole
    # samples, which random augmentation may change.
    if not source.plan.is_sharded and source.coverage != "labels":
        return RankDataset(source, strategy)
    # Local steps cannot ask other ranks for their longest sample.
    sync = inputs_of(strategy).sync
    has_local_steps = sync is not None and sync.has_local_steps and is_trained_on(current_call())
    maps_all = has_local_steps and bool(source.padding_of_shards)
    return _ElasticDataset(_MappedInput(source, group, maps_all=maps_all), strategy)


def as_iterated(data: object, world: World) -> object:
    """Returns the dataset that an elastic job iterates in place of the user's dataset.

    Creating iterators over it advances the shuffles as the job's own passes do.
    """
    if not isinstance(data, tf.data.Dataset):
        return data
    policy = data.options().experimental_distribute.auto_shard_policy
    shards_maps = policy != tf.data.experimental.AutoShardPolicy.DATA
    rewritten = rewrite_for_ranks(data, world.rank)
    source = GlobalInput(rewritten, world, shards_maps=shards_maps, is_whole=True)
    return unmapped_batches(source.plan).dataset


class _ElasticInput(BatchSource):
    elements: Elements = "whole batches"

    def __init__(self, source: BatchSource, group: ProcessGroup) -> None:
        self._input = source
        self._group = group
        self.common_dataset = source.common_dataset

    @property
    def num_batches(self) -> tf.Tensor:
        return self._input.num_batches

    def skip(self, steps: int) -> BatchSource:
        raise NotImplementedError  # only Keras 2 resumes in this way

    def batch_like(self, *, may_read: bool) -> object:
        return self._input.batch_like(may_read=may_read)

    @abc.abstractmethod
    def shards(self, element: tf.Tensor) -> Sequence[object]:
        """Returns this rank's shards of an element, divided among the job's current ranks.

        It also notes the element's fingerprint, by which ranks check that they read the same data.
        """

    @abc.abstractmethod
    def first_shards(self) -> Sequence[object]:
        """Returns the shards of some batch, without changing the order of the data."""


class _ElasticDataset(RankDataset):
    _source: _ElasticInput

    def first_batch(self) -> PendingBatch:
        return PendingBatch(self._source.first_shards)

    def __iter__(self) -> RankIterator:
        iterator = super().__iter__()
        shards = self._source.shards
        iterator.convert = lambda element: PendingBatch(functools.partial(shards, element))
        return iterator


class _Pipeline:
    """The pipeline of a sharding plan, in which the variable `layout` decides the shards.

    Each batch is mapped for the value that `layout` has when the batch is read.
    """

    def __init__(
        self, num_local: int, check: str, coverage: Coverage, origin: int, plan: ShardingPlan
    ) -> None:
        self.batches = unmapped_batches(plan)
        self.layout = host_variable([0, num_local, 1], tf.int64)

        def tag(before: tf.Tensor, batch: object) -> tuple[tf.Tensor, object]:
            fingerprint = with_norm(fingerprint_of(batch, coverage), batch, coverage) % EVEN
            return accumulate(before, fingerprint, (batch, self.layout.read_value()), check)

        def shard(batch: tf.Tensor, layout: tf.Tensor) -> tf.data.Dataset:
            return self.batches.shard(
                batch, [layout[0] + local for local in range(num_local)], layout[1]
            )

        @no_autograph
        def read(fingerprint: tf.Tensor, tagged: tuple[tf.Tensor, tf.Tensor]) -> tf.data.Dataset:
            return tf.data.Dataset.zip(
                (tf.data.Dataset.from_tensors((fingerprint, *tagged)), shard(*tagged))
            )

        self._read = read
        initial = tf.constant(origin << NUMBER_BITS, tf.int64)
        self.tagged = fast_scan(self.batches.dataset, initial, tag)
        self._is_parallel = any(
            getattr(subplan.node.dataset, "_num_parallel_calls", None) is not None
            for subplan in plan.walk()
            if subplan.node.kind == "map" and subplan.scope == "local"
        )
        self.dataset = self.mapped(self.tagged)
        self.map_again = tf.function(
            lambda *tagged: shard(*tagged).get_single_element(),
            autograph=False,
            reduce_retracing=True,
        )

    def mapped(self, tagged: tf.data.Dataset) -> tf.data.Dataset:
        if not self._is_parallel:
            return tagged.flat_map(self._read)
        return tagged.interleave(
            self._read, _BATCHES_AT_ONCE, num_parallel_calls=_BATCHES_AT_ONCE, deterministic=True
        )


class _MappedInput(_ElasticInput):
    """Elastic input from a `tf.data` pipeline, whose maps run again if the ranks change."""

    _input: GlobalInput

    def __init__(self, source: GlobalInput, group: ProcessGroup, *, maps_all: bool = False) -> None:
        super().__init__(source, group)
        self._maps_all = maps_all
        num_local = 1 if maps_all else source.world.num_local
        self._pipeline = cached_on_dataset(_Pipeline)(
            num_local, source.check, source.coverage, source.origin, source.plan
        )
        self._dataset = source.finished(self._pipeline.dataset)

    def skippable(self) -> Skippable:
        skipper = Skipper()
        dataset = self._pipeline.mapped(skipper.apply(self._pipeline.tagged))
        return Skippable.of(self._input.finished(dataset), skipper)

    @property
    def dataset(self) -> tf.data.Dataset:
        self._pipeline.layout.assign(self._layout())
        return self._dataset

    @property
    def undecoded(self) -> tf.data.Dataset:
        return in_order(
            self._pipeline.batches.dataset.with_options(self._input.common_dataset.options())
        )

    def shards(self, element: tf.Tensor) -> Sequence[object]:
        """Returns this rank's shards of an element, mapped again if the ranks have changed.

        If shards are padded to one length, this is a collective: every rank must call it.
        """
        (fingerprint, batch, layout), shards = element
        if layout.numpy().tolist() != self._layout():
            shards = self._map_again(batch)
        self._group.record_fingerprint(fingerprint)

        padding = self._input.padding_of_shards
        if padding and not self._maps_all:
            return pad_to_longest(shards, padding, self._group.all_reduce_max)
        return self._local_shards(shards)

    def first_shards(self) -> Sequence[object]:
        return self._local_shards(self._map_again(first_unshuffled(self._pipeline.batches.dataset)))

    def _layout(self) -> list[int]:
        return [0, 1, 1] if self._maps_all else layout_of(self._group.global_world)

    def _local_shards(self, shards: Sequence[object]) -> Sequence[object]:
        world = self._group.global_world
        if not self._maps_all:
            return shards
        return [take_shard(shards[0], replica, world.num_replicas) for replica in world.parts]

    def _map_again(self, batch: object) -> Sequence[object]:
        with tf.device("CPU:0"):
            self._pipeline.layout.assign(self._layout())
            return self._pipeline.map_again(batch, self._pipeline.layout.read_value())


class _PartialReads(_ElasticInput):
    """Elastic input from a `ShardReader`, which reads a batch again if the ranks change."""

    def __init__(
        self, source: BatchSource, group: ProcessGroup, reread: Reread, *, checks: bool
    ) -> None:
        super().__init__(source, group)
        self._reread = reread
        self._checks = checks
        if forbids_reading_ahead(current_call()):
            self._dataset = without_read_ahead(source.common_dataset)
        else:
            self._dataset = source.common_dataset

    @property
    def dataset(self) -> tf.data.Dataset:
        return self._dataset

    def shards(self, element: tf.Tensor) -> Sequence[object]:
        index, *layout = element[PLACE_KEY].numpy().tolist()
        if layout != layout_of(self._group.global_world):
            element = self._read(index)
        if self._checks:
            self._group.record_fingerprint(numbered(element[FINGERPRINT_KEY][0], index + 1))
        return element[SHARDS_KEY]

    def first_shards(self) -> Sequence[object]:
        return self._read(0)[SHARDS_KEY]

    def _read(self, index: int) -> dict[str, tf.Tensor]:
        with tf.device("CPU:0"):
            return structure.normalize_element(
                self._reread(index, self._group.global_world), self.dataset.element_spec
            )
