"""The distributed dataset and iterator of an input that is split at its source."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import json
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.comm.process_group import EVEN, group_of
from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.batches import Padding
from tfdist.data.checks.fingerprint import numbered_checksum
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.eager_source import (
    CurrentIterator,
    EagerIterator,
    fingerprinted,
    of_any_size,
    shard_specs,
)
from tfdist.data.datasets.global_input import in_order, READ_AHEAD_STEPS, specs_or_first_batch
from tfdist.data.datasets.iterator import are_gpus, copy_to, RankIterator
from tfdist.data.datasets.skipping import repeat_despite_empty_passes, Skippable
from tfdist.data.randomness.unseeded import number_in_order
from tfdist.data.split.resuming import skip_undecoded, skippable_share, SkippableShare
from tfdist.data.split.share import Share
from tfdist.data.split.streams import BatchStream, Passes, Peers, SampleStream, Shards, Stream
from tfdist.data.tracker import inputs_of
from tfdist.errors import RankMismatchError


class _Step(NamedTuple):
    """The shards of one step, the likely shards of the next step, and the number of the pass."""

    shards: Shards
    upcoming: Shards | None
    pass_number: int


@dataclasses.dataclass
class Resumed:
    """The pipeline of a resumed run, and the number of steps to skip when it is first read."""

    dataset: tf.data.Dataset
    share: SkippableShare
    steps: int = 0


@dataclasses.dataclass(eq=False)
class SplitInput(BatchSource):
    """The batch source that makes global batches from the shares of all ranks.

    Attributes:
        may_mix: Whether samples may move between batches where ranks read whole batches. It saves
            sending them; see `BatchStream`.
    """

    common_dataset: tf.data.Dataset = dataclasses.field()
    share: Share = dataclasses.field()
    world: World = dataclasses.field()
    may_mix: bool = False
    reads_ahead: bool = True
    num_skipped: int = 0

    def __post_init__(self) -> None:
        number_in_order(self.share.dataset)
        self._shard_specs = shard_specs(self.common_dataset.element_spec, self.world)
        self.current = CurrentIterator(fingerprinted(self._shard_specs))

    @property
    def elements(self) -> Elements:
        return "fingerprinted shards"

    @property
    def padding(self) -> Padding:
        return self.share.layout.padding

    @property
    def num_batches(self) -> tf.Tensor:
        count = int(self.common_dataset.cardinality())
        if count >= 0 and not self.share.layout.keeps_length:
            return tf.constant(tf.data.UNKNOWN_CARDINALITY, tf.int64)
        return self.common_dataset.skip(self.num_skipped).cardinality()

    def skip(self, steps: int) -> SplitInput:
        return dataclasses.replace(self, num_skipped=self.num_skipped + steps)

    def batch_like(self, *, may_read: bool) -> object:
        return specs_or_first_batch(self._shard_specs[0], self.common_dataset, may_read=may_read)

    @functools.cached_property
    def undecoded(self) -> tf.data.Dataset:
        """This rank's elements, each paired with its index in the pass, as `Passes` expects."""
        return self._passes_over(self.share.dataset, tf.data.Dataset.repeat)

    def resumed(self) -> Resumed | None:
        """Returns a version of `undecoded` that can skip steps without decoding them, or None."""
        share = skippable_share(self.share, self.common_dataset, self.world.rank)
        if share is None:
            return None
        dataset = self._passes_over(share.dataset, repeat_despite_empty_passes)
        return Resumed(Skippable.of(dataset, share.skipper).dataset, share)

    def _passes_over(
        self, share: tf.data.Dataset, repeat: Callable[[tf.data.Dataset, int], tf.data.Dataset]
    ) -> tf.data.Dataset:
        dataset = tf.data.Dataset.zip((tf.data.Dataset.range(tf.int64.max), share))
        if self.share.layout.repeats:
            dataset = repeat(dataset, self.share.layout.num_passes)
        dataset = in_order(dataset.with_options(self.common_dataset.options()))
        return dataset.prefetch(READ_AHEAD_STEPS) if self.reads_ahead else dataset

    @property
    def dataset(self) -> tf.data.Dataset:
        return self.current.dataset

    @functools.cached_property
    def _spec(self) -> object:
        return tf.nest.map_structure(of_any_size, self.share.dataset.element_spec)

    def read(
        self, iterator: tf.data.Iterator, peers: Peers, name: int, resumed: Resumed | None = None
    ) -> Iterator[_Step]:
        """Yields the shards of each step, from an iterator over `undecoded` or over `resumed`."""
        layout = self.share.layout
        passes = Passes(iterator)
        arguments = passes, self._spec, layout, self.world, peers, name
        num_left = self.num_skipped
        stream: Stream
        if layout.batch_size is None:
            stream = BatchStream(*arguments)
            steps = stream.steps(may_mix=self.may_mix)
        else:
            stream = SampleStream(*arguments)
            size = layout.batch_size()
            skipped = 0, 0
            if resumed is not None:
                skipped = skip_undecoded(
                    resumed.share, layout, size, resumed.steps, self.world, peers
                )
                num_left += resumed.steps - skipped[0]
            steps = stream.steps(size, int(self.common_dataset.cardinality()), *skipped)
        for shards in itertools.islice(steps, num_left, None):
            yield _Step(shards, stream.upcoming, passes.number)


