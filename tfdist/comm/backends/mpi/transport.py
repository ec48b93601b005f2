"""Messages by MPI, also for ranks that go on when some of them are gone, and how a rank waits for it."""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh

_QUESTIONS_AT_ONCE = 20
_FIRST_NAP_S, _LONGEST_NAP_S = 3e-5, 2e-4
_LOOK_AFTER_S = 0.005


class MpiTransport(Transport):
    """Point-to-point messages on one MPI communicator, which nothing else uses at the same time."""

    def __init__(self, mpi: Any, comm: Any) -> None:
        self._mpi, self._comm = mpi, comm
        self.rank, self.size = comm.Get_rank(), comm.Get_size()

    def send(self, view: np.ndarray, destination: int) -> Any:
        return self._comm.Isend(as_bytes(view), destination)

    def receive(self, view: np.ndarray, source: int) -> Any:
        return self._comm.Irecv(as_bytes(view), source)

    def among(self, groups: Sequence[Sequence[int]]) -> MpiTransport:
        number, mine = next((number, ranks) for number, ranks in enumerate(groups) if self.rank in ranks)
        return MpiTransport(self._mpi, self._comm.Split(number, list(mine).index(self.rank)))

    def wait_some(self, requests: list[Any]) -> list[int]:
        return list(wait_until(lambda: self._mpi.Request.Testsome(requests)))


class ElasticMpiTransport(MpiTransport):
    """Messages by MPI among those ranks that are there, by its extension ULFM.

    ```
    a rank is gone     who waits for it hears so from MPI; others, from the mesh
    revoke             whatever is under way fails, on all ranks
    shrink             a communicator of those that are left
    ```
    """

    def __init__(self, mpi: Any, mesh: ElasticMesh, control: ControlPlane) -> None:
        super().__init__(mpi, mpi.COMM_WORLD.Dup())
        self._mesh, self._control, self._looked_s = mesh, control, 0.0
        self._shrunk = 0
        self._shrinking: Any = None

    def stop(self) -> None:
        """Ends what is under way, on all ranks."""
        self._comm.Revoke()

    def connect(self, ranks: Sequence[int]) -> None:
        """Reaches these ranks from now on, which are all that are left.

        Raises:
            ConnectionError: If one of them is gone meanwhile. Then some may have shrunk once more than others.
        """
        wanted = 1 + int(self._control.all_gather_array(np.array([self._shrunk])).max())
        while self._shrunk < wanted:
            self._shrink()
        self.rank, self.size = self._comm.Get_rank(), self._comm.Get_size()
        if self.size != len(ranks):
            self._mesh.note_broken()
            raise ConnectionError(f"MPI reaches {self.size} ranks, where {len(ranks)} are left.")

    def _shrink(self) -> None:
        # It waits for all, as long as one that has not asked yet lives: what was asked for comes when the others have regrouped.
        # `Ishrink` would not need a thread, but fails in Open MPI 5.0.
        self._shrinking = self._shrinking or _run_beside(self._comm.Shrink)
        wait_until(lambda: self._look() or self._shrinking.done())
        self._comm, self._shrinking, self._shrunk = self._shrinking.result(), None, self._shrunk + 1

    def wait_some(self, requests: list[Any]) -> list[int]:
        try:
            return list(wait_until(lambda: self._look() or self._mpi.Request.Testsome(requests)))
        except (self._mpi.Exception, ConnectionError) as error:
            self._mesh.note_broken()
            self._comm.Revoke()
            for request in filter(None, requests):  # or MPI could write where somebody else has put something
                with contextlib.suppress(self._mpi.Exception):
                    wait_until(request.Test)
            raise ConnectionError(f"MPI has lost a rank: {error}") from error

    def _look(self) -> bool:
        """Finds out, now and then, whether all are there; else raises `ConnectionError`."""
        now_s = time.monotonic()
        if now_s - self._looked_s > _LOOK_AFTER_S:
            self._looked_s = now_s
            self._mesh.look()
        return False


def _run_beside(action: Callable[[], Any]) -> concurrent.futures.Future[Any]:
    """Does something in a thread that does not keep the process alive."""
    done = concurrent.futures.Future[Any]()

    def run() -> None:
        try:
            done.set_result(action())
        except Exception as error:
            done.set_exception(error)

    threading.Thread(target=run, daemon=True, name="tfdist-shrink").start()
    return done


def as_bytes(array: np.ndarray) -> np.ndarray:
    """A view of the bytes of a contiguous array."""
    return array.reshape(-1).view(np.uint8)


def wait_until(ask: Callable[[], Any], *, awake_s: float = 0) -> Any:
    """Asks until there is an answer: a few times at once, which serves messages in memory, and then with naps, longer and longer.

    MPI's own waits ask all the time, and so take the core on which another rank computes. On a wire, nothing new comes in a tenth
    of a millisecond that was not better spent there.

    Args:
        ask: Returns what is true, or not yet.
        awake_s: How long to ask again after others have had the core, before the first nap: to wake up takes as long as a short
            message. Defaults to 0.
    """
    for _ in range(_QUESTIONS_AT_ONCE):
        if answer := ask():
            return answer
    end_s = time.perf_counter() + awake_s
    while time.perf_counter() < end_s:
        os.sched_yield()
        if answer := ask():
            return answer
    nap_s = _FIRST_NAP_S
    while not (answer := ask()):
        time.sleep(nap_s)
        nap_s = min(1.5 * nap_s, _LONGEST_NAP_S)
    return answer
