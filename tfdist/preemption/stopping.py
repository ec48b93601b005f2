"""Ends a Keras method at the same step on all ranks, for `stop_training` and Ctrl-C."""

from __future__ import annotations

import contextlib
import contextvars
import sys
from collections.abc import Callable, Iterator

from tfdist._compat.calls import Call
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import is_ours
from tfdist.preemption.ctrl_c import DeferredCtrlC
from tfdist.step.runner import runner_of

_current: contextvars.ContextVar[Stopper | None] = contextvars.ContextVar(
    "tfdist_stopper", default=None
)


class Stopper:
    """Decides for all ranks whether a `fit`, `evaluate` or `predict` continues.

    ```
    stop_training after a step, on all ranks    a `StopVote` shows that, and they stop there
    stop_training after a step, on some ranks   the others have begun the next step; the next
                                                barrier carries the flag, and all stop after it
    stop_training after an epoch                a barrier carries the flag
    Ctrl-C                                      the next barrier carries it, and after that step
                                                all ranks run their SIGINT handler
    ```

    Attributes:
        call: The method that runs.
        ctrl_c: Shared with the methods that run within this one, such as validation.
        decision: The value that `fit` reads as `stop_training`; None until its first step.
    """

    def __init__(self, call: Call, coordinator: Coordinator) -> None:
        self.call = call
        self.decision: bool | None = None
        self._coordinator = coordinator
        self._vote = coordinator.monitor.stop_vote
        self._runner = runner_of(call.model.distribute_strategy)
        self._epoch = 0
        self._is_stepping = False

        self._outer: Stopper | None = None
        self.ctrl_c: DeferredCtrlC = DeferredCtrlC(coordinator)
        outer = _current.get()
        if outer is not None and outer._coordinator is coordinator:
            self._outer = outer
            self.ctrl_c = outer.ctrl_c

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Makes this the current stopper while its method runs."""
        with contextlib.ExitStack() as stack:
            stack.callback(_current.reset, _current.set(self))
            if self._outer is None:
                stack.enter_context(self.ctrl_c.deferring())
            if not self._runner.group.is_joining:
                self.ctrl_c.install()
            if self.call.method == "fit":
                stack.enter_context(self._own_stop_flags())
            yield

    def begin_epoch(self, epoch: int) -> None:
        """Runs after all `on_epoch_begin` hooks."""
        self._epoch = epoch
        self._is_stepping = True
        self.ctrl_c.install()

    def end_train_batch(self, batch: int, before_ctrl_c: Callable[[], None]) -> None:
        """Decides whether the epoch ends. Every rank calls it, after all `on_train_batch_end`.

        If a rank has got Ctrl-C, all call `before_ctrl_c`, and then their SIGINT handler.
        """
        coordinator = self._coordinator
        sync = self._runner.sync
        if sync.is_asynchronous:  # the server tells the other ranks, which are at other batches
            self.decision = bool(self.call.model.stop_training)
            return
        # Within a federated round, a rank may have finished its clients.
        if not sync.has_client_data:
            if sync.has_local_steps:
                self._share_flags_of_local_step()
            self.ctrl_c.deliver(before_ctrl_c)

        if coordinator.is_any_stopping:
            self._stop()
        elif coordinator.is_stopping or not self.call.model.stop_training:
            self._vote.decline(self._epoch, batch)
            self.decision = False
        elif self._vote.is_unanimous(self._epoch, batch, lambda: coordinator.request("")):
            self._stop()
        else:
            coordinator.is_stopping = True
            # Callbacks that act on the flag should do so when training does stop.
            self.call.model.stop_training = False
            self.decision = False

    def end_train_batches(self) -> None:
        """Runs after this rank's last step of an epoch."""
        self._is_stepping = False
        self._vote.decline(self._epoch, sys.maxsize)
        # No step is left to postpone a stop to, and `on_epoch_end` may read or clear the flag.
        if self._coordinator.is_stopping:
            self._coordinator.is_stopping = False
            self.call.model.stop_training = True

    def end_inference_batch(self) -> None:
        """Delivers Ctrl-C after a step of `evaluate` or `predict`. Every rank must call it."""
        # Within an epoch, `fit` has to synchronize the model first.
        if self._outer is None or not self._outer._is_stepping:
            self.ctrl_c.deliver()

    def end_epoch(self) -> None:
        """Decides whether `fit` ends, after all `on_epoch_end` hooks.

        This is a collective: every rank must call it.
        """
        stops = self._does_any_rank_stop()
        if self._coordinator.is_any_interrupted:
            self.ctrl_c.deliver()
            stops = self._does_any_rank_stop()  # a handler may have set the flag
        if stops:
            self._stop()
        else:
            self.decision = False

    def _does_any_rank_stop(self) -> bool:
        stops = bool(self.call.model.stop_training)
        return bool(self._coordinator.barrier("fit: end an epoch", int(stops)))

    def _stop(self) -> None:
        # Only the model's flag remains, which `on_epoch_end` may clear to continue training.
        self._coordinator.is_stopping = False
        self._coordinator.is_any_stopping = False
        self.call.model.stop_training = True
        self.decision = True

    def _share_flags_of_local_step(self) -> None:
        """Runs a barrier between local steps if a rank has a flag to share, such as Ctrl-C.

        The next regular barrier, at the end of the round of local steps, may be minutes away.
        """
        coordinator = self._coordinator
        if coordinator.monitor.end_local_step(wants_barrier=coordinator.has_unshared_flag):
            coordinator.barrier("stop between local steps")

    @contextlib.contextmanager
    def _own_stop_flags(self) -> Iterator[None]:
        """Keeps a pending stop from reaching a later `fit`, or one that a callback runs."""
        coordinator = self._coordinator
        was_stopping = coordinator.is_stopping
        was_any_stopping = coordinator.is_any_stopping
        coordinator.is_stopping = False
        coordinator.is_any_stopping = False
        try:
            yield
        finally:
            coordinator.is_stopping = was_stopping
            coordinator.is_any_stopping = was_any_stopping


@contextlib.contextmanager
def stopping_together(call: Call) -> Iterator[Stopper | None]:
    """Encloses a Keras method, and yields its stopper; None if no other ranks take part in it."""
    strategy = call.model.distribute_strategy
    if not is_ours(strategy) or not runner_of(strategy).group.global_world.has_peers:
        yield None
        return
    stopper = Stopper(call, strategy._coordinator)
    with stopper.running():
        yield stopper


def stopper_of(model: object) -> Stopper | None:
    """Returns the stopper of a model's running method; None if no other ranks take part in it."""
    stopper = _current.get()
    if stopper is not None and stopper.call.model is model:
        return stopper
    return None
