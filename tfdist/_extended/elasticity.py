"""A strategy whose ranks may become fewer, and more, while it trains."""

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

from tfdist._extended.datasets.iterated import begin_as_often, times_begun
from tfdist._extended.seeds import seeds_now, use_seeds
from tfdist._extended.variables.state import State, Values
from tfdist._keras.optimizers.adoption import keep_old_values
from tfdist._keras.running.calls import is_running
from tfdist._keras.variables import training_variables_of
from tfdist._keras.version import keras, KERAS_3
from tfdist.agreement import Agreement, RankMismatchError
from tfdist.collectives.sums.choice_of_sum import Planner
from tfdist.communicators.communicator import Communicator
from tfdist.communicators.control import Control
from tfdist.elastic.attempts import Attempt, Attempts
from tfdist.launch import FAILED_AFTER, JOINED, LEFT_OUT, MIN_RANKS, NOBODY_LEFT, SAVES, TOO_FEW
from tfdist.ranks.world import World
from tfdist.settings import differences
from tfdist.sync import LocalSGD
from tfdist.topology import Topology

if TYPE_CHECKING:
    from tfdist._keras.running.admission import Admission

_log = logging.getLogger(__name__)


class Elasticity:
    """Lets the ranks that are left go on with the step in which one was lost, and others join them.

    Attributes:
        members: Who is there.
        traced: How often graphs had to be built anew, since the numbers of ranks were in them.
        skips: Whether the `fit` that begins is over for the others.
        has_trained: Whether the last `fit` has come to its end.
    """

    # For `Admission`, which knows Keras only.
    times_begun, begin_as_often = staticmethod(times_begun), staticmethod(begin_as_often)

    def __init__(
        self, communicator: Communicator, control: Any, extended: Any, agreement: Agreement, exact_sum: Any, algorithm: str
    ) -> None:
        self._ranks, self.state, self._agreement, self._sum = extended.ranks, extended.state, agreement, exact_sum
        self._extended, self._communicator, self._elastic_control = extended, communicator, control
        self.members: Any = communicator.engine.members
        # An engine without a transport sums by itself.
        self._planner = Planner(communicator, algorithm) if communicator.engine.transport is not None else None
        self._take_over: Callable[[Control], None] = lambda control: None
        self._known: dict[str, str] = {}  # what guests may ask for before they join
        self._place: Admission | None = None
        self._joins = self.skips = self._has_begun = self.has_trained = False
        self.traced = self._fits = self._prepared = self._prepared_by_others = 0
        self.attempts = control.attempts = Attempts(communicator.control, self.members, self)
        agreement.has_guest = lambda: self.members.mesh.guests.answer(self._known)
        if self.is_guest:
            extended.ranks.first_stream = secrets.randbits(20)  # the others keep theirs
        if self.is_guest and self._planner is not None:
            exact_sum.begin_again(self._planner.sum_for(Topology(("alone",), (self._ranks.now.num_local,))))
        keep_old_values()
        atexit.register(self._exit)
        os.register_at_fork(after_in_child=lambda: atexit.unregister(self._exit))  # a child does not speak for this rank

    def repeat(self, step: Callable[[], Any], model: Any, *, trains: bool) -> Any:
        """Does a step of a model with all ranks, or again with those that are left."""
        self._has_begun |= trains
        apart = self._extended.apart if trains else None
        if apart is None or not apart.steps_alone:
            return self.attempts.run(_StepAttempt(step, self.state, lambda: training_variables_of(model), admits=trains))
        if not apart.steps:  # only now have all the same weights, for others to join them
            self.attempts.run(_StepAttempt(lambda: None, self.state, lambda: training_variables_of(model), admits=True))
        return step()

    def exchange(self, exchange: Callable[[], None], variables: Callable[[], list[Any]]) -> None:
        """Lets ranks that have stepped apart exchange, or those that are left; see `Apart.repeat`."""
        self.attempts.run(_StepAttempt(exchange, self.state, variables))

    # To join -----------------------------------------------------------------------------------------------------------------

    @property
    def is_guest(self) -> bool:
        """Whether this process has not joined the others yet."""
        return bool(self.members.is_guest)

    @property
    def is_arriving(self) -> bool:
        """Whether this process has joined the others, and has not done a step with them."""
        return self._place is not None and self._place.is_arriving

    def _ask(self, name: str) -> bytes:
        """What the others know under a name."""
        try:
            return bytes.fromhex(self.members.mesh.ask(name))
        except ConnectionError as error:
            _log.error("%s", error)
            raise SystemExit(NOBODY_LEFT) from error

    def share_start(self) -> None:
        """Lets guests begin their script with the random numbers of the others."""
        if self.is_guest:
            use_seeds(self._ask("start"))
        self._known["start"] = seeds_now().hex()

    def enter(self) -> None:
        """Joins the others."""
        self._joins, self._elastic_control.plain = True, self._communicator.control
        self.attempts.enter()
        self._joins = False
        if os.environ.get(JOINED):
            pathlib.Path(os.environ[JOINED]).touch()

    def compare(self, settings: dict[str, Any]) -> None:
        """Refuses, on a guest, to train otherwise than the others do in this `fit`; else keeps the settings for guests."""
        name, text = f"settings of fit {self._fits}", json.dumps(settings, sort_keys=True, default=str)
        if self.is_guest and not self.skips:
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

    def follow_fit(self, callbacks: list[Any], take_over: Callable[[Control], None]) -> list[Any]:
        """The callbacks of the `fit` that begins, with two by which guests join it; `take_over` is called when ranks are others."""
        from tfdist._keras.running.admission import Admission, AfterAll  # they subclass Keras: see `_keras/version.py`

        self._place, self._take_over = Admission(self), take_over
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

    def begin_fit(self) -> None:
        """Counts anew. A guest leaves out what is over for the others, and draws the random numbers that they have drawn."""
        self.settle()  # if an error has ended the one before
        self._fits += 1
        self._has_begun, self._place = False, None
        self.end_fit()
        if self.is_guest:
            number, seeds = pickle.loads(self._ask("fit"))
            self.skips = number > self._fits
            if not self.skips:
                use_seeds(seeds)
        self._end_if_too_few()
        self._known["fit"] = pickle.dumps((self._fits, seeds_now())).hex()

    def end_fit(self) -> None:
        """Forgets what the ranks have prepared for a `fit`."""
        self._prepared = self._prepared_by_others = 0
        self.skips = False

    # What changes with the ranks ---------------------------------------------------------------------------------------------

    def is_active(self) -> bool:
        # Before, a rank may have read what the others do not know yet.
        return is_running() and self._has_begun

    def has_guests(self) -> bool:
        return self._agreement.has_guests

    def stop(self) -> None:
        if self._planner is not None:
            self._sum.stop()

    def go_on(self) -> None:
        control = self._communicator.control
        hosts, devices = control.gather_host_names(), control.gather_array(np.array([self._ranks.now.num_local]))
        topology = Topology(hosts, tuple(devices.tolist()))
        self._ranks.change(World(control.rank, topology, is_elastic=True))
        self._agreement.begin_again()
        self.traced += self._ranks.has_constants
        self._ranks.has_constants = False
        if self._planner is not None:
            # Those who have joined have not measured it.
            self._planner.network = pickle.loads(control.broadcast_bytes(pickle.dumps(self._planner.network)))
            self._sum.begin_again(self._planner.sum_for(topology))
        self.state.share_out()
        self._take_over(control)  # also after the `fit`: the rank that was lost may have been at its last checkpoint
        self._end_if_too_few()

    def _exit(self) -> None:
        """Takes leave; or says by the code that this process has failed where nobody can go on without it, or without another."""
        saves = self.has_trained and self._ranks.rank == 0  # the model, which the others know nothing of
        if saves and os.environ.get(SAVES):
            pathlib.Path(os.environ[SAVES]).touch()
        if not self._agreement.has_failed and (self.has_trained or not self._fits):  # within a `fit`, it is lost
            self.members.mesh.take_leave()
        elif self._agreement.has_failed and (self.members.mesh.is_broken or saves):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(FAILED_AFTER if saves else TOO_FEW)

    def _end_if_too_few(self) -> None:
        """Ends the job, saved where the user saves checkpoints; what comes after a `fit`, fewer may finish."""
        if self.has_trained or self.is_guest or self._ranks.size >= (min_ranks() or 1):
            return
        saved = self._place is not None and self._place.save()
        _log.error(
            "Training ends, since %d ranks are left, fewer than --min-np %s. %s", self._ranks.size, min_ranks(),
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
            self.state.hear(variables, control, 0)
            self._place.hear(told)
        else:
            self.state.tell(variables, self.state.values_of(variables), control, 0)


class _StepAttempt(Attempt):
    """A step that ranks do together, for a batch that is at hand; what it has changed of the state can be undone.

    The variables are those of the model and its optimizers, the same on all ranks.
    """

    def __init__(self, step: Callable[[], Any], state: State, variables: Callable[[], list[Any]], *, admits: bool = False) -> None:
        self._step, self._state, self._variables, self.admits = step, state, variables, admits
        self._before: Values = state.read()
        self._after: list[Any] = []

    def do(self) -> Any:
        result = self._step()
        self._before = []  # what is held must be copied by the next step
        # Who has not finished it will need them as they are now: callbacks change them on all ranks alike.
        self._after = self._state.values_of(self._variables())
        return result

    def undo(self) -> None:
        self._state.write(self._before)

    def tell(self, result: Any, control: Control, root: int) -> None:
        self._state.tell(self._variables(), self._after, control, root)
        super().tell(result, control, root)

    def hear(self, control: Control, root: int) -> Any:
        self._state.hear(self._variables(), control, root)
        self._after = self._state.values_of(self._variables())  # the root may be lost before it has told all
        return super().hear(control, root)


def min_ranks() -> int | None:
    """With fewer ranks, training ends; None if `tfdist run` was not told."""
    text = os.environ.get(MIN_RANKS)
    return int(text) if text else None


def check_elastic(*, compression: Any, algorithm: str, pipelined: int, sync: Any) -> None:
    """Refuses what cannot go on without one of the ranks."""
    if not KERAS_3:
        raise ValueError(f"Elastic training needs Keras 3, whose steps can be done again. Received: Keras {keras.__version__}.")
    takes_sync = sync is None or (isinstance(sync, LocalSGD) and (sync.start_step, sync.scope, sync.fragments) == (0, "ranks", 1))
    refused = {
        "compression": compression if compression != "none" else None,
        "algorithm": algorithm if algorithm == "engine" else None,
        "pipelined": pipelined or None,
        "sync": None if takes_sync else sync,
    }
    received = [f"{name}={value!r}" for name, value in refused.items() if value is not None]
    if received:
        raise ValueError(
            "Ranks that may be lost keep nothing that others need: elastic training takes no compression, no algorithm='engine', "
            "no pipeline, and as `sync` LocalSGD and DiLoCo without start_step, scope and fragments. Received: "
            f"{', '.join(received)}."
        )
