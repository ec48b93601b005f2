"""Decides where a preempted `fit` stops, and ends the job there."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator
from typing import NoReturn

from tfdist._compat.calls import Call
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.cluster.launch import PREEMPTED
from tfdist.cluster.outcome import record_outcome
from tfdist.comm.coordinator import Coordinator
from tfdist.preemption.signals import DeferredSignals
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
# Set if an error has ended a preempted `fit`. It is process-wide, as the signal was.
_is_unanswered = threading.Event()


class PreemptionHandler:
    """Stops all ranks of one `fit` after the same step.

    ```
    a signal          sets a flag on its rank, once the main thread is back from TensorFlow
    the next barrier  carries the flag to all ranks
    that step's end   callbacks save in `on_preemption`, and `fit` raises SystemExit
    ```

    A job that has nothing to save and is not elastic keeps its signals as they are. If a signal has
    arrived, but an error ends the `fit` first and the script catches that error, the next `fit` is
    preempted instead.
    """

    def __init__(self, call: Call, coordinator: Coordinator) -> None:
        self._call = call
        self._coordinator = coordinator
        self._runner = runner_of(call.model.distribute_strategy)
        self._signals = DeferredSignals(lambda: setattr(coordinator, "is_preempted", True))
        self._is_active = False
        self._has_earlier_signal = False
        self._stops_within_epoch = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Encloses `fit`, and restores the signals afterwards."""
        try:
            yield
            if self._has_signal or (self.is_due() and not self._coordinator.is_elastic):
                _log.warning(
                    "Preempted as `fit` ended: exiting with code %d. Restart the script to run "
                    "the rest of it.",
                    PREEMPTED,
                )
                record_outcome("interrupted", only_after="saving")
                self._raise_exit()
        except Exception:
            if self._has_signal:
                _is_unanswered.set()
            raise
        finally:
            try:
                self._signals.release()
            finally:
                if self._is_active:
                    self._coordinator.is_preempted = False
                    self._coordinator.is_any_preempted = False

    def take_signals(self, *, saves: bool) -> None:
        """Installs the signal handlers, if a callback `saves` or the job is elastic."""
        self._is_active = saves or self._coordinator.is_elastic
        if self._is_active:
            self._signals.install(over_handlers=saves)
            if _is_unanswered.is_set():
                _is_unanswered.clear()
                self._has_earlier_signal = self._coordinator.is_preempted = True
            # Ranks that are not at the same step would miss the decision.
            sync = self._runner.sync
            self._stops_within_epoch = not (sync.has_client_data or sync.is_asynchronous)

    def is_due(self) -> bool:
        """Returns whether all ranks know of a preemption."""
        if not self._is_active:
            return False
        if self._coordinator.is_any_preempted:
            return True
        # A single rank need not wait for a barrier to spread the signal.
        return self._coordinator.is_preempted and self._runner.group.global_world.size == 1

    def is_due_after_step(self) -> bool:
        """Returns whether training must stop after the step that has just ended."""
        if not self._stops_within_epoch or not self.is_due():
            return False
        # An epoch's last step is saved with the epoch, or resuming would have to replay it.
        _, ends_epoch = self._call.epochs.execution()
        accumulated, _ = batches_of_update(self._call.model.optimizer)
        return not ends_epoch and not accumulated

    def exit(self, *, has_saved: bool) -> NoReturn:
        """Raises `SystemExit` on all ranks. This is a collective: every rank must call it."""
        if self._coordinator.is_elastic:
            record_outcome("interrupted")
        if self._runner.group.rank == 0:
            saved = "Restart the script to resume from the checkpoint."
            lost = "CheckpointAndResume would have saved the training."
            _log.warning(
                "Preempted: exiting with code %d. %s", PREEMPTED, saved if has_saved else lost
            )
        # Launchers kill all ranks when the first exits.
        self._coordinator.barrier("exit after a preemption")
        self._runner.recovery.leave()
        self._raise_exit()

    @property
    def _has_signal(self) -> bool:
        return bool(self._signals.received) or self._has_earlier_signal

    def _raise_exit(self) -> NoReturn:
        self._signals.ignore_at_exit()
        raise SystemExit(PREEMPTED)