class SplitDataset(RankDataset):
    """The distributed dataset of a `SplitInput`."""

    _source: SplitInput
    _resumed: Resumed | None = None

    def prepare_to_skip(self, steps: int = 0) -> bool:
        with tf.device("CPU:0"):
            self._resumed = self._source.resumed()
        if self._resumed is not None:
            self._resumed.steps = steps
        return self._resumed is not None

    def _skip_more(self, resumed: Resumed, steps: int) -> None:
        self._resumed = None
        resumed.steps += steps

    @property
    def has_own_length(self) -> bool:
        return not self._source.share.layout.keeps_length

    def _create_iterator(self) -> RankIterator:
        source = self._source
        resumed = self._resumed
        pipeline = iter(resumed.dataset if resumed else source.undecoded)
        name = next(inputs_of(self._strategy).iterator_names)
        steps = source.read(pipeline, self._strategy._coordinator, name, resumed)
        elements = _Elements(steps, source.share, self._strategy)
        in_graph = source.current.replace(elements, pipeline)
        # Hold the pipeline too, or the step that reaches its end would have to destroy it.
        sources = (elements, pipeline)
        iterator = _SplitIterator(
            in_graph, sources, self._strategy, source.elements, source.padding
        )
        if resumed is not None:
            iterator.skip_undecoded = functools.partial(self._skip_more, resumed)
        return iterator


class _Elements:
    """An iterator over "fingerprinted shards", which can prefetch the next shards to the GPUs."""

    def __init__(
        self,
        steps: Iterator[_Step],
        share: Share,
        strategy: tf.distribute.Strategy,
    ) -> None:
        self._steps = enumerate(steps, 1)
        self._facts = share.layout.facts
        self._checked_pass = -1
        self._checksum = 0
        self._strategy = strategy
        self.copier: ThreadPoolExecutor | None = None
        self._copy: tuple[Shards, Future[tuple[object, ...]]] | None = None

    def __iter__(self) -> _Elements:
        return self

    def __next__(self) -> tuple[np.int64, object]:
        # Finish the running copy first: on GPUs, the end-of-data error could make it fail too.
        copied, on_gpus = (self._copy[0], self._copy[1].result()) if self._copy else (None, ())
        self._copy = None
        try:
            with tf.device("CPU:0"):
                number, (shards, upcoming, pass_number) = next(self._steps)
        except RankMismatchError as error:
            group_of(self._strategy).record_mismatch(error)
            raise

        values = shards.values
        if self.copier is not None:
            values = on_gpus if copied is shards else self._to_devices(shards)
            if upcoming is not None:
                self._copy = upcoming, self.copier.submit(self._to_devices, upcoming)
        # Collect the facts after the first read of a pass, when a Python source has chosen its
        # order.
        if pass_number != self._checked_pass and self._strategy.check_input != "off":
            self._checked_pass = pass_number
            self._update_checksum()
        fingerprint = numbered_checksum(self._checksum, number) + EVEN * shards.is_even
        return np.int64(fingerprint), values if len(values) > 1 else values[0]

    def _update_checksum(self) -> None:
        with tf.device("CPU:0"):
            facts = self._facts()
        inputs_of(self._strategy).split_facts = facts
        self._checksum = zlib.crc32(json.dumps(facts).encode())

    def _to_devices(self, shards: Shards) -> tuple[object, ...]:
        return tuple(map(copy_to, shards.values, self._strategy.extended.worker_devices))


class _SplitIterator(EagerIterator):
    def read_ahead(self) -> None:
        has_gpus = are_gpus(self._strategy.extended.worker_devices)
        if has_gpus and not self._padding and self._source.copier is None:
            self._source.copier = ThreadPoolExecutor(1, "tfdist-read-ahead")
