"""Point-to-point messages over MPI, with and without fault tolerance."""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.p2p.transport import as_bytes, Transport
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh

if TYPE_CHECKING:
    from mpi4py import MPI

_Result = TypeVar("_Result")
_IMMEDIATE_POLLS = 20
_MIN_SLEEP_S, _MAX_SLEEP_S = 3e-5, 2e-4
_CHECK_INTERVAL_S = 0.005


class MpiTransport(Transport):
    """Point-to-point messages on one MPI communicator, which nothing else uses at the same time."""

    def __init__(self, mpi: ModuleType, comm: MPI.Comm) -> None:
        self._mpi, self._comm = mpi, comm
        self.rank, self.size = comm.Get_rank(), comm.Get_size()

    def send(self, view: np.ndarray, destination: int) -> MPI.Request:
        return self._comm.Isend(as_bytes(view), destination)

    def receive(self, view: np.ndarray, source: int) -> MPI.Request:
        return self._comm.Irecv(as_bytes(view), source)

    def among(self, groups: Sequence[Sequence[int]]) -> MpiTransport:
        number, mine = next((number, ranks) for number, ranks in enumerate(groups) if self.rank in ranks)
        return MpiTransport(self._mpi, self._comm.Split(number, list(mine).index(self.rank)))

    def wait_some(self, requests: list[MPI.Request]) -> list[int]:
        return list(wait_until(lambda: self._mpi.Request.Testsome(requests)))


class ElasticMpiTransport(MpiTransport):
    """Point-to-point messages among the remaining ranks, by MPI's fault tolerance extension ULFM.

    ```
    a rank is lost     ranks that wait for it learn so from MPI; others, from the mesh
    revoke             all operations in flight fail, on all ranks
    shrink             creates a communicator of the remaining ranks
    ```
    """

    def __init__(self, mpi: ModuleType, mesh: ElasticMesh, control: ControlPlane) -> None:
        super().__init__(mpi, mpi.COMM_WORLD.Dup())
        self._mesh, self._control, self._checked_s = mesh, control, 0.0
        self._shrunk = 0
        self._shrinking: concurrent.futures.Future[MPI.Comm] | None = None

    def stop(self) -> None:
        """Aborts the operations in flight, on all ranks."""
        self._comm.Revoke()

    def connect(self, ranks: Sequence[int]) -> None:
        """Shrinks to the remaining ranks. If one is lost meanwhile it raises `ConnectionError`, and some may be a shrink ahead."""
        wanted = 1 + int(self._control.all_gather_array(np.array([self._shrunk])).max())
        while self._shrunk < wanted:
            self._shrink()
        self.rank, self.size = self._comm.Get_rank(), self._comm.Get_size()
        if self.size != len(ranks):
            self._mesh.mark_broken()
            raise ConnectionError(f"MPI reaches {self.size} ranks, where {len(ranks)} are left.")

    def _shrink(self) -> None:
        # `Shrink` blocks until every living rank calls it, so a pending call completes after the others have reconfigured.
        # `Ishrink` would not need a thread, but fails in Open MPI 5.0.
        self._shrinking = self._shrinking or _run_in_daemon(self._comm.Shrink)
        self._wait(self._shrinking.done)
        self._comm, self._shrinking, self._shrunk = self._shrinking.result(), None, self._shrunk + 1

    def wait_some(self, requests: list[MPI.Request]) -> list[int]:
        try:
            return list(self._wait(lambda: self._mpi.Request.Testsome(requests)))
        except (self._mpi.Exception, ConnectionError) as error:
            self._mesh.mark_broken()
            self._comm.Revoke()
            for request in filter(None, requests):  # or MPI could write into a buffer that is reused
                with contextlib.suppress(self._mpi.Exception):
                    wait_until(request.Test)
            raise ConnectionError(f"MPI has lost a rank: {error}") from error

    def _wait(self, poll: Callable[[], _Result]) -> _Result:
        """Like `wait_until`, but periodically checks the mesh, which raises `ConnectionError` if a rank is lost."""

        def check_and_poll() -> _Result:
            if (now_s := time.monotonic()) - self._checked_s > _CHECK_INTERVAL_S:
                self._checked_s = now_s
                self._mesh.check_peers()
            return poll()

        return wait_until(check_and_poll)


def _run_in_daemon(action: Callable[[], _Result]) -> concurrent.futures.Future[_Result]:
    done = concurrent.futures.Future[_Result]()

    def run() -> None:
        try:
            done.set_result(action())
        except Exception as error:
            done.set_exception(error)

    threading.Thread(target=run, daemon=True, name="tfdist-shrink").start()
    return done


def wait_until(poll: Callable[[], _Result], *, awake_s: float = 0) -> _Result:
    """Polls until the result is true: a few times at once, which suits shared memory, then with exponential backoff.

    MPI's own waits spin, and so take the core on which another rank computes. For `awake_s` it only yields the core between polls,
    since waking up takes as long as a short message.
    """
    for _ in range(_IMMEDIATE_POLLS):
        if answer := poll():
            return answer
    end_s = time.perf_counter() + awake_s
    while time.perf_counter() < end_s:
        os.sched_yield()
        if answer := poll():
            return answer
    sleep_s = _MIN_SLEEP_S
    while not (answer := poll()):
        time.sleep(sleep_s)
        sleep_s = min(1.5 * sleep_s, _MAX_SLEEP_S)
    return answer
