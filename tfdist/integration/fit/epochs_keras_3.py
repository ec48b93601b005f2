"""What hands out the steps of `fit` in Keras 3."""

import warnings
from collections.abc import Iterator
from typing import Any

from keras.src.backend.tensorflow import trainer
from keras.src.trainers.data_adapters.py_dataset_adapter import PyDatasetAdapter

from tfdist._compat.calls import current_call, forbids_reading_ahead, note_epochs
from tfdist._compat.keras_version import keras
from tfdist.data.batch_order import BatchOrder
from tfdist.integration.fit.inputs import with_local_shards
from tfdist.integration.fit.loop import running_fit
from tfdist.integration.fit.step_hooks import BetweenSteps
from tfdist.state.position import TrainingPosition
from tfdist.step.runner import runner_of


class Epochs(BetweenSteps, trainer.TFEpochIterator):
    """Keras's own iterator over the steps of an epoch, which also says where it is, and can begin elsewhere."""

    def __init__(self, distribute_strategy: Any = None, **kwargs: Any) -> None:
        super().__init__(distribute_strategy, **with_local_shards(kwargs, distribute_strategy))
        self.iterator: Any = None  # that of the data, since the first step
        self._first = self._last = 0
        self._begin: TrainingPosition | None = None
        self._order = BatchOrder()
        if getattr(self._distributed_dataset, "is_per_rank", False):
            # Keras has counted the steps of the user's dataset, which other ranks have more or less of.
            self.data_adapter._dataset = self._distributed_dataset
            self.set_steps(self.data_adapter.num_batches)
        note_epochs(self)

    def execution(self) -> tuple[int, bool | None]:
        """How many steps are taken at once now, and whether the epoch ends with them; None if that is not known."""
        # What Keras counts itself, where the length is not known, is one too many.
        steps = self.steps_per_epoch or self.data_adapter.num_batches
        if not steps:
            return self._last - self._first + 1, None
        return min(self._last + 1, steps) - self._first, self._last + 1 >= steps

    def set_steps(self, steps: int | None) -> None:
        """Sets how many steps the epoch has that begins; None if that is not known."""
        self._num_batches = steps

    def place_between(self, epoch: int, *, has_begun: bool) -> TrainingPosition:
        """The place before the first step of an epoch; `has_begun`: whether callbacks were told that it begins."""
        del has_begun
        if self._goes_on_reading():
            return TrainingPosition(
                epoch, 0, self.iterators_made() - 1, self._steps_seen, self._order.current if self._steps_seen else ()
            )
        return TrainingPosition(epoch, 0, self.iterators_made(), 0)

    def place_within(self, epoch: int, step: int) -> TrainingPosition:
        """The place before a step that is about to begin."""
        read = self._steps_seen - self.steps_per_execution if self._goes_on_reading() else step
        return TrainingPosition(epoch, step, self.iterators_made() - 1, read, self._order.current if read else ())

    def go_on(self, model: Any, place: TrainingPosition) -> None:
        """Begins at a place, with a dataset that is shuffled as it was."""
        model._initial_epoch = place.epoch
        self._begin = place if place.step or place.read else None
        if isinstance(self.data_adapter, PyDatasetAdapter):
            self._order.replay = place.order
            given = running_fit().arguments.get("initial_epoch") or 0
            for _ in range(place.epoch - given):  # Keras shuffles its batches by this number, and users theirs when they are told
                self.data_adapter.py_dataset.on_epoch_begin()
                self.data_adapter.py_dataset.on_epoch_end()
                if hasattr(self.data_adapter, "_epoch"):  # since Keras 3.16
                    self.data_adapter._epoch += 1
        for _ in range(place.iterators - self.iterators_made(place.iterators)):
            iter(self._distributed_dataset)

    def try_step(self, model: Any) -> None:
        """Does a step with the first batch, so that the next one need not be traced."""
        runner_of(model.distribute_strategy).recovery.wrap_steps(model)
        model.train_function(iter([self._distributed_dataset.first_batch()]))

    def _enumerate_iterator(self) -> Iterator[Any]:
        call = current_call()
        if call is not None:
            runner_of(call.model.distribute_strategy).recovery.wrap_steps(call.model)
        if isinstance(self.data_adapter, PyDatasetAdapter) and self.data_adapter.shuffle:
            self._order.install()
        for step in self.telling(self._from_place(super()._enumerate_iterator())):
            if self.steps_per_execution == 1 and hasattr(self.iterator, "read_ahead") and not forbids_reading_ahead(call):
                self.iterator.read_ahead()
            yield step

    def _from_place(self, steps: Iterator[Any]) -> Iterator[Any]:
        """The steps from where `go_on` has said."""
        begin, self._begin = self._begin, None
        for step in steps:
            if begin is not None:
                if step[0] < begin.step:
                    continue
                self._steps_seen += begin.read - begin.step
                begin = None
            self._first, self._last, self.iterator = step
            yield step

    def _interrupted_warning(self) -> None:
        if self.steps_per_epoch:  # Keras 3.15 also warns at the regular end of data whose length it did not know
            super()._interrupted_warning()

    def _goes_on_reading(self) -> bool:
        """Whether Keras reads on where an epoch ends, since the user has said how many steps one has."""
        return bool(self.steps_per_epoch) and self._current_iterator is not None

    def iterators_made(self, unknown: int = 0) -> int:
        return int(getattr(self._distributed_dataset, "iterators_made", unknown))


def patch_epoch_iterator() -> None:
    """Lets Keras hand out steps by `Epochs`, and build models without reading a batch, which would then be missing."""
    trainer.TFEpochIterator = Epochs
    build = keras.Model._maybe_symbolic_build

    def build_by_shapes(self: Any, iterator: Any = None, data_batch: Any = None) -> None:
        dataset: Any = getattr(iterator, "_distributed_dataset", None)
        if not hasattr(dataset, "batch_like"):
            build(self, iterator, data_batch)
        elif any(getattr(self, "_get_unbuilt_components", lambda: (True,))()):  # Keras 3.15 has no such method
            # What Keras reads of Python objects in workers, or of a generator, it cannot read again.
            may_read = "TFDataset" in type(iterator.data_adapter).__name__
            has_own_step = type(self).train_step is not keras.Model.train_step
            try:
                with warnings.catch_warnings():
                    if has_own_step:
                        warnings.simplefilter("ignore")
                    build(self, data_batch=dataset.batch_like(may_read=may_read))
            except Exception:  # its `call` may be for something else than what it is trained on: its step builds what it calls
                if not has_own_step and not _is_made_of_built_models(self):
                    raise

    keras.Model._maybe_symbolic_build = build_by_shapes


def _is_made_of_built_models(model: Any) -> bool:
    """Whether only the model itself is not built, which nobody calls: its `train_step` calls those that it has."""
    return all(layer.built for layer in model._flatten_layers(include_self=False)) and bool(model.variables)
