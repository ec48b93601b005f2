"""Elastic membership: reconfigures a backend when ranks leave or join."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

from tfdist.cluster.launch import LEFT_OUT, NOBODY_LEFT
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.quorum import EvictedError

_log = logging.getLogger(__name__)


class Membership:
    """The current ranks of an elastic job.

    Args:
        mesh: The connections over which ranks agree on membership.
        connect: Connects the backend to these mesh ranks, in order; raises `ConnectionError` if one
            is lost meanwhile.
        stop: Aborts the collectives in flight before a reconfiguration, also on the ranks that wait
            for them.
        is_peer_error: Tells whether an error may be due to a lost rank that the mesh has not
            noticed yet.

    Attributes:
        is_joining: Whether this process is a joining worker, which is alone until `enter`.
    """

    def __init__(
        self,
        mesh: ElasticMesh,
        connect: Callable[[Sequence[int]], None],
        *,
        stop: Callable[[], None] = lambda: None,
        is_peer_error: Callable[[Exception], bool] = lambda error: False,
    ) -> None:
        self.mesh = mesh
        self._connect_ranks = connect
        self._stop = stop
        self._is_peer_error = is_peer_error
        self.is_joining = mesh.is_joining

    def exit_if_evicted(self) -> None:
        """Raises `SystemExit` if this rank was evicted, so that it writes no more files."""
        if self.mesh.is_evicted():
            self.reconfigure(None)

    def is_rank_failure(self, error: Exception) -> bool:
        """Returns whether an error is due to a lost rank, so that the rest must reconfigure."""
        if self._is_peer_error(error):
            self.mesh.mark_broken()
        return self.mesh.is_broken

    def reconfigure(self, state: object, *, admits: bool = False) -> list[tuple[int, Any]]:
        """Reconfigures the backend for the remaining ranks.

        All remaining ranks call it, with no collective in flight.

        Args:
            state: JSON-serializable data for the other ranks; None from a joining worker that lacks
                the training state.
            admits: Whether this admits joining workers, rather than recovers from a loss; the same
                on all ranks.

        Returns:
            The permanent mesh rank and the `state` of each rank, in order; joining workers come
            last, with None.

        Raises:
            SystemExit: If this rank was evicted, or only joining workers remain.
        """
        while True:
            self._stop()
            try:
                return self._connect(self.mesh.agree(state, admits=admits))
            except ConnectionError:
                admits = False  # another rank was lost
            except EvictedError as error:
                raise _exit(error, LEFT_OUT) from error

    def enter(self) -> list[tuple[int, Any]]:
        """Joins the running job, and returns the mesh rank and state of each rank.

        Exits if no rank remains, or one is lost during the join.
        """
        try:
            states = self.mesh.enter()
            self._stop()
        except (ConnectionError, EvictedError) as error:
            code = LEFT_OUT if isinstance(error, EvictedError) else NOBODY_LEFT
            raise _exit(error, code) from error
        try:
            return self._connect(states)
        except ConnectionError:
            return self.reconfigure(None)

    def _connect(self, states: dict[int, object]) -> list[tuple[int, Any]]:
        if all(state is None for state in states.values()):
            raise _exit(
                ConnectionError("All ranks that had the training state have exited."), NOBODY_LEFT
            )
        self._connect_ranks(list(states))
        # Connecting waits for no rank, so it would miss an eviction during the agreement.
        self.mesh.check_peers()
        self.is_joining = False
        return list(states.items())


def _exit(error: Exception, code: int) -> SystemExit:
    _log.error("%s", error)
    return SystemExit(code)
