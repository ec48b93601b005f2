"""The epoch iterator of Keras 2."""

from __future__ import annotations

import logging
import types
from collections.abc import Iterator
from typing import Any, cast

import tensorflow as tf

from tfdist._compat.calls import record_epoch_iterator
from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import group_of, is_ours
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.fast_forward import fast_forward
from tfdist.data.python.torch_loaders import TorchInput
from tfdist.data.route import Route
from tfdist.integration.fit.inputs import prepare_input
from tfdist.integration.fit.loop import running_fit
from tfdist.integration.fit.ramped_input import with_rampable_input
from tfdist.integration.fit.step_hooks import StepHooks
from tfdist.state.position import TrainingPosition

data_adapter: Any = keras_module("src.engine.data_adapter")
_log = logging.getLogger(__name__)


def _has_other_ranks(strategy: tf.distribute.Strategy) -> bool:
    return is_ours(strategy) and group_of(strategy).size > 1


def _without_generator_workers(
    arguments: dict[str, object], strategy: tf.distribute.Strategy
) -> dict[str, object]:
    """Turns off a generator's workers, which read ahead by a different amount on each rank."""
    has_workers = arguments.get("workers", 1) not in (0, 1) or arguments.get("use_multiprocessing")
    if not (
        has_workers
        and _has_other_ranks(strategy)
        and data_adapter.GeneratorDataAdapter.can_handle(arguments.get("x"))
    ):
        return arguments
    if group_of(strategy).rank == 0:
        _log.warning(
            "A generator is read without `workers`, so that all ranks get the same batches. Use "
            "a Sequence to load in parallel."
        )
    return arguments | {"workers": 1, "use_multiprocessing": False}


class Epochs(StepHooks, data_adapter.DataHandler):
    """Keras's data handler, extended to report its training position and resume from one."""

    _dataset: tf.data.Dataset
    # Whether the iterator that Keras creates before the first epoch exists already.
    _is_open = False
    _restarted: object = None  # replaces the iterator that Keras keeps between epochs

    def __init__(self, *args: object, **kwargs: object) -> None:
        kwargs = with_rampable_input(kwargs)
        self.input = kwargs.get("x")
        prepared = prepare_input(kwargs, tf.distribute.get_strategy())
        arguments = prepared.arguments
        if arguments is not kwargs and not arguments["model"].built:
            # Builds the model from one of the user's batches.
            data_adapter.KerasSequenceAdapter(**kwargs)
        if prepared.route is not Route.READ_ONCE:
            arguments = _without_generator_workers(arguments, tf.distribute.get_strategy())
        with prepared.distributing:
            super().__init__(*args, **arguments)
        self.iterator: object = None  # of the dataset, from the first epoch on
        if getattr(self._dataset, "has_own_length", False) and not self._steps_per_epoch:
            # Keras has counted the steps of the user's dataset, which differ by rank.
            steps = int(self._dataset.cardinality)
            self.set_steps(steps if steps >= 0 else None)
        group = group_of(tf.distribute.get_strategy())
        self.torch_input = TorchInput(arguments.get("x"), None, group)
        record_epoch_iterator(self)

    def _configure_dataset_and_inferred_steps(
        self, strategy: tf.distribute.Strategy, *args: object
    ) -> None:
        """Removes Keras's prefetching of a generator.

        Each rank would lose a different number of prefetched batches.
        """
        if type(self._adapter) is data_adapter.GeneratorDataAdapter and _has_other_ranks(strategy):
            # Keras adds two prefetches, and applies `class_weight` after them.
            while "Prefetch" in type(self._adapter._dataset).__name__:
                (self._adapter._dataset,) = self._adapter._dataset._inputs()
        super()._configure_dataset_and_inferred_steps(strategy, *args)

    def execution(self) -> tuple[int, bool | None]:
        steps = self.inferred_steps
        first = self._current_step
        last = self._current_step + self.step_increment
        if not steps:
            return last - first + 1, None
        return min(last + 1, steps) - first, last + 1 >= steps

    def steps_left(self) -> int | None:
        return self.inferred_steps - self._current_step if self.inferred_steps else None

    def set_steps(self, steps: int | None) -> None:
        self._inferred_steps = steps

    set_steps_per_epoch = set_steps

    def restart_input(self) -> None:
        if not self._adapter.should_recreate_iterator():
            self._restarted = iter(self._dataset)

    def position_between_epochs(self, epoch: int, *, has_begun: bool) -> TrainingPosition:
        """Returns the position before an epoch's first step.

        `has_begun` means that `on_epoch_begin` was called, so the epoch's iterator exists.
        """
        iterators = self.iterators_made()
        if has_begun:
            iterators -= 1
        return TrainingPosition(epoch, 0, iterators, 0)

    def position_within_epoch(self, epoch: int, step: int) -> TrainingPosition:
        return TrainingPosition(epoch, step, self.iterators_made() - 1, step)

    def start_at(self, model: keras.Model, epoch: int, step: int = 0) -> None:
        # Keras asks this object for the initial epoch and step.
        model._training_state = types.SimpleNamespace(
            _epoch=epoch,
            maybe_load_initial_counters_from_ckpt=lambda *args, **kwargs: (epoch, step),
        )

    def resume_at(self, model: keras.Model, position: TrainingPosition) -> None:
        self.start_at(model, position.epoch, position.step)
        if isinstance(self._adapter, data_adapter.KerasSequenceAdapter):
            for _ in range(position.epoch - self._initial_epoch):  # users reshuffle in this hook
                self._adapter.on_epoch_end()
        if not self._adapter.should_recreate_iterator():
            steps = (position.epoch - self._initial_epoch) * self._inferred_steps
            if not self._prepare_to_skip(steps):
                self._dataset = self._dataset.skip(steps)
            position = position._replace(iterators=0)
        elif position.epoch == self._initial_epoch and position.iterators <= 1:
            # No pass has ended, and Keras creates the first epoch's iterators as it did before.
            position = position._replace(iterators=0)
        elif position.iterators and not self.iterators_made(1):
            # Keras creates an iterator before that of the first epoch, and never reads it.
            iter(self._dataset)
            self.iterator = iter(())
            self._is_open = True
        fast_forward(self._dataset, running_fit(), position.epoch, position.iterators)
        if position.read and self._adapter.should_recreate_iterator():
            self._prepare_to_skip(0)

    def _prepare_to_skip(self, steps: int) -> bool:
        return isinstance(self._dataset, RankDataset) and self._dataset.prepare_to_skip(steps)

    @property
    def distributed_dataset(self) -> object:
        return self._dataset

    def continued_iterator(self) -> object:
        return None if self._adapter.should_recreate_iterator() else self.iterator

    def open_iterator(self) -> None:
        self.iterator = iter(self._dataset)
        self._is_open = True

    def enumerate_epochs(self) -> Iterator[tuple[int, object]]:
        if self._is_open:
            self._dataset = _SkipOneIterator(self)
        for epoch, iterator in super().enumerate_epochs():
            self.iterator = self._restarted or iterator
            yield epoch, self.iterator

    def steps(self) -> Iterator[int]:
        return self.with_hooks(super().steps())

    def iterators_made(self, unknown: int = 0) -> int:
        return int(getattr(self._dataset, "iterators_made", unknown))


