"""Point-to-point messages over MPI, with and without fault tolerance."""

from __future__ import annotations

import contextlib
import copy
import ctypes
import os
import time
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, TypeAlias, TypeVar

import numpy as np

from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.limits import split_array
from tfdist.comm.backends.p2p.transport import as_bytes, MAX_SLEEP_S, Transport

if TYPE_CHECKING:
    from mpi4py import MPI

    from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh

# A message beyond the limit has one request for each of its parts.
_Request: TypeAlias = "MPI.Request | list[MPI.Request]"
_Result = TypeVar("_Result")
_IMMEDIATE_POLLS = 20
_MIN_SLEEP_S = 3e-5
_CHECK_INTERVAL_S = 0.005


class MpiTransport(Transport):
    """Point-to-point messages on one MPI communicator, which nothing else uses at the same time."""

    def __init__(self, mpi: ModuleType, comm: MPI.Comm, interrupt: Interrupt | None = None) -> None:
        self._mpi = mpi
        self._comm = comm
        self._interrupt = interrupt
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()

    def send(self, view: np.ndarray, destination: int) -> _Request:
        return _post(self._comm.Isend, view, destination)

    def receive(self, view: np.ndarray, source: int) -> _Request:
        return _post(self._comm.Irecv, view, source)

    def among(self, groups: Sequence[Sequence[int]]) -> MpiTransport:
        number, own_group = next(
            (number, ranks) for number, ranks in enumerate(groups) if self.rank in ranks
        )
        comm = self._comm.Split(number, list(own_group).index(self.rank))
        return MpiTransport(self._mpi, comm, self._interrupt)

    def wait_some(self, requests: list[_Request]) -> list[int]:
        return wait_until(
            lambda: _test_some(self._mpi, requests),
            self._interrupt,
            awake_s=self.awake_s,
            max_sleep_s=self.max_sleep_s,
        )


class ElasticMpiTransport(Transport):
    """Point-to-point messages that survive a lost rank, by MPI's fault tolerance (ULFM).

    Each set of ranks has its own tag on one communicator. Shrinking the communicator instead would
    wait for every living rank, also for one that is evicted because it stalls or has caught an
    error.
    """

    def __init__(self, mpi: ModuleType, mesh: ElasticMesh) -> None:
        self._mpi = mpi
        self._comm = mpi.COMM_WORLD.Dup()
        self._mesh = mesh
        self._checked_s = 0.0
        # Abandoned requests by id, shared with subgroups. They keep buffers that MPI may still use.
        self._abandoned: dict[int, MPI.Request] = {}
        self._select(range(mesh.size))

    def _select(self, ranks: Sequence[int]) -> None:
        self._ranks = list(ranks)
        self._tag = self._mesh.reserve_channel()
        self._failure = ""
        self.rank = self._ranks.index(self._mesh.rank)
        self.size = len(ranks)

    def connect(self, ranks: Sequence[int]) -> None:
        """Continues with these mesh ranks; messages in flight are lost."""
        self._select(ranks)
        status = self._mpi.Status()
        for source in ranks:  # a sender holds its buffer until the message is received
            with contextlib.suppress(self._mpi.Exception):
                while self._comm.Iprobe(source, status=status) and status.Get_tag() < self._tag:
                    request = self._comm.Irecv(
                        bytearray(status.Get_count()), source, status.Get_tag()
                    )
                    self._abandoned[id(request)] = request
        for key, request in list(self._abandoned.items()):
            with contextlib.suppress(self._mpi.Exception):
                if not request.Test():
                    request.Cancel()
                if request.Test():
                    del self._abandoned[key]

    def send(self, view: np.ndarray, destination: int) -> _Request:
        return _post(self._comm.Isend, view, self._ranks[destination], self._tag)

    def receive(self, view: np.ndarray, source: int) -> _Request:
        return _post(self._comm.Irecv, view, self._ranks[source], self._tag)

    def among(self, groups: Sequence[Sequence[int]]) -> ElasticMpiTransport:
        subgroup = copy.copy(self)
        own_group = next(group for group in groups if self.rank in group)
        subgroup._select([self._ranks[index] for index in own_group])
        return subgroup

    def wait_some(self, requests: list[_Request]) -> list[int]:
        end_s = time.monotonic() + self._mesh.drop_slow_s

        def poll() -> list[int]:
            if done := _test_some(self._mpi, requests):
                return list(done)
            now_s = time.monotonic()
            if now_s - self._checked_s > _CHECK_INTERVAL_S:
                self._checked_s = now_s
                self._mesh.check_peers()
                if now_s > end_s:
                    raise ConnectionError("A rank has kept the others waiting for too long.")
            return []

        try:
            if not self._failure:  # else some requests have ended without their data
                return wait_until(poll)
        except (self._mpi.Exception, ConnectionError) as error:
            self._failure = f"MPI has lost a rank: {error}"
        self._mesh.mark_broken()
        for request in requests:
            self._abandoned.update({id(part): part for part in _parts(request) if part})
        raise ConnectionError(self._failure)


def _post(start: Callable[..., MPI.Request], view: np.ndarray, *peer_and_tag: int) -> _Request:
    """Starts to send or receive a message, in parts if it is too long for MPI."""
    requests = [start(part, *peer_and_tag) for part in split_array(as_bytes(view))]
    return requests[0] if len(requests) == 1 else requests


def _parts(request: _Request) -> list[MPI.Request]:
    return request if isinstance(request, list) else [request]


def _test_some(mpi: ModuleType, requests: list[_Request]) -> list[int]:
    """Returns the indices of the messages that have completed since the last call."""
    if list not in map(type, requests):
        return list(mpi.Request.Testsome(requests) or ())
    done = []
    for index, request in enumerate(requests):
        # A request is false once a test has reported it.
        if any(_parts(request)) and mpi.Request.Testall(_parts(request)):
            done.append(index)
    return done


def wait_until(
    poll: Callable[[], _Result],
    interrupt: Interrupt | None = None,
    *,
    awake_s: float = 0,
    max_sleep_s: float = MAX_SLEEP_S,
) -> _Result:
    """Polls until the result is true, and returns it.

    The first few polls are immediate, which suits shared memory. Later ones back off exponentially.

    MPI's own waits spin, and so take the core on which another rank computes. For the first
    `awake_s` seconds, this function does not sleep and only yields the core between polls, since
    waking up takes as long as a short message.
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
        if interrupt and interrupt.reason:
            # MPI may use the buffers of pending requests until it is finalized, after Python has
            # freed its objects. Leak a reference to `poll`, which holds the requests.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(poll))
            interrupt.check()
        time.sleep(sleep_s)
        sleep_s = min(1.5 * sleep_s, max_sleep_s)
    return answer
