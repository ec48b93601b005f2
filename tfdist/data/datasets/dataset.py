"""The distributed dataset of one rank."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TypeVar

import tensorflow as tf
from tensorflow.python.distribute import input_lib

from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.batches import Padding
from tfdist.data.datasets.iterator import distributed_spec, RankIterator, RankIteratorSpec
from tfdist.data.datasets.skipping import Skippable, Skipper
from tfdist.data.randomness.iteration_count import first_unshuffled
from tfdist.data.randomness.unseeded import distributed_passes, number_in_order
from tfdist.data.tfrecords.dataset import check_files
from tfdist.data.tracker import inputs_of
from tfdist.errors import UsageError

_State = TypeVar("_State")


class RankDataset(input_lib.DistributedDataset):
    """A distributed dataset that reads the shards of this rank's replicas from a `BatchSource`.

    It is read on the host, by a plain iterator. TensorFlow's multi-device iterator is avoided: on
    busy CPUs, its threads outlive it if it is dropped before its end, as in `evaluate`. That causes
    hangs and segmentation faults (TensorFlow 2.21).

    The parent class is there only because Keras 3 checks the input of `fit` for that class's name.

    Attributes:
        is_per_rank: Whether the data is this rank's own, so that other ranks may have more or less.
        iterators_made: How many iterators were created; each reshuffles the dataset.
    """

    def __init__(self, source: BatchSource, strategy: tf.distribute.Strategy) -> None:
        self._source = source
        self._dataset = source.dataset
        self._strategy = strategy
        number_in_order(self._dataset)
        self.is_per_rank = source.is_per_rank
        self.iterators_made = 0
        # `fast_forward` may run twice, since a worker may resume and then join.
        self.epochs_replayed = 0
        self.has_replayed_pass = False
        self._skippable: Skippable | None = None
        self._num_skipped = 0

    @property
    def common_dataset(self) -> tf.data.Dataset | None:
        """The dataset that all ranks have in common, if there is one."""
        return self._source.common_dataset

    @property
    def has_own_length(self) -> bool:
        """Whether the number of steps may differ from the length of the user's dataset."""
        return self.is_per_rank

    def skip(self, count: int) -> RankDataset:
        return type(self)(self._source.skip(count), self._strategy)

    def prepare_to_skip(self, steps: int = 0) -> bool:
        """Lets new iterators skip batches without decoding them; returns whether that is possible.

        If it is possible, each new iterator begins after `steps` batches. This setting lasts until
        `skip` is called on one of these iterators.
        """
        with tf.device("CPU:0"):
            self._skippable = self._source.skippable()
        self._num_skipped = steps
        return self._skippable is not None

    def _skip_undecoded(self, skipper: Skipper, steps: int) -> None:
        self._skippable = None
        skipper.drop(self._num_skipped + steps)

    def batch_like(self, *, may_read: bool) -> object:
        return self._source.batch_like(may_read=may_read)

    def first_batch(self) -> object:
        """Returns a batch to try a step with; reading it does not change the order of the data."""
        return first_unshuffled(self._dataset)

    def __iter__(self) -> RankIterator:
        self.iterators_made += 1
        source = self._source
        inputs = inputs_of(self._strategy)
        inputs.is_read_once = False
        if source.elements != "shards" and source.common_dataset is not None:
            inputs.dataset = source.common_dataset
            inputs.split_facts = {}
        if source.common_dataset is not None:  # the rebuilt pipeline may not show its files
            check_files(source.common_dataset)
        self._strategy.extended.group.forget_evenness()  # left by a batch that no step took
        with tf.device("CPU:0"), distributed_passes():
            iterator = self._create_iterator()
        if tf.executing_eagerly():
            inputs.begin_pass()
            iterator.close_when_collected()
        return iterator

    def _create_iterator(self) -> RankIterator:
        source = self._source
        dataset = source.dataset  # federated clients change from round to round
        if self._skippable is not None:
            dataset = self._skippable.dataset
        iterator = RankIterator(iter(dataset), self._strategy, source.elements, source.padding)
        iterator.check = source.check_shards
        if self._skippable is not None:
            iterator.skipper = self._skippable.skipper
            iterator.skipper.drop(self._num_skipped)
            iterator.skip_undecoded = functools.partial(self._skip_undecoded, iterator.skipper)
        return iterator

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
    """A stand-in for a batch source inside a `tf.function`, which can only be iterated."""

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
