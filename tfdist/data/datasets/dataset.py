"""The distributed dataset of one rank."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import TypeVar

import tensorflow as tf
from tensorflow.python.distribute import input_lib

from tfdist._compat.calls import current_call, forbids_reading_ahead, is_trained_on
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.compatibility import check_compatible, Feature
from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.batches import Padding
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.datasets.iterator import distributed_spec, RankIterator, RankIteratorSpec
from tfdist.data.datasets.per_rank import is_per_rank, is_presharded, PerRankInput, PreshardedInput
from tfdist.data.datasets.rewrites import rewrite_for_ranks, stop_at_last_batch
from tfdist.data.randomness.iteration_count import first_unshuffled
from tfdist.data.randomness.unseeded import distributed_passes, number_in_order, repeating_draw
from tfdist.data.tracker import InputTracker
from tfdist.errors import UsageError

_log = logging.getLogger(__name__)
_POLICY = tf.data.experimental.AutoShardPolicy
_State = TypeVar("_State")


def distribute_dataset(
    dataset: tf.data.Dataset, strategy: tf.distribute.Strategy, inputs: InputTracker
) -> RankDataset:
    """Shards a dataset over the replicas, by the `AutoShardPolicy` in its options.

    ```
    AUTO   all ranks read the same samples, and each maps its own     as one process
    DATA   the same, but each rank maps all samples                   as one process
    FILE   each rank reads its own files                              batches have other samples
    OFF    each rank has its own dataset
    ```

    With per-rank data or a cache file, this is a collective: every rank must call it.
    """
    group = group_of(strategy)
    call = current_call()
    if is_presharded(dataset):
        return RankDataset(PreshardedInput(dataset, strategy.check_input), strategy)
    world = group.world
    policy = dataset.options().experimental_distribute.auto_shard_policy
    reads_global_batches = inputs.reads_global_batches(call)
    if reads_global_batches and is_per_rank(dataset):
        check_compatible(
            {Feature.ELASTIC: inputs.shards_may_change, Feature.PER_RANK_DATA: policy.name}
        )
    if world.size > 1 and is_per_rank(dataset):
        readers = inputs.first_stages if reads_global_batches else ()
        per_rank = PerRankInput.by_policy(
            dataset, group, shards_files=policy == _POLICY.FILE, readers=readers
        )
        return RankDataset(per_rank, strategy)

    def on_all_ranks(condition: bool) -> bool:
        def vote() -> bool:
            with tf.init_scope():
                count = group.barrier(lambda: "look for a cache file", int(condition))
                return int(count) == world.size

        return group.run_setup(vote, default=condition)

    if world.has_peers:
        dataset = rewrite_for_ranks(dataset, world.rank, on_all_ranks)
    if call is not None:
        dataset = stop_at_last_batch(dataset)
    reads_ahead = world.size == 1 or not forbids_reading_ahead(call)
    shards_maps = policy != _POLICY.DATA
    source = GlobalInput(
        dataset,
        world,
        reads_ahead,
        shards_maps,
        strategy.check_input,
        reads_global_batches,
        strategy.extended.runner.options.global_randomness,
    )
    if inputs.is_undivided(call):
        return RankDataset(source.undivided(), strategy)

    # The notice is not for datasets that Keras creates from arrays, nor for each `evaluate`.
    is_user_dataset = call is None or (call.method == "fit" and call.arguments.get("x") is dataset)
    reports = world.size > 1 and world.rank == 0
    uses_plan = inputs.shards_may_change or not reads_global_batches
    if (
        reports
        and uses_plan
        and source.plan.reasons
        and source.plan.has_global_map
        and is_user_dataset
        and not strategy.extended.runner.options.shard_input  # which has a notice of its own
    ):
        line = "Each rank maps all samples, since %s. See strategy.explain_input(dataset)."
        notice(_log, line, source.plan.reasons[0].with_remedy())
    if reports and is_trained_on(call) and source.may_differ:
        notice(
            _log,
            "Ranks must read the same samples, but cannot compare those of this Python data: try "
            'check_input="every".',
        )
    return RankDataset(source, strategy)


def _report_repeating_draw(dataset: tf.data.Dataset, strategy: tf.distribute.Strategy) -> None:
    operation = repeating_draw(dataset)
    if not operation or group_of(strategy).rank != 0:
        return
    line = (
        f"The input pipeline's {operation} draws the same numbers in each epoch, since ranks could "
        "not agree on others. For new ones, draw with tf.random.categorical or tf.random.uniform."
    )
    notices = strategy.extended.runner.inputs.notices
    if line not in notices:
        notices.add(line)
        notice(_log, "%s", line)


class RankDataset(input_lib.DistributedDataset):
    """A distributed dataset that reads the shards of this rank's replicas from a `BatchSource`.

    It is read on the host, by a plain iterator. TensorFlow's multi-device iterator runs its own
    threads, which on busy CPUs outlive it when Keras drops it before its end, as `evaluate` does:
    seen as hangs and segmentation faults (2.21). The parent class is there only because Keras 3
    checks the input of `fit` against its name.

    Attributes:
        is_per_rank: Whether the data is this rank's own, so that other ranks may have more or less.
        iterators_made: How many iterators were created; each reshuffles the dataset.
    """

    def __init__(self, source: BatchSource, strategy: tf.distribute.Strategy) -> None:
        self._source = source
        self._dataset = source.dataset
        self._strategy = strategy
        number_in_order(self._dataset)
        _report_repeating_draw(self._dataset, strategy)
        self.is_per_rank = source.is_per_rank
        self.iterators_made = 0
        # `fast_forward` may run twice, since a worker may resume and then join.
        self.epochs_replayed = 0
        self.has_replayed_pass = False

    @property
    def has_own_length(self) -> bool:
        """Whether the number of steps may differ from the length of the user's dataset."""
        return self.is_per_rank

    def skip(self, count: int) -> RankDataset:
        return type(self)(self._source.skip(count), self._strategy)

    def batch_like(self, *, may_read: bool) -> object:
        return self._source.batch_like(may_read=may_read)

    def first_batch(self) -> object:
        """Returns a batch to try a step with; reading it does not change the order of the data."""
        return first_unshuffled(self._dataset)

    def __iter__(self) -> RankIterator:
        self.iterators_made += 1
        source = self._source
        if source.elements == "fingerprinted shards" and source.common_dataset is not None:
            self._strategy.extended.runner.inputs.dataset = source.common_dataset
            self._strategy.extended.runner.inputs.split_facts = {}
        self._strategy.extended.group.forget_evenness()  # of a batch that no step has taken
        with tf.device("CPU:0"), distributed_passes():
            iterator = self._create_iterator()
        if tf.executing_eagerly():
            iterator.close_when_collected()
        return iterator

    def _create_iterator(self) -> RankIterator:
        source = self._source
        dataset = source.dataset  # federated clients change from round to round
        return RankIterator(iter(dataset), self._strategy, source.elements, source.padding)

    @property
    def element_spec(self) -> object:
        return distributed_spec(self._dataset.element_spec, self._strategy, self._source.elements)

    @property
    def cardinality(self) -> tf.Tensor:
        return self._source.num_batches

    def reduce(
        self, initial_state: _State, reduce_fn: Callable[[_State, object], _State]
    ) -> _State:
        # In eager mode, `get_next_as_optional` does not return a TensorFlow optional.
        if tf.executing_eagerly():
            return functools.reduce(reduce_fn, self, initial_state)
        return super().reduce(initial_state, reduce_fn)

    @property
    def _type_spec(self) -> RankIteratorSpec:
        spec = tf.type_spec_from_value(self._dataset)
        return RankDatasetSpec.of(spec, self._strategy, self._source.elements, self._source.padding)


class RankDatasetSpec(RankIteratorSpec):
    """Lets a `tf.function` take a `RankDataset`, to loop over it."""

    @property
    def value_type(self) -> type[RankDataset]:
        return RankDataset

    def _to_components(self, value: RankDataset) -> tf.data.Dataset:
        return value._dataset

    def _from_components(self, components: tf.data.Dataset) -> RankDataset:
        return RankDataset(
            _TracedInput(components, self._elements, self._padding),
            self._strategies[self._strategy_id],
        )


class _TracedInput(BatchSource):
    """What is left of a source inside a `tf.function`: enough to iterate it."""

    def __init__(self, dataset: tf.data.Dataset, elements: Elements, padding: Padding) -> None:
        self._dataset = dataset
        self._elements = elements
        self._padding = padding

    @property
    def dataset(self) -> tf.data.Dataset:
        return self._dataset

    @property
    def elements(self) -> Elements:
        return self._elements

    @property
    def padding(self) -> Padding:
        return self._padding

    def skip(self, steps: int) -> BatchSource:
        raise UsageError(
            "Call `skip` on a distributed dataset before passing it to a `tf.function`.",
            steps=steps,
        )
