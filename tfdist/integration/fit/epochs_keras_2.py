"""What hands out the steps of `fit` in Keras 2."""

import types
from collections.abc import Iterator
from typing import Any

import tensorflow as tf

from tfdist._compat.calls import note_epochs
from tfdist._compat.keras_version import keras_module
from tfdist.integration.fit.inputs import with_local_shards
from tfdist.integration.fit.step_hooks import BetweenSteps
from tfdist.state.position import TrainingPosition

data_adapter: Any = keras_module("src.engine.data_adapter")


class Epochs(BetweenSteps, data_adapter.DataHandler):
    """Keras's own, which also says where it is, and can begin elsewhere, by the same methods as that of Keras 3."""

    _dataset: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        given = with_local_shards(kwargs, tf.distribute.get_strategy())
        if given is not kwargs and not given["model"].built:
            data_adapter.KerasSequenceAdapter(**kwargs)  # which builds it, by a batch of the user's
        super().__init__(*args, **given)
        self.iterator: Any = None  # that of the data, since the first epoch
        if getattr(self._dataset, "is_per_rank", False) and not self._steps_per_epoch:
            # Keras has counted the steps of the user's dataset, which other ranks have more or less of.
            steps = int(self._dataset.cardinality)
            self.set_steps(steps if steps >= 0 else None)
        note_epochs(self)

    def execution(self) -> tuple[int, bool | None]:
        steps, first, last = self.inferred_steps, self._current_step, self._current_step + self.step_increment
        return (min(last + 1, steps) - first, last + 1 >= steps) if steps else (last - first + 1, None)

    def set_steps(self, steps: int | None) -> None:
        self._inferred_steps = steps

    def place_between(self, epoch: int, *, has_begun: bool) -> TrainingPosition:
        """The place before the first step of an epoch; `has_begun`: whether callbacks were told so, which is when it is read."""
        return TrainingPosition(epoch, 0, self.iterators_made() - has_begun, 0)

    def place_within(self, epoch: int, step: int) -> TrainingPosition:
        return TrainingPosition(epoch, step, self.iterators_made() - 1, step)

    def go_on(self, model: Any, place: TrainingPosition) -> None:
        # What Keras asks, once training has begun, for the epoch and the step to begin with.
        model._training_state = types.SimpleNamespace(
            _epoch=place.epoch, maybe_load_initial_counters_from_ckpt=lambda *args, **kwargs: (place.epoch, place.step)
        )
        if isinstance(self._adapter, data_adapter.KerasSequenceAdapter):
            for _ in range(place.epoch - self._initial_epoch):  # users change the order of their rows when they are told
                self._adapter.on_epoch_end()
        if not self._adapter.should_recreate_iterator():
            self._dataset = self._dataset.skip((place.epoch - self._initial_epoch) * self._inferred_steps)
            return
        # One more is made before the first epoch's.
        for _ in range(place.iterators - 1 - self.iterators_made(place.iterators - 1)):
            iter(self._dataset)

    def enumerate_epochs(self) -> Iterator[Any]:
        for epoch, iterator in super().enumerate_epochs():
            self.iterator = iterator
            yield epoch, iterator

    def steps(self) -> Iterator[int]:
        return self.telling(super().steps())

    def iterators_made(self, unknown: int = 0) -> int:
        return int(getattr(self._dataset, "iterators_made", unknown))


class DatasetAdapter(data_adapter.DatasetAdapter):
    """Treats a dataset that our strategy has distributed as a plain one: an epoch is one pass over it.

    Keras assumes that a distributed dataset has no known length, demands `steps_per_epoch`, and never starts it again.
    """

    def __init__(self, x: object, *args: object, **kwargs: object) -> None:
        self._cardinality = int(x.cardinality) if hasattr(x, "iterators_made") else None  # type: ignore[attr-defined]
        super().__init__(x, *args, **kwargs)

    def get_size(self) -> int | None:
        return self._cardinality if self._cardinality is not None and self._cardinality >= 0 else None

    def should_recreate_iterator(self) -> bool:
        if self._cardinality is None:
            return bool(super().should_recreate_iterator())
        return self._user_steps in (None, self.get_size())

    def _validate_args(self, y: object, sample_weights: object, steps: int | None, *args: object) -> None:
        may_end = self._cardinality not in (None, int(tf.data.INFINITE_CARDINALITY))
        super()._validate_args(y, sample_weights, 1 if may_end else steps, *args)  # it only checks that there is a number


def patch_epoch_iterator() -> None:
    data_adapter.DataHandler = Epochs
    adapters = data_adapter.ALL_ADAPTER_CLS
    adapters[adapters.index(data_adapter.DatasetAdapter)] = DatasetAdapter
