"""The epoch iterator of Keras 3."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Iterable, Iterator

import tensorflow as tf
from keras.src.backend.tensorflow import trainer
from keras.src.trainers.data_adapters.array_data_adapter import ArrayDataAdapter
from keras.src.trainers.data_adapters.py_dataset_adapter import PyDatasetAdapter

from tfdist._compat.calls import current_call, forbids_reading_ahead, record_epoch_iterator
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.lazy_slots import saving_all_slots
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import group_of
from tfdist.data.analysis.chain import sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.fast_forward import fast_forward
from tfdist.data.elastic.choice import for_elastic_steps
from tfdist.data.python.batch_order import BatchOrder
from tfdist.data.python.torch_loaders import TorchInput
from tfdist.data.randomness.unseeded import draws_by_pass
from tfdist.data.read_once.source import ReadOnceDataset
from tfdist.data.route import Route
from tfdist.integration.fit.inputs import prepare_input, SplitPyDataset
from tfdist.integration.fit.loop import running_fit
from tfdist.integration.fit.ramped_input import with_rampable_input
from tfdist.integration.fit.start_progress import start_phase
from tfdist.integration.fit.step_hooks import StepHooks
from tfdist.integration.optimizers.first_use import (
    building_to_load,
    building_to_set,
    noting_reads,
    postponing_optimizer,
)
from tfdist.state.position import TrainingPosition
from tfdist.step.global_batch.batch_sizes import declared_sizes, nominal_size
from tfdist.step.runner import runner_of

# The first step, since Keras 3.11 the last one, and the iterator.
_Execution = tuple[int, object] | tuple[int, int, object]


class Epochs(StepHooks, trainer.TFEpochIterator):
    """Keras's epoch iterator, extended to report its training position and resume from one."""

    def __init__(
        self, distribute_strategy: tf.distribute.Strategy | None = None, **kwargs: object
    ) -> None:
        kwargs = with_rampable_input(kwargs)
        self.input = kwargs.get("x")
        prepared = prepare_input(kwargs, distribute_strategy)
        arguments = prepared.arguments
        call = current_call()
        has_clients = False
        if call is not None:
            has_clients = runner_of(call.model.distribute_strategy).sync.has_client_data
        self.torch_input = TorchInput(
            arguments.get("x"),
            call,
            group_of(distribute_strategy),
            has_clients=has_clients,
            is_read_once=prepared.route is Route.READ_ONCE,
        )
        self.torch_input.own_batches = prepared.own_batches
        training_input = None
        if call is not None and isinstance(call.epochs, Epochs):  # this is the validation data
            training_input = call.epochs.torch_input
        with self.torch_input.inspecting(training_input), prepared.distributing:
            super().__init__(distribute_strategy, **arguments)
        self.torch_input.attach(self.data_adapter)

        reread = DatasetInfo(arguments.get("x")).reread
        self._distributed_dataset: tf.data.Dataset = for_elastic_steps(
            self._distributed_dataset, distribute_strategy, reread
        )
        self.iterator: object = None  # of the dataset, from the first step on
        self._first = 0
        self._last = 0
        self._length: int | None = None
        self._start: TrainingPosition | None = None
        self._order = BatchOrder(is_split=isinstance(arguments.get("x"), SplitPyDataset))
        self._is_reading = False
        self._enqueuer = getattr(self.data_adapter, "enqueuer", None)
        if getattr(self._distributed_dataset, "has_own_length", False):
            # Keras has counted the steps of the user's dataset, which differ by rank.
            self.data_adapter._dataset = self._distributed_dataset
            self.set_steps(self.data_adapter.num_batches)
        record_epoch_iterator(self)

    def execution(self) -> tuple[int, bool | None]:
        """Returns the number of steps in the current execution, and whether it ends the epoch.

        The second value is None if the epoch's length is unknown.
        """
        # Keras's own count is one too high if the length is unknown.
        steps = self.steps_per_epoch or self.data_adapter.num_batches
        if not steps:
            return self._last - self._first + 1, None
        return min(self._last + 1, steps) - self._first, self._last + 1 >= steps

    def steps_left(self) -> int | None:
        steps = self.steps_per_epoch or self.data_adapter.num_batches
        return steps - self._first if steps else None

    def is_last_step(self) -> bool:
        """Returns whether the step that runs is known to be the epoch's last."""
        if self._length is None:  # once in each epoch, since asking a dataset takes time
            self._length = self.steps_per_epoch or self.data_adapter.num_batches or 0
        return self._first + 1 == self._length

    def set_steps(self, steps: int | None) -> None:
        """Sets the number of steps of the epoch that begins; None if unknown."""
        self._num_batches = steps

    def set_steps_per_epoch(self, steps: int) -> None:
        """Replaces the `steps_per_epoch` that was passed to `fit`."""
        self.steps_per_epoch = steps

    def restart_input(self) -> None:
        """Gives the next epoch a new iterator, even with `steps_per_epoch`."""
        self._current_iterator = None

    def position_between_epochs(self, epoch: int, *, has_begun: bool) -> TrainingPosition:
        """Returns the position before an epoch's first step.

        `has_begun` means that `on_epoch_begin` was called.
        """
        if self._reads_across_epochs():
            order = self._order.current if self._steps_seen else ()
            return TrainingPosition(epoch, 0, self.iterators_made() - 1, self._steps_seen, order)
        return TrainingPosition(epoch, 0, self.iterators_made(), 0)

    def position_within_epoch(self, epoch: int, step: int) -> TrainingPosition:
        """Returns the position before the step that is about to run."""
        read = step
        if self._reads_across_epochs():
            read = self._steps_seen - self.steps_per_execution
        order = self._order.current if read else ()
        return TrainingPosition(epoch, step, self.iterators_made() - 1, read, order)

    def start_at(self, model: keras.Model, epoch: int) -> None:
        """Skips epochs without advancing the data."""
        model._initial_epoch = epoch

    def resume_at(self, model: keras.Model, position: TrainingPosition) -> None:
        """Resumes at a position, with the dataset shuffled as it was then."""
        self.start_at(model, position.epoch)
        self._start = position if position.step or position.read else None
        epochs = position.epoch - (running_fit().arguments.get("initial_epoch") or 0)
        if isinstance(self.data_adapter, PyDatasetAdapter):
            self._order.replay = position.order
            # Keras seeds its shuffle with the epoch, and users reshuffle in these hooks.
            for _ in range(epochs):
                self.data_adapter.py_dataset.on_epoch_begin()
                self.data_adapter.py_dataset.on_epoch_end()
                if hasattr(self.data_adapter, "_epoch"):  # since Keras 3.16
                    self.data_adapter._epoch += 1
        if self.torch_input.is_loader and hasattr(self.data_adapter, "_epoch"):
            self.data_adapter._epoch += epochs  # for a sampler's `set_epoch`
        fast_forward(self._distributed_dataset, running_fit(), position.epoch, position.iterators)
        if position.read and isinstance(self._distributed_dataset, RankDataset):
            self._distributed_dataset.prepare_to_skip()

    @property
    def distributed_dataset(self) -> object:
        return self._distributed_dataset

    def continued_iterator(self) -> object:
        """Returns the iterator that the next epoch will read, or None if it creates its own."""
        return self._current_iterator if self._reads_across_epochs() else None

    def open_iterator(self) -> None:
        """Creates the iterator that is read across epochs, before the first epoch."""
        self._current_iterator = iter(self._distributed_dataset)

    def try_step(self, model: keras.Model) -> None:
        """Runs a step on the first batch, so that the next one is already traced."""
        runner_of(model.distribute_strategy).recovery.wrap_steps(model)
        model.train_function(iter([self._distributed_dataset.first_batch()]))

    def _get_iterator(self) -> Iterable[object]:
        """Skips the iterator that Keras creates at the end of an epoch and replaces unread.

        It is skipped only for arrays, where it does not change the order.
        """
        self.torch_input.end_pass()
        is_unread = self._is_reading and self.steps_per_epoch is None
        self._is_reading = True
        if (
            is_unread
            and isinstance(self.data_adapter, ArrayDataAdapter)
            and isinstance(self._distributed_dataset, RankDataset)
            and not any(map(draws_by_pass, sources(self._distributed_dataset._dataset)))
        ):
            self._distributed_dataset.iterators_made += 1  # checkpoints count it
            return ()
        return super()._get_iterator()

    def _enumerate_iterator(self) -> Iterator[_Execution]:
        call = current_call()
        self._is_reading = False
        self._length = None
        wrap_steps = runner_of(call.model.distribute_strategy).recovery.wrap_steps if call else None
        if isinstance(self.data_adapter, PyDatasetAdapter) and self.data_adapter.shuffle:
            self._order.install()
        self.torch_input.share()
        self._start_workers_on_reader()
        may_read_ahead = self.steps_per_execution == 1 and not forbids_reading_ahead(call)
        for step in self.with_hooks(self._from_position(super()._enumerate_iterator())):
            if call and wrap_steps:  # a callback may have replaced a step function
                wrap_steps(call.model)
            if may_read_ahead and hasattr(self.iterator, "read_ahead"):
                self.iterator.read_ahead()
            yield step

    def _start_workers_on_reader(self) -> None:
        """Lets only rank 0 start a `PyDataset`'s workers, if it reads for all ranks."""
        dataset = self._distributed_dataset
        if self._enqueuer is not None and isinstance(dataset, ReadOnceDataset):
            group = group_of(self._distribute_strategy)
            self.data_adapter.enqueuer = None if group.global_world.rank else self._enqueuer

    def _from_position(self, steps: Iterator[_Execution]) -> Iterator[_Execution]:
        """Skips the steps before the position to resume at."""
        start = self._start
        self._start = None
        for step in steps:
            if start is not None:
                if step[0] < start.step:
                    continue
                self._steps_seen += start.read - start.step
                start = None
            self._first = step[0]
            self._last = self._first + self.steps_per_execution - 1
            self.iterator = step[-1]
            yield step

    def _interrupted_warning(self) -> None:
        # Keras before 3.16 also warns at the regular end of data whose length it did not know.
        if self.steps_per_epoch:
            super()._interrupted_warning()

    def _reads_across_epochs(self) -> bool:
        """Returns whether Keras keeps its iterator between epochs, as with `steps_per_epoch`."""
        return bool(self.steps_per_epoch) and self._current_iterator is not None

    def iterators_made(self) -> int:
        return int(getattr(self._distributed_dataset, "iterators_made", 0))


