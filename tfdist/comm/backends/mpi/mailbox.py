"""Out-of-band messages over MPI."""

from __future__ import annotations

import importlib
import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

from tfdist.comm.backends.mailbox import Message

if TYPE_CHECKING:
    from mpi4py import MPI

_PROBES = 3  # a probe that finds nothing makes MPI read what has arrived


class MpiMailbox:
    """A `Mailbox` on a communicator of its own; it falls silent if the script finalizes MPI."""

    def __init__(self, comm: MPI.Comm) -> None:
        self._mpi = importlib.import_module("mpi4py.MPI")
        self._comm = comm.Dup()
        self._sent: list[MPI.Request] = []  # they keep their buffers alive

    def send(self, rank: int, message: Message) -> None:
        if not self._mpi.Is_finalized():
            self._sent = [request for request in self._sent if not request.Test()]
            self._sent.append(self._comm.Isend(json.dumps(message).encode(), rank))

    def _has_message(self, status: MPI.Status) -> bool:
        for _ in range(_PROBES):
            if not self._mpi.Is_finalized() and self._comm.Iprobe(status=status):
                return True
        return False

    def receive(self) -> Iterator[tuple[int, Message]]:
        status = self._mpi.Status()
        while self._has_message(status):
            data = bytearray(status.Get_count())
            self._comm.Recv(data, status.Get_source())
            yield status.Get_source(), json.loads(data)
