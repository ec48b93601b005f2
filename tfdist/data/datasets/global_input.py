"""The batch source for a dataset of global batches."""

from __future__ import annotations

import dataclasses
import functools
import json
import zlib

import tensorflow as tf

from tfdist.arguments import InputCheck
from tfdist.cluster.world import World
from tfdist.data.analysis.chain import (
    calls_stateful_python,
    has_state,
    read_chain,
    sources,
    without_read_ahead,
)
from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.batches import Padding, take_shards
from tfdist.data.checks.facts import facts_of, lookups_of
from tfdist.data.checks.fingerprint import Coverage
from tfdist.data.datasets.fast_map import fast_map
from tfdist.data.datasets.rebuild import Batching
from tfdist.data.datasets.sharded_map import ShardedMap
from tfdist.data.datasets.skipping import can_skip, Skippable, Skipper
from tfdist.data.randomness.iteration_count import first_unshuffled
from tfdist.data.sharding_plan import (
    BATCHES,
    Node,
    plan_sharding,
    ShardingPlan,
    with_global_caches,
)

READ_AHEAD_STEPS = 2


@dataclasses.dataclass(eq=False)
class GlobalInput(BatchSource):
    """The default batch source: this rank's shards of each global batch.

    Every rank iterates over the whole dataset, so all ranks must read the same samples in the same
    order. In return, every rank knows each batch and where the data ends, without communicating.
    Where `plan_sharding` allows it, a rank decodes and augments only its own samples, which is the
    costly part.

    A shard is empty where a batch has fewer samples than there are replicas.

    ```
    2 ranks with 2 replicas each, a batch of 8 samples
    rank 0   0-1  2-3
    rank 1             4-5  6-7
    ```
    """

    common_dataset: tf.data.Dataset = dataclasses.field()  # required, unlike in the base class
    world: World
    # False for a generator: prefetched batches are lost with the iterator, and ranks would lose
    # different numbers of them.
    reads_ahead: bool = True
    shards_maps: bool = True  # whether each rank maps only its own samples
    check: InputCheck = "auto"
    # Whether to yield whole batches, which the step shards itself, as in an elastic job.
    is_whole: bool = False
    global_randomness: bool = False
    is_undivided: bool = False  # see `undivided`

    def __post_init__(self) -> None:
        if not self.reads_ahead:
            self.common_dataset = without_read_ahead(self.common_dataset)

    @property
    def elements(self) -> Elements:
        if self.is_whole:
            return "whole batches"
        return "fingerprinted shards" if self._is_compared else "shards"

    @property
    def _is_compared(self) -> bool:
        return self.world.size > 1 or self.is_undivided

    def undivided(self) -> GlobalInput:
        """Returns a source that yields each batch unsharded, and still has ranks compare it."""
        return dataclasses.replace(
            self, world=self.world.alone, shards_maps=False, is_undivided=True
        )

    def skip(self, steps: int) -> GlobalInput:
        return dataclasses.replace(self, common_dataset=self.common_dataset.skip(steps))

    @property
    def num_batches(self) -> tf.Tensor:
        return self.common_dataset.cardinality()

    @functools.cached_property
    def plan(self) -> ShardingPlan:
        """Which transformations run on all samples, and which only on this rank's samples."""
        dataset = self.common_dataset
        if not self.shards_maps:
            return ShardingPlan(Node("as written", dataset=dataset), "global")
        if self.is_whole:
            may_draw = not self.global_randomness and self.world.is_elastic
            return plan_sharding(with_global_caches(read_chain(dataset, may_draw=may_draw)))
        may_draw = not self.global_randomness and not self.world.is_elastic
        return plan_sharding(read_chain(dataset, may_draw=may_draw))

    @property
    def padding(self) -> Padding:
        return self.padding_of_shards if self.elements == "fingerprinted shards" else ()

    @functools.cached_property
    def padding_of_shards(self) -> Padding:
        local = [
            Batching(subplan.node)
            for subplan in self.plan.walk()
            if subplan.node.kind in BATCHES and subplan.scope == "local"
        ]
        return next((batching.padding for batching in local if batching.padding), ())

    @functools.cached_property
    def dataset(self) -> tf.data.Dataset:
        if self.is_whole:
            return in_order(self.common_dataset)
        if self.world.num_replicas == 1 and not self._is_compared:
            return self.common_dataset
        if not self._is_compared:
            replicas = self.world.parts
            num_replicas = self.world.num_replicas
            return fast_map(
                self.common_dataset,
                lambda batch: take_shards(batch, replicas, num_replicas),
                "shards",
                self.world,
            )
        sharded = ShardedMap(self.world, self.check, self.coverage).build(self.origin, self.plan)
        return self.finished(sharded)

    def finished(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Adds the user's options to a rebuilt pipeline, and prefetches if `reads_ahead`."""
        dataset = in_order(dataset.with_options(self.common_dataset.options()))
        return dataset.prefetch(READ_AHEAD_STEPS) if self.reads_ahead else dataset

    def skippable(self) -> Skippable | None:
        if self.is_whole or not self.shards_maps:
            return None
        # A single rank must draw the same random numbers as plain Keras, so its random maps also
        # run on the skipped batches.
        plan = self.plan if self._is_compared else plan_sharding(read_chain(self.common_dataset))
        if not can_skip(plan):
            return None
        skipper = Skipper()
        builder = ShardedMap(self.world, self.check, self.coverage)
        dataset = builder.build_skipping(self.origin, plan, skipper)
        if not self._is_compared:
            dataset = fast_map(dataset, lambda pair: pair[1])
        if dataset.element_spec != self.dataset.element_spec:
            return None
        return Skippable.of(self.finished(dataset), skipper)

    @property
    def coverage(self) -> Coverage:
        """The parts of a batch that ranks compare.

        Random TensorFlow operations that run in parallel may augment differently on each rank. That
        is harmless, so only labels are compared if all ranks run such operations. Stateful Python
        code may also change the samples themselves, so it keeps the normal comparison.
        """
        if self.check == "every":
            return "all"
        draws = any(has_state(node.dataset) for node in self.plan.global_nodes())
        return "labels" if draws and not calls_stateful_python(self.common_dataset) else "start"

    @property
    def origin(self) -> int:
        """The value from which the running fingerprint starts.

        It covers the tables in which the pipeline's functions look up integers. Where only labels
        are compared, it also covers the other `facts_of` the dataset, such as its file names.
        """
        if self.coverage != "labels":
            return lookups_of(self.common_dataset)
        # Hosts with different numbers of cores may still read the same data.
        facts = {
            name: fact for name, fact in facts_of(self.common_dataset).items() if name != "cores"
        }
        return zlib.crc32(json.dumps(facts).encode())

    def batch_like(self, *, may_read: bool) -> object:
        shards = self.dataset.element_spec
        if self.elements == "fingerprinted shards":
            shards = shards[1]
        spec = shards[0] if self.world.num_local > 1 and not self.is_whole else shards
        return specs_or_first_batch(spec, self.common_dataset, may_read=may_read)

    @functools.cached_property
    def repeats_work(self) -> bool:
        """Whether every rank reads files or runs functions for all samples."""
        return self.shards_maps and has_global_work(self.plan)


def has_global_work(plan: ShardingPlan) -> bool:
    """Returns whether a plan leaves files to be read, or functions to be run, for all samples."""
    repeated = [data for node in plan.global_nodes() for data in sources(node.dataset)]
    return any(data._functions() or hasattr(data, "_filenames") for data in repeated)


def specs_or_first_batch(spec: object, dataset: tf.data.Dataset, *, may_read: bool) -> object:
    """Implements `BatchSource.batch_like`, given the spec of a shard."""
    dense = [part.shape for part in tf.nest.flatten(spec) if isinstance(part, tf.TensorSpec)]
    if not may_read or all(
        shape.rank is not None and shape[1:].is_fully_defined() for shape in dense
    ):
        return tf.nest.map_structure(lambda part: part if hasattr(part, "shape") else None, spec)
    return first_unshuffled(without_read_ahead(dataset))


def in_order(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Overrides `deterministic=False` in a dataset's options."""
    options = tf.data.Options()
    if dataset.options().deterministic is False:
        options.deterministic = True
    return dataset.with_options(options)
