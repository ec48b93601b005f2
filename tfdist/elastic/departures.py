"""How ranks leave an elastic job, and how the job ends."""

import atexit
import itertools
import logging
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence

from tfdist.cluster.launch import FAILED_AFTER, PREEMPTED, TOO_FEW
from tfdist.cluster.outcome import record_outcome
from tfdist.comm.backends.membership import Membership
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import ProcessGroup
from tfdist.elastic.vote_channel import MeshVoteChannel
from tfdist.state.store import Recoverable

_log = logging.getLogger(__name__)
_SIGNAL_SKEW_S = 0.3  # a signal to the whole job reaches its ranks one after the other
_FAIL_ALIKE_S = 3.0
_POLL_S = 0.05
_MAX_NESTED_FITS = 100
_strategy_numbers = itertools.count()  # the strategies of a process share its mesh


class Departures:
    """Removes ranks that are preempted, stall or fail, and chooses the process's exit code.

    `position` is a function that returns the number of the current `fit`, and the number of
    collective operations that this rank has committed.
    """

    def __init__(
        self,
        members: Membership,
        group: ProcessGroup,
        coordinator: Coordinator,
        position: Callable[[], tuple[int, int]],
        min_ranks: Callable[[], int | None],
        *,
        is_mpi: bool,
        recoverables: Sequence[Recoverable] = (),
    ) -> None:
        self._members = members
        self._mesh = members.mesh
        self._group = group
        self._coordinator = coordinator
        self._position = position
        self._min_ranks = min_ranks
        self._is_mpi = is_mpi
        self._recoverables = recoverables
        self._has_trained = False
        self._limits_stalls = False
        self._has_raised = False
        self._has_left = False
        self._vote_clock = 0
        self._strategy_number = next(_strategy_numbers)
        atexit.register(self._exit)
        # A child process is not this rank.
        os.register_at_fork(after_in_child=lambda: atexit.unregister(self._exit))

    def begin_fit(self) -> None:
        self._has_trained = False
        self._has_raised = False
        self.record()
        self._vote_clock = self._position()[0] * _MAX_NESTED_FITS
        self._open_vote_channel()

    def _open_vote_channel(self) -> None:
        vote = self._coordinator.monitor.stop_vote
        vote.channel = MeshVoteChannel(self._mesh, vote, self._strategy_number, self._vote_clock)

    def limit_stalls(self) -> None:
        """Starts to evict ranks that stall or have raised.

        Call it at the first step of a `fit`. Before that, a rank may be working alone.
        """
        self._mesh.failed_ranks = self._failed_ranks
        if self._mesh.drop_slow_s == math.inf:
            self._limits_stalls = True
            self._mesh.drop_slow_s = self._coordinator.monitor.timeout_s
            self._coordinator.monitor.heartbeat = self._mesh.send_heartbeat

    def end_fit(self, *, completed: bool) -> None:
        # If a callback has run this `fit`, the steps of the outer one must count as later.
        self._vote_clock += 1
        self._open_vote_channel()

        self._has_trained = completed
        self._mesh.failed_ranks = lambda age_s: []
        if self._limits_stalls:
            self._limits_stalls = False
            self._mesh.drop_slow_s = math.inf
            self._coordinator.monitor.heartbeat = None
        if completed:
            self.record()
        else:
            self._has_raised = True
            self._mesh.announce({"failed": [self._strategy_number, *self._position()]})

    def _failed_ranks(self, age_s: float) -> list[int]:
        """Returns the ranks that this rank would wait for in vain, because their `fit` raised.

        A rank counts if it raised in the same `fit`, at least `age_s` seconds ago, and before it
        had committed the operation that this rank is in.
        """
        fit, committed = self._position()
        before_s = time.monotonic() - age_s
        return [
            rank
            for rank, (time_s, (*their_fit, their_committed)) in self._mesh.failures.copy().items()
            if their_fit == [self._strategy_number, fit]
            and their_committed <= committed
            and time_s <= before_s
        ]

    def record(self) -> None:
        """Writes this rank's outcome so far to its file, in case the rank is killed later."""
        if self._saves():
            record_outcome("saving")
        elif self._has_trained:
            record_outcome("trained")
        else:
            record_outcome("training")

    def _saves(self) -> bool:
        # The script saves the model, which the other ranks cannot see.
        return self._has_trained and self._group.rank == 0

    def remove_preempted(self, hand_over: Callable[[bool], None] = lambda leaves: None) -> bool:
        """Lets preempted ranks exit; returns whether the job continues without them.

        Returns False, and no rank exits, if fewer than `--min-np` ranks would remain. All ranks
        must call this between two steps. Before any rank exits, each calls `hand_over` with whether
        it is leaving.
        """
        time.sleep(_SIGNAL_SKEW_S)
        leaves = self._coordinator.is_preempted
        remaining = self._coordinator.barrier("count the preempted ranks", not leaves)
        if remaining < (self._min_ranks() or 1):
            return False
        hand_over(leaves)
        if leaves:
            _log.warning(
                "Rank %d is preempted, and leaves the job to the other %d.",
                self._group.rank,
                remaining,
            )
            self._mesh.leave_group()
            self._has_left = True
            raise SystemExit(PREEMPTED)
        if remaining < self._group.size:
            self._mesh.mark_broken()
        # Reconfigures, so that no step is repeated.
        self._coordinator.barrier("continue without the preempted ranks")
        return True

    def end_if_too_few(self, save: Callable[[], bool]) -> None:
        """Calls `save` for a checkpoint and ends the job, if fewer than `--min-np` ranks remain.

        Nothing happens once `fit` has completed, since the code after it may run on fewer ranks.
        """
        if (
            self._has_trained
            or self._members.is_joining
            or self._group.size >= (self._min_ranks() or 1)
        ):
            return
        num_ranks = self._group.size
        if save():
            advice = "Restart the script to resume from here."
        else:
            advice = "Within a `fit`, CheckpointAndResume would save it."
        message = "Training ends, since %d ranks are left, fewer than --min-np %s. %s"
        _log.error(message, num_ranks, self._min_ranks(), advice)
        record_outcome("interrupted")
        raise SystemExit(TOO_FEW)

    def _serve_state(self) -> None:
        """Waits for the other ranks to exit, if they may still read state that this rank holds."""
        if self._coordinator.has_failed or self._mesh.is_broken:
            return
        if any(state.is_needed_at_exit() for state in self._recoverables):
            self._coordinator.leave(is_needed=True)

    def _exit(self) -> None:
        try:
            self._serve_state()
        finally:
            self._leave_or_fail()

    def _leave_or_fail(self) -> None:
        """At exit, leaves the group, or sets the exit code if this rank has failed or left."""
        # A rank that exits within a `fit` counts as lost.
        if not self._coordinator.has_failed and (self._has_trained or not self._position()[0]):
            if self._saves():
                record_outcome("saved", only_after="saving")
            self._mesh.leave_group()
        elif self._is_mpi and (
            self._has_left
            or self._mesh.is_evicted()
            or (self._has_raised and self._do_others_continue())
        ):
            # Open MPI reports a rank as lost only if it is killed or exits with 0.
            _flush()
            if not self._has_left:
                signal.raise_signal(signal.SIGKILL)
            os._exit(0)
        elif self._coordinator.has_failed and (self._mesh.is_broken or self._saves()):
            _flush()
            os._exit(FAILED_AFTER if self._saves() else TOO_FEW)

    def _do_others_continue(self) -> bool:
        """Returns whether some other rank continues the `fit` that has raised on this rank."""
        fit = [self._strategy_number, self._position()[0]]
        for _ in range(round(_FAIL_ALIKE_S / _POLL_S)):
            if self._mesh.is_evicted():  # also reads their messages
                return True
            failed = {rank for rank, (_, at) in self._mesh.failures.items() if at[:2] == fit}
            if self._mesh._watched.keys() <= failed:
                return False
            time.sleep(_POLL_S)
        return True


def _flush() -> None:
    sys.stdout.flush()
    sys.stderr.flush()
