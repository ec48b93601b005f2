"""Hooks around the epochs and steps of `fit`, for the sync policy and preemption."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TypeVar

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import is_ours
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.split.sources import input_seeds
from tfdist.data.torch_loaders import TorchInput
from tfdist.integration.optimizers.first_use import build_if_any_rank_has
from tfdist.integration.optimizers.scaled_rate import release_rate
from tfdist.preemption.handler import current_handler
from tfdist.preemption.stopping import stopper_of
from tfdist.step.runner import runner_of

_Step = TypeVar("_Step")


def _interruptible(steps: Iterator[_Step]) -> Iterator[_Step]:
    """Yields the steps of `evaluate` or `predict`, and delivers Ctrl-C between them."""
    call = current_call()
    stopper = stopper_of(call.model) if call else None
    for step in steps:
        yield step
        if stopper:
            stopper.end_inference_batch()


class StepHooks:
    """A mixin for Keras's epoch iterators, which reports the progress of `fit` to the strategy."""

    torch_input: TorchInput
    input: object  # what the user has passed, or the rampable dataset of their arrays
    _steps: Iterator[object]
    _is_in_step = False
    _has_stepped = False

    @property
    def distributed_dataset(self) -> object:
        raise NotImplementedError

    def with_hooks(self, steps: Iterator[_Step]) -> Iterator[_Step]:
        """Yields the steps of an epoch, with hooks before the first and around each.

        A callback that ends the epoch skips `end_steps`.
        """
        model = self._fitted_model()
        if model is None:
            yield from _interruptible(steps)
            return

        strategy = model.distribute_strategy
        runner = runner_of(strategy)
        monitor = strategy._coordinator.monitor if is_ours(strategy) else None
        preemption = current_handler()
        if preemption:
            preemption.begin_epoch()
        if is_ours(strategy) and not runner.sync.has_local_steps:
            if not self._has_stepped:
                build_if_any_rank_has(model)
            runner.compare_weights(model)
        self._steps = steps
        num_steps = runner.sync.begin_epoch(model)  # may differ by rank
        if num_steps is not None:
            self.set_steps(num_steps)  # type: ignore[attr-defined]
        data = self.distributed_dataset
        if runner.inputs.wait and isinstance(data, RankDataset) and data._source.repeats_work:
            steps = runner.inputs.wait.watching(steps, skips_first=not self._has_stepped)
        self._has_stepped = True
        for step in steps:
            if monitor:
                monitor.begin_step()
            runner.sync.begin_steps(model)
            self._is_in_step = True
            yield step
            self._is_in_step = False
            runner.sync.end_steps()
            if preemption:
                preemption.end_steps()

    @contextlib.contextmanager
    def catch_stop_iteration(self) -> Iterator[None]:
        """Extends Keras's context around all steps of an epoch; metrics are read after it."""
        has_stopped = False
        with self._reading(), super().catch_stop_iteration():  # type: ignore[misc]
            yield
            # Keras has left its loop early. Unlike `stop_training`, which a thread may set at any
            # time, this is the same on all ranks.
            has_stopped = self._is_in_step
        self._is_in_step = False
        model = self._fitted_model()
        if model is not None:
            release_rate(model)
            stopper = stopper_of(model)
            if stopper:
                stopper.end_train_batches()
            if has_stopped:
                self._report_stop()
            if self.continued_iterator() is None:  # type: ignore[attr-defined]
                self.torch_input.end_pass()
            runner_of(model.distribute_strategy).sync.end_epoch()
            # Pipeline models define this hook.
            if hasattr(model, "tfdist_end_epoch"):
                model.tfdist_end_epoch()

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            with input_seeds(self.distributed_dataset, current_call()):
                yield
        except BaseException:
            release_rate(self._fitted_model())
            if self.torch_input.own_batches is not None:
                self.torch_input.own_batches.close()
            raise

    def finish_steps(self) -> None:
        """Reshuffles the data as after any epoch; Keras skips that if the last step has stopped."""
        next(self._steps, None)

    def _report_stop(self) -> None:
        """Lets callbacks save before Keras ends an epoch that `stop_training` has cut short."""
        call = current_call()
        if call is None or call.callbacks is None:
            return
        for callback in call.callbacks.callbacks:
            if hasattr(callback, "on_stop_training"):
                callback.on_stop_training()

    def _fitted_model(self) -> keras.Model | None:
        """Returns the model that is trained; None in `evaluate` and `predict`."""
        call = current_call()
        if call is not None and call.method == "fit" and call.epochs is self:
            return call.model
        return None
