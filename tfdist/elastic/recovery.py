"""The recovery component of elastic training."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import pathlib
import secrets
from collections.abc import Callable
from typing import cast, TYPE_CHECKING

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import is_running
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import training_variables_of
from tfdist.cluster.launch import JOINED, LEFT_OUT, min_ranks, STATE_REFUSED
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.membership import Membership
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.reducers.background import BackgroundReducer
from tfdist.comm.reducers.base import BucketReducer
from tfdist.comm.reducers.selection import Planner
from tfdist.comm.serialization import Codec, dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.compatibility import Feature, Features
from tfdist.elastic.control_plane import ElasticControlPlane
from tfdist.elastic.departures import Departures
from tfdist.elastic.precompile import precompile
from tfdist.elastic.replay import ReplayableStep, Transaction
from tfdist.elastic.residuals import Residuals
from tfdist.elastic.retry import Operation, Retrier
from tfdist.elastic.script_progress import ScriptProgress
from tfdist.errors import UnsupportedError, UsageError
from tfdist.integration.fit.timed_callbacks import HelperInfo
from tfdist.integration.optimizers.adoption import patch_out_of_place_updates
from tfdist.plans.cost import Link, Network
from tfdist.state.outside.derive import OutsideState
from tfdist.step.runner import StepRunner

if TYPE_CHECKING:
    from tfdist.elastic.join import JoinCallback

_log = logging.getLogger(__name__)
_NETWORK_CODECS = {
    kind.__name__: Codec(kind, lambda value: vars(value).values(), kind) for kind in (Link, Network)
}


class ElasticRecovery(ScriptProgress):
    """Replays the step in which a rank was lost among the remaining ranks, and lets workers join.

    It implements the `Job` protocol, through which its `Retrier` reconfigures the job.
    """

    can_repair = True

    def __init__(
        self,
        communicator: Communicator,
        control: ControlPlane,
        runner: StepRunner,
        coordinator: Coordinator,
        exact_reducer: BucketReducer,
        algorithm: str,
    ) -> None:
        super().__init__(cast(Membership, communicator.backend.members))
        self._runner = runner
        self._group = runner.group
        self._state = runner.state
        self._coordinator = coordinator
        self._control = communicator.control
        self._elastic_control = cast(ElasticControlPlane, control)
        self._reducer = cast(BackgroundReducer, exact_reducer)
        # A backend without a transport has its own all-reduce.
        self._planner: Planner | None = None
        if communicator.backend.transport is not None:
            self._planner = Planner(communicator, algorithm)
        self._on_reconfigure: Callable[[ControlPlane], None] = lambda control: None
        self._callback: JoinCallback | None = None
        self._awaits_state = False
        self._has_stepped = False
        self._precompiles = False
        self._retrier = Retrier(communicator.control, self.members, self)
        self._elastic_control.retrier = self._retrier

        coordinator.has_join_request = self._published.answer
        if self.is_joining:
            runner.group.first_random_stream = secrets.randbits(20)  # the other ranks keep theirs
        if self.is_joining and self._planner is not None:
            alone = Topology(("alone",), (self._group.active_world.num_local,))
            self._reducer.reconfigure(self._planner.all_reduce_for(alone))
        patch_out_of_place_updates()
        is_mpi = communicator.backend.name == "mpi"
        self._departures = Departures(
            self.members,
            self._group,
            coordinator,
            lambda: (self._num_fits, self.num_committed),
            lambda: min_ranks(os.environ),
            is_mpi=is_mpi,
            recoverables=runner.state.recoverables,
        )
        self._residuals = Residuals(runner, self.members, self._control)

    @property
    def size(self) -> int:
        return self._group.global_world.size

    def run_step(self, step: Callable[[], object], model: keras.Model, *, trains: bool) -> object:
        """Runs a step of a model, and replays it if a rank is lost in it."""
        variables = functools.partial(_replicated_state, model)
        for state in self._state.recoverables:
            step = state.replayable(step, model if trains else None)
        if not trains:
            return self._retrier.run(Transaction(step, self._state, variables, allows_join=False))
        self._residuals.track(model)
        if not self._has_stepped:
            self._has_stepped = True
            self._precompiles = True
            self._departures.limit_stalls()
            for state in self._state.recoverables:
                state.begin_training(model)
        pending = self._runner.sync.pending_steps
        if pending is None:
            self._before_step()
            step = functools.partial(self._train_step, step, model)
            return self._retrier.run(
                Transaction(
                    step, self._state, variables, allows_join=True, residuals=self._residuals
                )
            )
        if self._runner.sync.has_client_data:  # ranks with less data may wait for a whole round
            self.members.mesh.send_heartbeat()
        if not pending:  # workers can join only while all ranks have the same weights
            self._retrier.admit()
            self.repair()
        self._before_step()
        return step()

    def _before_step(self) -> None:
        for state in self._state.recoverables:
            state.before_step()

    def _hand_over(self, is_leaving: bool) -> None:
        for state in self._state.recoverables:
            state.hand_over(is_leaving=is_leaving)

    def needs_repair(self, *, include_pending: bool = False) -> bool:
        def vote() -> bool:
            if self._coordinator.barrier("check for lost ranks", self._group.is_cut_off):
                return True
            is_pending = self.has_join_requests() or self._coordinator.is_any_preempted
            return include_pending and is_pending

        return bool(self._group.repairable) and self._retrier.run(Operation(vote))

    def repair(self) -> None:
        def reconnect() -> None:
            self._end_if_too_few()
            for state in self._state.recoverables:
                state.repair()
            self._hand_over(is_leaving=False)
            for name in self._group.repairable:
                self._group.connect(name)

        while self.needs_repair():  # a rank that misses the end of one is broken again
            self.commit(reconnect, list)

    def _train_step(self, step: Callable[[], object], model: keras.Model) -> object:
        """Runs one attempt of a training step."""
        # These calls cannot run in `reconfigure`, where a lagging rank still has another step's
        # shards.
        self._end_if_too_few()
        for state in self._state.recoverables:
            state.rebalance()

        result = step()
        if self._precompiles:  # afterwards, since a first step may create variables
            self._precompiles = False
            precompile(step, model, self._runner, min_ranks(os.environ) or 1)
        return result

    def wrap_steps(self, model: keras.Model) -> None:
        for name in ("train_function", "test_function", "predict_function"):
            if not isinstance(getattr(model, name, None), ReplayableStep | None):
                setattr(model, name, ReplayableStep(model, name, self))

    @property
    def features(self) -> Features:
        return {Feature.ELASTIC: True}

    @property
    def num_committed(self) -> int:
        return self._retrier.num_committed

    @property
    def regroup_s(self) -> float:
        return self._retrier.reconfigure_s

    def counters(self) -> dict[str, float]:
        return {
            "ranks": float(self._group.active_world.size),
            "regroup_s": self.regroup_s,
        }

    def exit_if_evicted(self) -> None:
        self.members.exit_if_evicted()

    def commit(
        self, operation: Callable[[], None], variables: Callable[[], list[tf.Variable]]
    ) -> None:
        self._retrier.run(
            Transaction(
                operation, self._state, variables, allows_join=False, residuals=self._residuals
            )
        )

    @property
    def has_just_joined(self) -> bool:
        return self._callback is not None and self._callback.has_just_joined

    def join(self, model: keras.Model) -> None:
        for state in self._state.recoverables:
            state.join(model)
        self._awaits_state = True
        self._elastic_control.plain = self._control
        self._retrier.join()
        self._awaits_state = False
        if os.environ.get(JOINED):
            pathlib.Path(os.environ[JOINED]).touch()

    def wrap_callbacks(
        self,
        callbacks: list[keras.callbacks.Callback],
        on_reconfigure: Callable[[ControlPlane], None],
    ) -> list[keras.callbacks.Callback]:
        # Imported late because it subclasses Keras: see `_compat/keras_version.py`.
        from tfdist.elastic.join import JoinCallback

        self._callback = JoinCallback(self)
        self._on_reconfigure = on_reconfigure
        hooks = {
            "on_train_begin": self._callback.join,
            "on_train_batch_begin": self._callback.begin_first_step,
        }
        last = keras.callbacks.LambdaCallback(**hooks)
        HelperInfo.owner.put(last, self._callback)
        return [self._callback, *callbacks, last]

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        self._departures.begin_fit()

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        if completed:  # an evicted rank may have finished on messages that were sent before
            self.exit_if_evicted()
        self._departures.end_fit(completed=completed)

    def on_fit_ready(self, arguments: dict[str, object]) -> None:
        self._has_stepped = False
        self._callback = None
        super().on_fit_ready(arguments)
        self._end_if_too_few()

    def is_active(self) -> bool:
        # Before the first step, a rank may have loaded state that the others do not have yet.
        return is_running() and self._has_stepped

    def has_join_requests(self) -> bool:
        return self._coordinator.has_join_requests

    def stop(self) -> None:
        self._group.disconnect()
        if self._planner is not None:
            self._reducer.stop()

    def reconfigure(self) -> None:
        control = self._control
        self._precompiles = False
        hosts = control.all_gather_host_names()
        devices = control.all_gather_array(np.array([self._group.active_world.num_local]))
        topology = Topology(hosts, tuple(devices.tolist()))
        self._group.reconfigure(World(control.rank, topology, is_elastic=True))
        self._coordinator.reconfigure()
        self._runner.initial_values.assignments.skip_comparison()
        if self._residuals.reconfigure() or self._group.has_constants:
            self.num_retraces += 1
        self._group.has_constants = False
        if self._planner is not None:
            # Joining workers have not measured the network.
            network = control.broadcast_bytes(dumps(self._planner.network, _NETWORK_CODECS))
            self._planner.network = cast(Network | None, loads(network, _NETWORK_CODECS))
            self._reducer.reconfigure(self._planner.all_reduce_for(topology))
        # With local steps, each rank keeps its own metric totals until the round ends.
        if not self._runner.sync.steps:
            self._state.redistribute_metrics()
        self._departures.record()
        # Notify even after `fit` has ended: the lost rank may have been writing the last
        # checkpoint.
        self._on_reconfigure(control)
        # A checkpoint needs all shards to be of the same step.
        has_shards = any(state.has_shards for state in self._state.recoverables)
        if self._retrier.is_aligned or not has_shards:
            self._end_if_too_few()

    def _end_if_too_few(self) -> None:
        self._departures.end_if_too_few(
            lambda: self._callback is not None and self._callback.save()
        )

    def remove_preempted(self) -> bool:
        return self._departures.remove_preempted(self._hand_over)

    def leave(self) -> None:
        self.members.mesh.leave_group()

    def transfer_state(self) -> None:
        control = self._control
        callback = self._callback
        self._precompiles = True
        if callback is None:
            raise UsageError("Workers can join only during `fit`.")

        message = b""
        if control.rank == 0:
            try:
                progress = self._num_fits, self._prepared, callback.job_state()
                message = dumps(progress, TENSOR_CODECS)
            except UnsupportedError as error:
                message = dumps(str(error))
        received = loads(control.broadcast_bytes(message), TENSOR_CODECS)
        if isinstance(received, str):
            self._refuse_workers(received)
            return
        num_fits, self._prepared_by_others, state = cast(
            tuple[int, int, dict[str, object]], received
        )
        if num_fits != self._num_fits:
            _log.error("This worker cannot join: the job has started another `fit` meanwhile.")
            raise SystemExit(LEFT_OUT)
        # Only the worker knows which of rank 0's callbacks it has.
        if self._awaits_state and (reason := callback.why_incomplete(state)):
            self._refuse_workers(reason)

        for recoverable in self._state.recoverables:
            recoverable.admit(callback.model)
        self._residuals.admit(callback.model, is_joining=self._awaits_state)
        with contextlib.ExitStack() as stack:
            variables = _replicated_state(callback.model)
            for recoverable in self._state.recoverables:
                stack.enter_context(recoverable.sharing_state())
                variables += recoverable.variables()
            if self._awaits_state:
                self._state.receive(variables, control, 0)
                callback.load_job_state(state)
            else:
                self._state.send(variables, self._state.values_of(variables), control, 0)
        self._runner.initial_values.assignments.admit(_replicated_state(callback.model))
        self._runner.initial_values.forget_optimizer_state(callback.model)

    def _refuse_workers(self, reason: str) -> None:
        """Ends the joining workers.

        The other ranks notice that in a barrier, and continue as after any loss.
        """
        if self._awaits_state or self._control.rank == 0:
            _log.error("A worker cannot join, and training continues without it. %s", reason)
        if self._awaits_state:
            os._exit(STATE_REFUSED)  # exit handlers would communicate with the job
        self._control.all_gather_array(np.zeros(1, np.int8))


def _replicated_state(model: keras.Model) -> list[tf.Variable]:
    """Returns the variables that a rank receives when it joins or catches up."""
    return [*training_variables_of(model), *OutsideState.of_steps(model).variables]
