"""The connections between the server and the workers.

All ranks meet in a collective at the start and the end of an epoch, and after a rank is lost. There
they learn the server's status, and renew the connections if the epoch goes on.
"""

from __future__ import annotations

import enum
import functools
import logging
from collections.abc import Callable
from typing import NoReturn

from tfdist.cluster.launch import TOO_FEW
from tfdist.cluster.outcome import record_outcome
from tfdist.cluster.topology import Topology
from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.reducers.selection import Groups
from tfdist.errors import CommunicationError
from tfdist.step.runner import StepRunner
from tfdist.sync.policies.parameter_server.messages import Connection, Reply, Request
from tfdist.sync.policies.parameter_server.server import Server

_log = logging.getLogger(__name__)


class Status(enum.IntEnum):
    """The state of the server, which all ranks learn when they meet."""

    LOST = 0
    RUNNING = 1
    FINISHED = 2
    STOPPED = 3
    FAILED = 4


class Links:
    """Pairs each rank with rank 0. Creating it is a collective.

    Attributes:
        server: The server of the current epoch; None between epochs, and on ranks other than 0.
    """

    def __init__(self, runner: StepRunner) -> None:
        self._runner = runner
        self._group = runner.group
        self._names = [_subgroup_name(rank) for rank in range(1, self._group.size)]
        for rank, name in enumerate(self._names, 1):
            partition: Callable[[Topology], Groups] = functools.partial(_with_server, rank)
            self._group.split(name, partition, "local steps")
        self.server: Server | None = None
        self._connection: Connection | None = None

    def ask(self, request: Request) -> Reply:
        if not self._group.is_cut_off:
            if self.server is not None:
                return self.server.answer(request)
            if self._connection is not None:
                self._connection.send(request)
                return self._connection.receive(Reply)
        raise CommunicationError("A rank was lost while the others met.")

    def tell(self, request: Request) -> None:
        """Sends a request without waiting for its reply."""
        if self.server is not None:
            self.server.accept(request)
        elif self._connection is not None:
            self._connection.send(request)

    def meet(self) -> Status:
        """Connects the remaining ranks, and runs the server unless the epoch is over.

        This is a collective: every rank must call it.
        """
        server = self.server
        own = Status.LOST
        if server is not None:
            server.join()
            own = Status.RUNNING
            if server.is_finished:
                own = Status.STOPPED if server.has_stopped else Status.FINISHED
                own = Status.FAILED if server.failure else own
        self._runner.recovery.repair()

        status = self.agree_on(own)
        if status is Status.RUNNING and not self._group.is_cut_off:
            if server is not None:
                server.start([self._transport(rank) for rank in range(1, self._group.size)])
            else:
                self._connection = Connection(self._transport(self._group.rank))
        return status

    def agree_on(self, own: Status) -> Status:
        """Returns the server's status on all ranks, or exits if the server is lost.

        The server's rank passes the status as `own`, and the other ranks pass `Status.LOST`.
        """
        status = Status(int(self._group.barrier(lambda: "meet the parameter server", int(own))))
        if status is Status.LOST:
            _exit_without_server()
        return status

    def end_epoch(self) -> None:
        self.server = self._connection = None

    def disconnect(self) -> None:
        for name in self._names:
            self._group[name].disconnect()

    def _transport(self, rank: int) -> Transport:
        return self._group[_subgroup_name(rank)].point_to_point


def _subgroup_name(rank: int) -> str:
    return f"server and rank {rank}"


def _with_server(rank: int, topology: Topology) -> Groups:
    """Returns groups in which `rank` is paired with rank 0, and every other rank is alone.

    If the job no longer has `rank`, rank 0 is alone too.
    """
    alone = [[other] for other in range(1, topology.size) if other != rank]
    return [[0, rank] if rank < topology.size else [0], *alone]


def _exit_without_server() -> NoReturn:
    _log.error(
        "Training ends, since rank 0 is lost, and with it the parameter server. Restart the script "
        "to resume from the last checkpoint of CheckpointAndResume."
    )
    record_outcome("interrupted")
    raise SystemExit(TOO_FEW)
