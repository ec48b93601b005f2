"""Who takes part in a job whose ranks may become fewer, and more."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

from tfdist.cluster.launch import LEFT_OUT, NOBODY_LEFT
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.quorum import LeftOutError

_log = logging.getLogger(__name__)


class Membership:
    """The ranks that are there now.

    Args:
        mesh: Connects the ranks, which agree by it.
        reach: Reaches some of them from now on, given by their numbers in the mesh, in order; raises `ConnectionError` if one of
            them is gone meanwhile.
        stop: Called before ranks regroup: what is under way ends, also on those who wait for it.
        blames_ranks: Whether an error may come of a rank that is gone, though the mesh does not know it yet.

    Attributes:
        is_joining: Whether this process is alone until it enters.
        mesh: The same.
    """

    def __init__(
        self,
        mesh: ElasticMesh,
        reach: Callable[[Sequence[int]], None],
        *,
        stop: Callable[[], None] = lambda: None,
        blames_ranks: Callable[[Exception], bool] = lambda error: False,
    ) -> None:
        self.mesh, self._reach, self._stop, self._blames_ranks = mesh, reach, stop, blames_ranks
        self.is_joining = mesh.is_joining

    def exit_if_evicted(self) -> None:
        """Raises `SystemExit` if the others go on without this rank, which must then write none of their files."""
        if self.mesh.is_left_out():
            self.regroup(None)

    def are_missed(self, error: Exception) -> bool:
        """Whether an error came because a rank was missed, so that those who are there must regroup."""
        if self._blames_ranks(error):
            self.mesh.note_broken()
        return self.mesh.is_broken

    def regroup(self, news: Any, *, admits: bool = False) -> list[tuple[int, Any]]:
        """Connects those ranks that are there; each of them calls it, when nothing is being sent.

        Args:
            news: What the others must know of this rank; plain values. None for a guest that has been let in, but not told all.
            admits: Whether guests are let in, and not somebody missed; the same on all ranks.

        Returns:
            For each rank, in order, its number in the job, which it keeps, and what it has said; None for guests, which come last.

        Raises:
            SystemExit: If the others go on without this one, or only guests are left.
        """
        while True:
            self._stop()
            try:
                return self._connect(self.mesh.agree(news, admits=admits))
            except ConnectionError:
                admits = False  # another one is gone
            except LeftOutError as error:
                raise _leave(error, LEFT_OUT) from error

    def enter(self) -> list[tuple[int, Any]]:
        """Lets a guest in; returns the same.

        Raises:
            SystemExit: If nobody is left, or another one is lost so early that this one comes too late.
        """
        try:
            said = self.mesh.enter()
            self._stop()
        except (ConnectionError, LeftOutError) as error:
            raise _leave(error, LEFT_OUT if isinstance(error, LeftOutError) else NOBODY_LEFT) from error
        try:
            return self._connect(said)
        except ConnectionError:
            return self.regroup(None)

    def _connect(self, said: dict[int, Any]) -> list[tuple[int, Any]]:
        if all(news is None for news in said.values()):
            raise _leave(ConnectionError("All have ended that could tell where training is."), NOBODY_LEFT)
        self._reach(list(said))
        self.is_joining = False
        return list(said.items())


def _leave(error: Exception, code: int) -> SystemExit:
    _log.error("%s", error)
    return SystemExit(code)
