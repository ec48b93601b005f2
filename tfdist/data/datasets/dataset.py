"""Datasets that feed the replicas of one process."""

from __future__ import annotations

import functools
import logging
import types
from collections.abc import Callable
from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import input_lib

from tfdist._compat.calls import current_call, forbids_reading_ahead, is_trained_on
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.compatibility import check_compatible, Feature
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.datasets.iteration_count import catch_up, first_unshuffled, without_tuner
from tfdist.data.datasets.iterator import distributed_spec, RankIterator, RankIteratorSpec
from tfdist.data.datasets.per_rank import (
    is_per_rank,
    is_presharded,
    own_files,
    own_rows,
    PerRankInput,
    PreshardedInput,
    warn_of_same_data,
)
from tfdist.data.datasets.rewrites import mended
from tfdist.data.sharding_plan import reason_in_words
from tfdist.data.tracker import InputTracker

_log = logging.getLogger(__name__)
_POLICY = tf.data.experimental.AutoShardPolicy


def distribute_dataset(dataset: tf.data.Dataset, strategy: Any, inputs: InputTracker) -> RankDataset:
    """Gives each replica its part of a dataset, by the policy that the dataset's options ask for.

    ```
    AUTO   all ranks read the same rows, and each maps its own        as one process
    DATA   the same, but each rank maps all rows                      as one process
    FILE   each rank reads files of its own                           other rows in each batch
    OFF    each rank has a dataset of its own
    ```
    """
    group, call = group_of(strategy), current_call()
    if is_presharded(dataset):
        return RankDataset(PreshardedInput(dataset, strategy.check_input), strategy)
    world, policy = group.world, dataset.options().experimental_distribute.auto_shard_policy
    is_whole = inputs.reads_global_batches(call)
    if is_whole and is_per_rank(dataset):
        reader = Feature.ELASTIC if world.is_elastic else Feature.PIPELINE_OVER_RANKS
        check_compatible({reader: True, Feature.PER_RANK_DATA: policy.name})
    if world.size > 1 and is_per_rank(dataset):
        warn_of_same_data(dataset, group, shares_files=policy == _POLICY.FILE)
        own = own_files(dataset, world) if policy == _POLICY.FILE else dataset
        return RankDataset(PerRankInput(own_rows(own, world.num_local), group), strategy)
    dataset = mended(dataset, world.rank) if world.has_peers else dataset
    reads_ahead, shares = world.size == 1 or not forbids_reading_ahead(call), policy != _POLICY.DATA
    plan = GlobalInput(dataset, world, reads_ahead=reads_ahead, shares=shares, check=strategy.check_input, is_whole=is_whole)
    # And not what Keras made of arrays, nor what each `evaluate` would tell again.
    is_of_user = call is None or (call.method == "fit" and call.arguments.get("x") is dataset)
    tells = world.size > 1 and world.rank == 0
    if tells and not is_whole and plan.sharing.reasons and plan.sharing.is_mapped_by_all and is_of_user:
        line = "Each rank maps all rows of the data, since %s. strategy.explain_input(dataset) says more."
        notice(_log, line, reason_in_words(plan.sharing.reasons[0]))
    if tells and is_trained_on(call) and plan.may_differ:
        notice(_log, 'Ranks must read the same rows, and cannot compare those of this Python data: try check_input="every" once.')
    return RankDataset(plan, strategy)


class RankDataset(input_lib.DistributedDataset):
    """A dataset whose elements hold the parts of all replicas of this process.

    It is read on the host, by a plain iterator. TensorFlow's iterator over several devices runs threads of its own, which on busy
    CPUs outlive it when Keras drops it before its end, as `evaluate` does: seen as hangs and segmentation faults (2.21). The parent
    class is there for its name, by which Keras 3 knows what `fit` may be given.

    Its plan says what this process reads: an `GlobalInput`, an `PerRankInput`, `PreshardedInput`, or what a client of `FederatedAveraging` has.

    Attributes:
        is_per_rank: Whether the data is this rank's own, of which others may have more or less.
        iterators_made: How often it was begun to be read; each time a dataset is shuffled anew.
    """

    def __init__(self, plan: Any, strategy: Any) -> None:
        self._plan, self._planned, self._strategy = plan, plan.dataset, strategy
        self._dataset = without_tuner(self._planned)  # once: tf.data optimizes each new dataset when it is first read
        self.is_per_rank = getattr(plan, "is_per_rank", False)
        self.iterators_made = 0

    def skip(self, count: int) -> RankDataset:
        return RankDataset(self._plan.skip(count), self._strategy)

    def batch_like(self, *, may_read: bool) -> Any:
        return self._plan.batch_like(may_read=may_read)

    def first_batch(self) -> Any:
        """What a step may be tried with; the order of the data stays as it is."""
        return first_unshuffled(self._dataset)

    def __iter__(self) -> RankIterator:
        self.iterators_made += 1
        if self._plan.elements == "marked parts" and self._plan.whole is not None:
            self._strategy.extended.runner.inputs.dataset = self._plan.whole
        with tf.device("CPU:0"):
            planned = self._plan.dataset  # clients have others in each round
            dataset = self._dataset if planned is self._planned else without_tuner(planned)
            if tf.executing_eagerly():
                catch_up(dataset)
            return RankIterator(iter(dataset), self._strategy, self._plan.elements, getattr(self._plan, "padding", ()))

    @property
    def element_spec(self) -> Any:
        return distributed_spec(self._dataset.element_spec, self._strategy, self._plan.elements)

    @property
    def cardinality(self) -> Any:
        return self._plan.num_batches

    def reduce(self, initial_state: Any, reduce_fn: Callable[[Any, Any], Any]) -> Any:
        if tf.executing_eagerly():  # there, what `get_next_as_optional` returns is none of TensorFlow's own
            return functools.reduce(reduce_fn, self, initial_state)
        return super().reduce(initial_state, reduce_fn)

    @property
    def _type_spec(self) -> RankDatasetSpec:
        strategy, elements = self._strategy, self._plan.elements
        return RankDatasetSpec.of(tf.type_spec_from_value(self._dataset), strategy, elements, getattr(self._plan, "padding", ()))


class RankDatasetSpec(RankIteratorSpec):
    """Lets a `tf.function` take a `RankDataset`, to loop over it."""

    @property
    def value_type(self) -> type[RankDataset]:
        return RankDataset

    def _to_components(self, value: RankDataset) -> Any:
        return value._dataset

    def _from_components(self, components: Any) -> RankDataset:
        # This is what a `tf.function` knows of an `GlobalInput`.
        plan = types.SimpleNamespace(dataset=components, elements=self._elements, padding=self._padding, whole=None)
        return RankDataset(plan, self._strategies[self._strategy_id])