class _SkipOneIterator:
    """A one-time stand-in for a data handler's dataset, which returns the existing iterator."""

    def __init__(self, epochs: Epochs) -> None:
        self._epochs = epochs
        self._dataset = epochs._dataset

    def __iter__(self) -> Iterator[object]:
        self._epochs._dataset = self._dataset
        return cast(Iterator[object], self._epochs.iterator)


class DatasetAdapter(data_adapter.DatasetAdapter):
    """An adapter that makes an epoch one pass over a dataset that our strategy has distributed.

    Keras assumes that a distributed dataset has no known length, demands `steps_per_epoch`, and
    never restarts it.
    """

    def __init__(self, x: object, *args: object, **kwargs: object) -> None:
        self._cardinality: int | None = None
        if hasattr(x, "iterators_made"):
            self._cardinality = int(x.cardinality)  # type: ignore[attr-defined]
        super().__init__(x, *args, **kwargs)

    def get_size(self) -> int | None:
        if self._cardinality is None or self._cardinality < 0:
            return None
        return self._cardinality

    def should_recreate_iterator(self) -> bool:
        if self._cardinality is None:
            return bool(super().should_recreate_iterator())
        return self._user_steps in (None, self.get_size())

    def _validate_args(
        self, y: object, sample_weights: object, steps: int | None, *args: object
    ) -> None:
        may_end = self._cardinality not in (None, int(tf.data.INFINITE_CARDINALITY))
        # Keras only checks that there is a number of steps.
        super()._validate_args(y, sample_weights, 1 if may_end else steps, *args)


@patch(
    "`fit` has no hook for its data handler, and treats every distributed dataset as endless.",
    targets={"keras.src.engine.data_adapter": ["DataHandler", "ALL_ADAPTER_CLS"]},
)
def patch_epoch_iterator(patch: Patch) -> None:
    """Installs `Epochs` and `DatasetAdapter`."""
    adapters = [
        DatasetAdapter if adapter is data_adapter.DatasetAdapter else adapter
        for adapter in data_adapter.ALL_ADAPTER_CLS
    ]
    patch.set(data_adapter, "DataHandler", Epochs)
    patch.set(data_adapter, "ALL_ADAPTER_CLS", adapters)
