"""A strategy whose ranks may become fewer, and more, while it trains."""

from __future__ import annotations

import atexit
import json
import logging
import os
import pathlib
import pickle
import secrets
import sys
from collections.abc import Callable
from typing import Any, TYPE_CHECKING

import numpy as np

from tfdist._compat.calls import is_running
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import training_variables_of
from tfdist.cluster.launch import FAILED_AFTER, JOINED, LEFT_OUT, MIN_RANKS, NOBODY_LEFT, SAVES, TOO_FEW
from tfdist.cluster.settings import differences
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.reducers.selection import Planner
from tfdist.compatibility import Feature, Features
from tfdist.data.datasets.iteration_count import iteration_count, replay_iterations
from tfdist.elastic.replay import wrap_steps
from tfdist.elastic.retry import Operation, Retrier
from tfdist.errors import RankMismatchError
from tfdist.integration.optimizers.adoption import keep_old_values
from tfdist.state.seeds import seeds_now, use_seeds
from tfdist.state.store import Snapshot, StateStore
from tfdist.step.components import Recovery
from tfdist.step.runner import StepRunner

if TYPE_CHECKING:
    from tfdist.elastic.join import JoinCallback

_log = logging.getLogger(__name__)


class ElasticRecovery(Recovery):
    """Lets the ranks that are left go on with the step in which one was lost, and others join them.

    Attributes:
        members: Who is there.
        traced: How often graphs had to be built anew, since the numbers of ranks were in them.
        skips: Whether the `fit` that begins is over for the others.
        has_trained: Whether the last `fit` has come to its end.
    """

    is_elastic = True
    # For `JoinCallback`, which knows Keras only.
    iteration_count, replay_iterations = staticmethod(iteration_count), staticmethod(replay_iterations)

    def __init__(
        self,
        communicator: Communicator,
        control: Any,
        runner: StepRunner,
        coordinator: Coordinator,
        exact_reducer: Any,
        algorithm: str,
    ) -> None:
        self._group, self.state, self._coordinator, self._sum = runner.group, runner.state, coordinator, exact_reducer
        self._runner, self._communicator, self._elastic_control = runner, communicator, control
        self.members: Any = communicator.backend.members
        # An engine without a transport sums by itself.
        self._planner = Planner(communicator, algorithm) if communicator.backend.transport is not None else None
        self._take_over: Callable[[ControlPlane], None] = lambda control: None
        self._known: dict[str, str] = {}  # what guests may ask for before they join
        self._place: JoinCallback | None = None
        self._joins = self.skips = self._has_begun = self.has_trained = False
        self.traced = self._fits = self._prepared = self._prepared_by_others = 0
        self.attempts = control.attempts = Retrier(communicator.control, self.members, self)
        coordinator.has_join_request = lambda: self.members.mesh.guests.answer(self._known)
        if self.is_joining:
            runner.group.first_random_stream = secrets.randbits(20)  # the others keep theirs
        if self.is_joining and self._planner is not None:
            exact_reducer.reconfigure(self._planner.all_reduce_for(Topology(("alone",), (self._group.active_world.num_local,))))
        keep_old_values()
        atexit.register(self._exit)
        os.register_at_fork(after_in_child=lambda: atexit.unregister(self._exit))  # a child does not speak for this rank

    def repeat(self, step: Callable[[], Any], model: Any, *, trains: bool) -> Any:
        """Does a step of a model with all ranks, or again with those that are left."""
        self._has_begun |= trains
        pending = self._runner.sync.pending_steps if trains else None
        if pending is None:
            return self.attempts.run(_StepAttempt(step, self.state, lambda: training_variables_of(model), admits=trains))
        if not pending:  # only now have all the same weights, for others to join them
            self.attempts.run(_StepAttempt(lambda: None, self.state, lambda: training_variables_of(model), admits=True))
        return step()

    def wrap_steps(self, model: keras.Model) -> None:
        wrap_steps(model, self)

    @property
    def features(self) -> Features:
        return {Feature.ELASTIC: True}

    @property
    def num_committed(self) -> int:
        return self.attempts.finished

    def counters(self) -> dict[str, float]:
        return {"ranks": float(self._group.active_world.size), "regroup_s": self.attempts.reconfigure_s}

    def exit_if_evicted(self) -> None:
        self.members.exit_if_evicted()

    def commit(self, operation: Callable[[], None], variables: Callable[[], list[Any]]) -> None:
        self.attempts.run(_StepAttempt(operation, self.state, variables))

    # To join -----------------------------------------------------------------------------------------------------------------

    @property
    def is_joining(self) -> bool:
        """Whether this process has not joined the others yet."""
        return bool(self.members.is_joining)

    @property
    def has_just_joined(self) -> bool:
        """Whether this process has joined the others, and has not done a step with them."""
        return self._place is not None and self._place.has_just_joined

    def _ask(self, name: str) -> bytes:
        """What the others know under a name."""
        try:
            return bytes.fromhex(self.members.mesh.ask(name))
        except ConnectionError as error:
            _log.error("%s", error)
            raise SystemExit(NOBODY_LEFT) from error

    def share_start(self) -> None:
        """Lets guests begin their script with the random numbers of the others."""
        if self.is_joining:
            use_seeds(self._ask("start"))
        self._known["start"] = seeds_now().hex()

    def enter(self) -> None:
        """Joins the others."""
        self._joins, self._elastic_control.plain = True, self._communicator.control
        self.attempts.enter()
        self._joins = False
        if os.environ.get(JOINED):
            pathlib.Path(os.environ[JOINED]).touch()

    def compare_settings(self, settings: Callable[[], dict[str, object]]) -> None:
        """Refuses, on a guest, to train otherwise than the others do in this `fit`; else keeps the settings for guests."""
        name, text = f"settings of fit {self._fits}", json.dumps(settings(), sort_keys=True, default=str)
        if self.is_joining and not self.skips:
            different = differences([json.loads(self._ask(name)), json.loads(text)])
            if different:
                raise RankMismatchError(
                    "Who joins must train as the others do, or their weights drift apart. Received, with this process as rank 1: "
                    f"{'; '.join(different)}. Check that every host has the same script and packages."
                )
        self._known[name] = sys.intern(text.encode().hex())  # mostly that of the `fit` before

    def is_prepared(self) -> bool:
        """Counts the datasets of a `fit`; says whether the others have prepared this one before this rank joined them."""
        self._prepared += 1
        return self._prepared <= self._prepared_by_others

    def wrap_callbacks(self, callbacks: list[Any], on_reconfigure: Callable[[ControlPlane], None]) -> list[Any]:
        """The callbacks of the `fit` that begins, with two by which guests join it; `on_reconfigure` is called when ranks are others."""
        from tfdist.elastic.join import AfterAll, JoinCallback  # they subclass Keras: see `_compat/keras_version.py`

        self._place, self._take_over = JoinCallback(self), on_reconfigure
        return [self._place, *callbacks, AfterAll(self._place)]

    def settle(self, place: tuple[Any, ...] = (), go_on: Callable[..., None] = lambda *place: None) -> None:
        """Keeps for guests where a `fit` has ended; one that has left it out goes on from there."""
        name = f"end of fit {self._fits}"
        if not self.skips:
            self._known.setdefault(name, pickle.dumps((place, seeds_now())).hex())
            return
        self._known[name] = self._ask(name).hex()
        place, seeds = pickle.loads(bytes.fromhex(self._known[name]))
        if place:
            go_on(*place)
        use_seeds(seeds)  # after it: a user may shuffle when an epoch ends

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        self.has_trained = False

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        if completed:  # what the others had sent before they continued may have let it finish
            self.exit_if_evicted()
        self.has_trained = completed

    def on_fit_ready(self, arguments: dict[str, object]) -> None:
        """Counts anew. A guest leaves out what is over for the others, and draws the random numbers that they have drawn."""
        self.settle()  # if an error has ended the one before
        self._fits += 1
        self._has_begun, self._place = False, None
        self.end_fit()
        if self.is_joining:
            number, seeds = pickle.loads(self._ask("fit"))
            self.skips = number > self._fits
            if not self.skips:
                use_seeds(seeds)
        self._end_if_too_few()
        self._known["fit"] = pickle.dumps((self._fits, seeds_now())).hex()
        if self.skips:
            arguments["epochs"] = arguments.get("initial_epoch", 0)

    def end_fit(self) -> None:
        """Forgets what the ranks have prepared for a `fit`."""
        self._prepared = self._prepared_by_others = 0
        self.skips = False

    # What changes with the ranks ---------------------------------------------------------------------------------------------

    def is_active(self) -> bool:
        # Before, a rank may have read what the others do not know yet.
        return is_running() and self._has_begun

    def has_join_requests(self) -> bool:
        return self._coordinator.has_join_requests

    def stop(self) -> None:
        if self._planner is not None:
            self._sum.stop()

    def go_on(self) -> None:
        control = self._communicator.control
        hosts, devices = control.all_gather_host_names(), control.all_gather_array(np.array([self._group.active_world.num_local]))
        topology = Topology(hosts, tuple(devices.tolist()))
        self._group.reconfigure(World(control.rank, topology, is_elastic=True))
        self._coordinator.reconfigure()
        self.traced += self._group.has_constants
        self._group.has_constants = False
        if self._planner is not None:
            # Those who have joined have not measured it.
            self._planner.network = pickle.loads(control.broadcast_bytes(pickle.dumps(self._planner.network)))
            self._sum.reconfigure(self._planner.all_reduce_for(topology))
        self.state.redistribute_metrics()
        self._take_over(control)  # also after the `fit`: the rank that was lost may have been at its last checkpoint
        self._end_if_too_few()

    def _exit(self) -> None:
        """Takes leave; or says by the code that this process has failed where nobody can go on without it, or without another."""
        saves = self.has_trained and self._group.rank == 0  # the model, which the others know nothing of
        if saves and os.environ.get(SAVES):
            pathlib.Path(os.environ[SAVES]).touch()
        if not self._coordinator.has_failed and (self.has_trained or not self._fits):  # within a `fit`, it is lost
            self.members.mesh.leave_group()
        elif self._coordinator.has_failed and (self.members.mesh.is_broken or saves):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(FAILED_AFTER if saves else TOO_FEW)

    def _end_if_too_few(self) -> None:
        """Ends the job, saved where the user saves checkpoints; what comes after a `fit`, fewer may finish."""
        if self.has_trained or self.is_joining or self._group.size >= (min_ranks() or 1):
            return
        saved = self._place is not None and self._place.save()
        _log.error(
            "Training ends, since %d ranks are left, fewer than --min-np %s. %s", self._group.size, min_ranks(),
            "Start the script again: it goes on from here." if saved else "Within a `fit`, CheckpointAndResume would save it.",
        )  # fmt: skip
        raise SystemExit(TOO_FEW)

    def greet(self) -> None:
        control = self._communicator.control
        if self._place is None:
            raise RuntimeError("Others can join a `fit` only.")
        news = pickle.dumps((self._fits, self._prepared, self._place.tell() if control.rank == 0 else None))
        fits, self._prepared_by_others, told = pickle.loads(control.broadcast_bytes(news))
        if fits != self._fits:
            _log.error("The others have begun another `fit` meanwhile: this process comes too late.")
            raise SystemExit(LEFT_OUT)
        variables = self._place.variables()
        if self._joins:
            self.state.receive(variables, control, 0)
            self._place.hear(told)
        else:
            self.state.send(variables, self.state.values_of(variables), control, 0)


