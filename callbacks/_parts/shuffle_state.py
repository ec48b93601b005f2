"""Saves and restores how often the datasets of a `fit` were reshuffled, also by callbacks."""

from __future__ import annotations

import logging
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist.data.analysis.chain import sources
from tfdist.data.analysis.dataset_info import IteratorInfo
from tfdist.data.analysis.resources import original_of
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.fast_forward import interleaves, validation_data
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.data.randomness.iteration_count import reshuffles_of, times_shuffled
from tfdist.state.position import TrainingPosition

_log = logging.getLogger("tfdist.callbacks.checkpoint_and_resume")
# Reading them creates iterators, or saves some.
_LAZY = ("ShuffleDataset", "RepeatDataset", "ConcatenateDataset", "CacheDataset")
Counts: TypeAlias = dict[str, list[int]]


class ShuffleState:
    """The number of iterators that were created over each shuffle since `fit` began.

    Each new iterator reshuffles the data. On resuming, this class creates the iterators that
    `fast_forward` has not created, which restores the order. Counts are taken at three points:

    ```
    "iterator"   before the training iterator was created, if it continues from an earlier epoch
    "epoch"      before the epoch began; a resumed run repeats `on_epoch_begin`
    "step"       at the save
    ```

    Attributes:
        has_lost_pass: Whether the counts could not restore the order of the pass that is resumed.
    """

    def __init__(self, call: Call) -> None:
        self._call = call
        self._has_warned = False
        self.has_lost_pass = False
        self._epoch = -1
        self._recorded: Counts = {}
        self._find_shuffles()
        self._initial = list(map(times_shuffled, self._shuffles))

    def _find_shuffles(self) -> None:
        data = self._call.epochs.distributed_dataset
        call = self._call
        self._interleaves = False
        self._has_clients = False
        self._shuffles: list[tf.data.Dataset] = []
        self._inexact: set[tf.data.Dataset] = set()  # shuffles that a count cannot restore
        self._lazy: set[tf.data.Dataset] = set()  # those of them that also reshuffle within a pass
        self._of_training: set[tf.data.Dataset] = set()
        self._of_validation: set[tf.data.Dataset] = set()
        if not isinstance(data, RankDataset):
            return

        # Distributing per-rank data would communicate.
        validation = None
        if not is_per_rank(call.arguments.get("validation_data")):
            validation = validation_data(data, call)
        self._interleaves = interleaves(data, validation, call)
        self._has_clients = bool(data._source.client_datasets)

        datasets = list(data._source.client_datasets or [data._source.undecoded])
        if data.is_per_rank and data._strategy.size > 1:  # the saved counts are rank 0's
            for dataset in datasets:
                self._inexact.update(reshuffles_of(dataset))
        if not self._has_clients:
            self._of_training.update(reshuffles_of(data._source.undecoded))
        if validation is not None:
            datasets.append(validation._source.undecoded)
            self._of_validation.update(reshuffles_of(validation._source.undecoded))

        for dataset in datasets:
            # Sort by seed: the order within a sharded pipeline depends on the number of ranks.
            self._shuffles.extend(sorted(reshuffles_of(dataset), key=_seeds))
            for source in sources(dataset):
                if type(original_of(source)).__name__.endswith(_LAZY):
                    self._lazy.update(reshuffles_of(source._inputs()[-1]))
        self._inexact |= self._lazy

    def _counts(self, earlier: dict[int, int] | None = None) -> list[int]:
        """Returns how many iterators were created over each shuffle since `fit` began.

        `earlier` maps the id of a shuffle to a past total, which is used in place of its current
        one.
        """
        earlier = earlier or {}
        pairs = zip(self._shuffles, self._initial, strict=False)
        return [
            earlier.get(id(shuffle), times_shuffled(shuffle)) - initial
            for shuffle, initial in pairs
        ]

    def record(self, epoch: int) -> None:
        """Notes the state before an epoch, when all callbacks have finished the previous one."""
        self._epoch = epoch
        self._recorded = {"epoch": self._counts()}
        if not self._shuffles:
            return
        iterator = self._call.epochs.continued_iterator()
        if iterator is not None:
            self._recorded["iterator"] = self._counts(
                IteratorInfo(iterator._iterator).counts_before
            )

    def get_state(self, epoch: int) -> Counts:
        """Returns what a checkpoint in this epoch needs."""
        if epoch != self._epoch:
            return {}
        return {**self._recorded, "step": self._counts()}

    def should_go_back(self, position: TrainingPosition) -> bool:
        """Returns whether a restart should repeat the epoch from its start.

        It should if a callback or validation has reshuffled the training data in a way that the
        counts cannot restore. This applies only after the first epoch, and if the pass over the
        data began with this epoch.
        """
        is_first = position.epoch == self._call.arguments.get("initial_epoch")
        if is_first or not position.read or position.read != position.step:
            return False
        doubtful = self._inexact & self._of_training
        if not self._interleaves:
            doubtful -= self._of_validation  # `fast_forward` replays its passes
        return any(
            shuffle in doubtful and count > self._call.epochs.distributed_dataset.iterators_made
            for shuffle, count in zip(self._shuffles, self._counts(), strict=False)
        )

    def on_fast_forward(self) -> None:
        """Records the state after `fast_forward`; Keras 2 may have another dataset by then."""
        self._find_shuffles()
        self._recorded = {"replayed": self._counts()}

    def restore_epoch(self, saved: Counts) -> None:
        """Restores what `record` has noted; called after all `on_train_begin`."""
        counts = zip(self._shuffles, self._recorded["replayed"], self._counts(), strict=False)
        # A callback had iterated before the passes that are now replayed, and perhaps cached.
        late = {shuffle for shuffle, replayed, now in counts if 0 < replayed < now} & self._inexact
        self.has_lost_pass |= bool(late & self._of_training)
        if late or (self._interleaves and not saved):  # earlier releases saved no counts
            self._warn()
        if "iterator" in saved:
            self._advance(saved["iterator"], has_pass_begun=False)
            self._call.epochs.open_iterator()
        self._advance(saved.get("epoch", []), has_pass_begun="iterator" in saved)

    def restore_step(self, saved: Counts) -> None:
        """Restores the state at a save within an epoch."""
        # A client's pass over its data may begin at any step, so counts cannot restore it.
        if self._advance(saved.get("step", []), has_pass_begun=True) and self._has_clients:
            self._warn()

    def _advance(self, counts: list[int], *, has_pass_begun: bool) -> bool:
        """Creates iterators over each shuffle until its count reaches the one in `counts`.

        Returns whether any count differed.
        """
        # The script has other data now.
        if not len(counts) == len(self._shuffles) == len(self._initial):
            return False
        missing = {
            shuffle: count - now
            for shuffle, count, now in zip(self._shuffles, counts, self._counts(), strict=True)
            if count != now
        }
        lost = {
            shuffle for shuffle, number in missing.items() if number < 0 or shuffle in self._inexact
        }
        if lost:
            self._warn()
        self.has_lost_pass |= bool(
            self._of_training & (lost & self._lazy if has_pass_begun else lost)
        )
        targets = {shuffle: times_shuffled(shuffle) + number for shuffle, number in missing.items()}
        with tf.device("CPU:0"):
            # An iterator counts for all shuffles upstream.
            for shuffle in sorted(targets, key=lambda shuffle: -len(sources(shuffle))):
                for _ in range(targets[shuffle] - times_shuffled(shuffle)):
                    iter(shuffle)
        return bool(missing)

    @property
    def cause(self) -> str:
        """What else reshuffles the training data."""
        if self._interleaves:
            return "validation shares a shuffle with the training data under `steps_per_epoch`"
        return "a callback also iterates the data of `fit`"

    def _warn(self) -> None:
        if not self._has_warned and self._call.model.distribute_strategy.is_chief:
            _log.warning(
                "The shuffle order may differ from that of an uninterrupted run, since %s. Give "
                "it a dataset of its own.",
                self.cause,
            )
        self._has_warned = True


def _seeds(shuffle: tf.data.Dataset) -> tuple[int, int]:
    return int(shuffle._seed), int(shuffle._seed2)
