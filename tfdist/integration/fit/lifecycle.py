"""The object that owns a `fit`, and so the order of all that happens around its steps.

Keras runs the loop. Its callback list (`callback_hooks.py`) and its epoch iterator
(`step_hooks.py`) report each point of the loop to the method of `Fit` that is named here:

```
run                         on_fit_setup; ranks share their seeds; each file gets one writer
  begin_training            on_timing_begin; on_train_begin; a checkpoint is restored
  for each epoch:
    begin_epoch             on_epoch_begin; the previous epoch's checkpoint is written
    before_first_step       signals are taken over; ranks compare their weights; sync.begin_epoch
    for each step:
      before_step           sync.begin_steps
      begin_batch           on_train_batch_begin; the step's learning rate is applied
                            (the step, or sync.take_batch if the policy is asynchronous)
      end_batch             on_train_batch_end; Ctrl-C raises; ranks decide whether to stop
      after_step            sync.end_steps; a preemption saves and exits; skipped if training stops
    after_last_step         on_stop_training after a stop; sync.end_epoch makes all weights equal
                            (validation, also after a stop)
    end_epoch               on_epoch_end; ranks decide whether to stop; a preemption saves and exits
                            (on_train_end)
run                         on_fit_exit; ranks compare their weights
```

`sync` is the strategy's `SyncPolicy`.

An error, Ctrl-C or a preemption skips to `on_fit_exit`, without `on_train_end`. Of these, only
Ctrl-C has ranks compare their weights, just before that hook.

Collectives must run in the same order on all ranks, and checkpoints depend on this order too, so
tests/integration/test_hook_order.py compares it with a stored record.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

import tensorflow as tf

from tfdist._compat.calls import Call, within
from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import last_step, wait_for_callbacks
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import is_ours
from tfdist.integration.fit.convergence import warn_of_known_failures
from tfdist.integration.fit.failures import explaining_errors, is_raised_on_all_ranks, watching
from tfdist.integration.fit.hooks import (
    EpochEndHook,
    ExitHook,
    implements,
    LearningRate,
    PreemptionHook,
    SetupHook,
    StopHook,
    TimingHook,
    TrainingInfo,
)
from tfdist.integration.fit.start_progress import reporting_start, StartProgress
from tfdist.integration.fit.step_functions import step_function_for
from tfdist.integration.fit.timed_callbacks import TimedCallbacks
from tfdist.integration.optimizers.first_use import build_if_any_rank_has
from tfdist.integration.optimizers.pending_gradients import average_pending_gradients
from tfdist.integration.optimizers.scaled_rate import release_rate
from tfdist.integration.rank_zero import unwrap_rank_zero_callbacks
from tfdist.preemption.handler import PreemptionHandler
from tfdist.preemption.stopping import Stopper, stopping_together
from tfdist.state import callback_attributes
from tfdist.state.callback_states import opening_logs_last
from tfdist.state.outside.captures import forget_captures
from tfdist.step.runner import runner_of, StepRunner

_Result = TypeVar("_Result")
_RunCallbacks = Callable[[], None]
"""Calls the current hook of all callbacks, in the order of their list."""

# Keras passes its callback list and its epoch iterator nothing that would lead to this object.
_running: contextvars.ContextVar[Fit | None] = contextvars.ContextVar("tfdist_fit", default=None)


class Fit:
    """One call of `fit`, with its learning rate, stopping, preemption, progress and file writers.

    If a training loop was not started by `run`, this object manages only its learning rate. That
    happens in a custom loop with a `CallbackList`. It also happens in `model.fit(callbacks=[...])`
    if creating one of those callbacks installs the patches, since Python has already looked up the
    unpatched `fit`.
    """

    def __init__(self, call: Call) -> None:
        self._call = call
        self._model = call.model
        self._stopper: Stopper | None = None  # only with other ranks
        self._preemption: PreemptionHandler | None = None
        self._progress: StartProgress | None = None  # only on the chief
        self._savers: list[PreemptionHook] = []
        self._is_first_epoch = False  # a custom loop has a new `Fit` for each hook
        self._started_s = time.perf_counter()

    @classmethod
    def of_call(cls, call: Call) -> Fit:
        """Returns the running `Fit` of a call, or a new one if that call has none."""
        fit = _running.get()
        return fit if fit is not None and fit._call is call else cls(call)

    @classmethod
    def of_callbacks(cls, callbacks: keras.callbacks.CallbackList) -> Fit:
        """Returns the running `Fit` that calls these callbacks, or a new one if none does."""
        fit = _running.get()
        if fit is not None and fit._call.callbacks is callbacks:
            return fit
        return cls(Call("fit", getattr(callbacks, "model", None), {"callbacks": callbacks}))

    def run(self, train: Callable[[], _Result]) -> _Result:
        """Runs Keras's `fit`. This is a collective: every rank must call it."""
        strategy = self._model.distribute_strategy
        preflight = strategy.preflight if is_ours(strategy) else None
        with watching(self._call) as announce, self._supervising():
            self._set_up()
            self._is_first_epoch = True
            if preflight:
                preflight.before_fit(self._call.arguments)
            with within(self._call), contextlib.ExitStack() as files:
                try:
                    with explaining_errors(strategy), step_function_for(self._call):
                        if getattr(self._model, "train_function", None) is None:
                            forget_captures(self._model)
                        files.enter_context(self._writing_files())
                        result = train()
                        files.close()
                except BaseException as error:
                    # After Ctrl-C all ranks get here, and can gather what the script may save.
                    is_shared = is_raised_on_all_ranks(error, self._model)
                    # Otherwise the others may wait for this rank. They are told before `files`
                    # closes, since `on_fit_exit` waits for a checkpoint that is being written.
                    if not is_shared:
                        if preflight:
                            self._runner.sync.on_fit_error(error)
                        announce(error)
                    if preflight:
                        preflight.after_fit(self._model, completed=is_shared)
                    raise
                if preflight:
                    preflight.after_fit(self._model, completed=True)
        return result

    def begin_training(self, run_callbacks: _RunCallbacks, logs: object) -> None:
        """Runs `on_train_begin`."""
        if self._progress:
            self._progress.begin_callbacks()
        timers = [
            callback.on_timing_begin(self._callbacks, self._started_s)
            for callback in self._callbacks
            if implements(callback, TimingHook)
        ]
        if timers:
            self._call.callbacks.callbacks = TimedCallbacks(self._callbacks, timers)
        with opening_logs_last(self._callbacks, logs):
            run_callbacks()

    def begin_epoch(self, run_callbacks: _RunCallbacks, epoch: int) -> None:
        """Runs `on_epoch_begin`, in which callbacks see the base learning rate."""
        if rate := self._learning_rate():
            rate.begin_epoch()
        run_callbacks()
        if self._stopper:
            self._stopper.begin_epoch(int(epoch))
        if self._is_first_epoch:  # callbacks know the batch size only now
            self._is_first_epoch = False
            warn_of_known_failures(self._call.callbacks, int(epoch))

    def before_first_step(self, *, is_first_epoch: bool) -> int | None:
        """Runs before an epoch's first step.

        Returns:
            The number of steps that this rank takes, if other ranks take more or fewer; else None.
        """
        # Signals are taken over only now, since nothing can be lost earlier, and `on_train_begin`
        # may install handlers. There are no callbacks yet if Keras reads a batch to build the
        # model, as it does under other strategies.
        if self._preemption and self._call.callbacks is not None:
            self._savers = [
                callback
                for callback in self._callbacks
                if implements(callback, PreemptionHook)
                and getattr(callback, "handle_signals", True)
            ]
            self._preemption.take_signals(saves=bool(self._savers))
        # A callback may have changed the weights, or restored the optimizer, on some ranks only.
        if is_ours(self._model.distribute_strategy) and not self._runner.sync.has_local_steps:
            if is_first_epoch:
                build_if_any_rank_has(self._model)
            self._runner.compare_weights(self._model)
        return self._runner.sync.begin_epoch(self._model)

    def before_step(self) -> None:
        """Runs before `begin_batch`."""
        strategy = self._model.distribute_strategy
        if is_ours(strategy):
            strategy._coordinator.monitor.begin_step()
        self._runner.sync.begin_steps(self._model)

    def begin_batch(self, run_callbacks: _RunCallbacks) -> None:
        """Runs `on_train_batch_begin`, and then applies the rate that the callbacks have chosen."""
        rate = self._learning_rate()
        with rate.in_batch_hooks() if rate else contextlib.nullcontext():
            if self._progress:
                self._progress.begin_step(self._model)
            run_callbacks()
        if rate:
            rate.begin_step()
        if self._stopper and self._runner.sync.is_asynchronous:  # another rank may take this step
            self._replace_next_step(lambda batches: self._runner.sync.take_batch(next(batches)))

    def hand_batch(self, batch: object) -> None:
        """Has the step that begins train on a batch that was already read from its iterator."""
        step = self._model.train_function
        self._replace_next_step(lambda batches: step(iter([batch])))

    def end_batch(self, run_callbacks: _RunCallbacks, batch: int) -> None:
        """Runs `on_train_batch_end`, and decides what Keras then reads as `stop_training`."""
        rate = self._learning_rate()
        if rate:
            rate.end_step()
        with rate.in_batch_hooks() if rate else contextlib.nullcontext():
            if self._progress:
                self._progress.finish()
            run_callbacks()
            if self._stopper:
                step = last_step(int(batch), self._model)
                self._stopper.end_train_batch(step, before_ctrl_c=self._synchronize_early)

    def after_step(self) -> None:
        """Runs after `end_batch`, unless Keras has left its loop for `stop_training`."""
        self._runner.sync.end_steps()
        if self._preemption and self._preemption.is_due_after_step():
            self._save_and_exit(self._preemption)

    def after_last_step(self, *, has_stopped: bool, end_input: Callable[[], None]) -> None:
        """Runs after an epoch's last step, before Keras reads the metrics and validates.

        Args:
            has_stopped: Whether `stop_training` has ended the steps; the same on all ranks.
            end_input: Ends the pass over the data.
        """
        release_rate(self._model)
        if self._stopper:
            self._stopper.end_train_batches()
        # This is saved first, since the rest ends the epoch as if it were complete.
        if has_stopped:
            for callback in self._callbacks:
                if implements(callback, StopHook):
                    callback.on_stop_training()
        end_input()
        self._synchronize()

    def end_epoch(self, run_callbacks: _RunCallbacks, epoch: int) -> None:
        """Runs `on_epoch_end`, and decides whether another epoch follows."""
        if rate := self._learning_rate():
            # Callbacks save the base rate, and momentum that is corrected for the next epoch.
            rate.end_epoch()
            rate.look_ahead(epoch + 1)
        if self._progress:
            self._progress.finish()  # a federated client may have had no step
        run_callbacks()
        if self._stopper:
            self._stopper.end_epoch()
        if self._preemption and self._preemption.is_due():
            # A thread may set this rank's own flag after the ranks have decided.
            stops = self._stopper.decision if self._stopper else self._model.stop_training
            # A `fit` that stops early anyway runs to its end, or a restart would train on.
            if not stops:
                self._save_and_exit(self._preemption)

    def _replace_next_step(self, replacement: Callable[[Iterator[object]], object]) -> None:
        """Has Keras call `replacement` once in place of `train_function`.

        Keras's step reads its own batch from an iterator, which cannot take a batch back, and
        there is no hook between reading a batch and training on it.
        """
        model = self._model
        step = model.train_function

        def call_once(batches: Iterator[object]) -> object:
            model.train_function = step  # first, since `replacement` may call it or raise
            return replacement(batches)

        model.train_function = call_once

    def _set_up(self) -> None:
        for callback in tf.nest.flatten(self._call.arguments.get("callbacks")):
            if implements(callback, SetupHook):
                with within(self._call):
                    callback.on_fit_setup()

    def _save_and_exit(self, preemption: PreemptionHandler) -> None:
        """Ends a preempted job, unless the ranks that were not preempted can continue."""
        wait_for_callbacks(self._call.callbacks)
        if self._runner.recovery.remove_preempted():
            return
        # The sync policy's epoch does not end, so that a resumed run continues its round.
        self._complete_model()
        for saver in self._savers:
            saver.on_preemption()
        preemption.exit(has_saved=bool(self._savers))

    def _synchronize_early(self) -> None:
        """Gives all ranks the same complete model after Ctrl-C, so that the script can save it.

        `after_last_step` normally does that, but Ctrl-C skips it.
        """
        wait_for_callbacks(self._call.callbacks)
        self._synchronize()

    def _synchronize(self) -> None:
        """Gives all ranks the same complete model."""
        self._runner.sync.end_epoch()
        self._complete_model()
        average_pending_gradients(self._model)

    def _complete_model(self) -> None:
        if implements(self._model, EpochEndHook):
            self._model.tfdist_end_epoch()

    @contextlib.contextmanager
    def _supervising(self) -> Iterator[None]:
        """Creates the parts of this `fit`, and makes it the running one."""
        strategy = self._model.distribute_strategy
        with contextlib.ExitStack() as stack:
            stack.callback(_running.reset, _running.set(self))
            self._stopper = stack.enter_context(stopping_together(self._call))
            if is_ours(strategy):
                coordinator = strategy._coordinator
                self._progress = stack.enter_context(reporting_start(is_chief=strategy.is_chief))
            else:
                coordinator = Coordinator(LocalControlPlane())  # one process is preempted too
            self._preemption = PreemptionHandler(self._call, coordinator)
            stack.enter_context(self._preemption.running())
            yield

    @contextlib.contextmanager
    def _writing_files(self) -> Iterator[None]:
        """Gives each file one writer, and runs `on_fit_exit`, in which background writes finish."""
        # Imported late because it subclasses Keras: see `_compat/keras_version.py`.
        from tfdist.integration.fit.file_callbacks import assigning_writers

        unwrap_rank_zero_callbacks(self._call.arguments)
        try:
            with assigning_writers(self._call):
                yield
        finally:
            for callback in self._callbacks:
                if implements(callback, ExitHook):
                    callback.on_fit_exit()
            callback_attributes.end(self._callbacks)

    def _learning_rate(self) -> LearningRate | None:
        """Returns the rate that this loop's learning rate callbacks set together.

        Returns None if there are no such callbacks, or if an outer callback list is already running
        their batch hooks.
        """
        callbacks = self._call.callbacks
        rate = TrainingInfo(getattr(callbacks, "model", None)).learning_rate
        if rate is None or rate.is_in_hooks:  # lists may be nested
            return None
        return rate if rate.params is getattr(callbacks, "params", None) else None

    @property
    def _callbacks(self) -> list[keras.callbacks.Callback]:
        return [] if self._call.callbacks is None else self._call.callbacks.callbacks

    @functools.cached_property
    def _runner(self) -> StepRunner:
        return runner_of(self._model.distribute_strategy)