@patch(
    "`fit` has no hook for its epoch iterator, builds a model by consuming a batch, and builds "
    "its optimizer before a custom step has shown what that trains.",
    targets={
        "keras.src.backend.tensorflow.trainer": ["TFEpochIterator"],
        "keras.Model": ["_maybe_symbolic_build"],
        "keras.optimizers.Optimizer": [
            "load_own_variables",
            "save_own_variables",
            "set_weights",
            "variables",
        ],
    },
)
def patch_epoch_iterator(patch: Patch) -> None:
    """Installs `Epochs`, and builds models from the shapes of a batch."""
    patch.set(trainer, "TFEpochIterator", Epochs)
    build = keras.Model._maybe_symbolic_build

    @start_phase("building the model and the optimizer")
    def build_by_shapes(
        self: keras.Model, iterator: trainer.TFEpochIterator = None, data_batch: object = None
    ) -> None:
        dataset: tf.data.Dataset = getattr(iterator, "_distributed_dataset", None)
        if not hasattr(dataset, "batch_like"):
            build(self, iterator, data_batch)
            return
        # Keras before 3.16 has no such method.
        if hasattr(self, "_get_unbuilt_components") and not any(self._get_unbuilt_components()):
            return

        # A batch of a generator, or of a PyDataset's workers, cannot be read twice.
        may_read = "TFDataset" in type(iterator.data_adapter).__name__
        has_custom_step = type(self).train_step is not keras.Model.train_step
        try:
            with warnings.catch_warnings():
                if has_custom_step:
                    warnings.simplefilter("ignore")
                _build_for_batch(self, build, dataset.batch_like(may_read=may_read))
        except Exception as error:
            # The model's `call` may take other inputs than the training data. Its step then builds
            # what it calls.
            if has_custom_step or _is_made_of_built_models(self):
                return
            # Keras hides the user's error behind the advice to build the model first.
            if type(error) is RuntimeError and error.__context__ is not None:
                raise error.__context__ from None
            raise

    def build_model(
        self: keras.Model, iterator: trainer.TFEpochIterator = None, data_batch: object = None
    ) -> None:
        with postponing_optimizer(self):
            build_by_shapes(self, iterator, data_batch)

    optimizer = keras.optimizers.Optimizer
    patch.set(optimizer, "variables", noting_reads(optimizer.variables))
    patch.set(optimizer, "load_own_variables", building_to_load(optimizer.load_own_variables))
    patch.set(optimizer, "save_own_variables", saving_all_slots(optimizer.save_own_variables))
    patch.set(optimizer, "set_weights", building_to_set(optimizer.set_weights))
    patch.set(keras.Model, "_maybe_symbolic_build", build_model)


def _build_for_batch(model: keras.Model, build: Callable[..., None], shard: object) -> None:
    """Builds a model for the batch size that its step will see, which a layer may store."""
    size = nominal_size(current_call())
    if size is not None and not runner_of(model.distribute_strategy).runs_directly(current_call()):
        declared = iter(declared_sizes(current_call()))

        def of_batch(part: tf.TensorSpec) -> tf.TensorSpec:
            if not isinstance(part, tf.TensorSpec) or not part.shape.rank:
                return part
            length = next(declared, size)
            return tf.TensorSpec([length, *part.shape[1:]], part.dtype)

        with contextlib.suppress(Exception), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            build(model, data_batch=tf.nest.map_structure(of_batch, shard))
            return
    build(model, data_batch=shard)


def _is_made_of_built_models(model: keras.Model) -> bool:
    """Returns whether only the outer model is unbuilt.

    That model is never called: its `train_step` calls the inner ones.
    """
    layers = model._flatten_layers(include_self=False)
    return all(layer.built for layer in layers) and bool(model.variables)