class _StepAttempt(Operation):
    """A step that ranks do together, for a batch that is at hand; what it has changed of the state can be undone.

    The variables are those of the model and its optimizers, the same on all ranks.
    """

    def __init__(
        self, step: Callable[[], Any], state: StateStore, variables: Callable[[], list[Any]], *, admits: bool = False
    ) -> None:
        self._step, self._state, self._variables, self.admits = step, state, variables, admits
        self._before: Snapshot = state.snapshot()
        self._after: list[Any] = []

    def do(self) -> Any:
        result = self._step()
        self._before = []  # what is held must be copied by the next step
        # Who has not finished it will need them as they are now: callbacks change them on all ranks alike.
        self._after = self._state.values_of(self._variables())
        return result

    def undo(self) -> None:
        self._state.restore(self._before)

    def tell(self, result: Any, control: ControlPlane, root: int) -> None:
        self._state.send(self._variables(), self._after, control, root)
        super().tell(result, control, root)

    def hear(self, control: ControlPlane, root: int) -> Any:
        self._state.receive(self._variables(), control, root)
        self._after = self._state.values_of(self._variables())  # the root may be lost before it has told all
        return super().hear(control, root)


def min_ranks() -> int | None:
    """With fewer ranks, training ends; None if `tfdist run` was not told."""
    text = os.environ.get(MIN_RANKS)
    return int(text) if text else None
