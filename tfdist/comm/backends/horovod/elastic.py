"""Horovod for ranks that may become fewer, and more: it is started again among those that are there."""

import contextlib
import os
import pickle
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import psutil
from horovod.runner.common.util.hosts import SlotInfo
from horovod.runner.http.http_server import RendezvousHandler, RendezvousServer

from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh

# Gloo's own is 30 s. It waits so long for a part of 1 MB, and, now and then, when it was about to write to a rank that has died.
_PATIENCE_S = 10.0
_TOGETHER_S = 1.0


class ElasticHorovod:
    """Starts Horovod among some ranks, which reach each other by connections of ours.

    ```
    the first    opens a meeting point, which is Horovod's own, in its process
    all          end Horovod and start it: there each learns where the others are
    ```

    Horovod's operations go by names, so what was traced before works among other ranks.
    """

    def __init__(self, hvd: Any, mesh: ElasticMesh, control: TcpControlPlane) -> None:
        self._hvd, self._mesh, self._control = hvd, mesh, control
        self._connections = set[tuple[Any, ...]]()

    def reach(self, ranks: Sequence[int]) -> None:
        """Reaches these ranks from now on, given by their numbers in the mesh.

        Raises:
            ConnectionError: If one of them is gone meanwhile.
        """
        control, here = self._control, self._mesh.own_address()
        control.connect(ranks)
        with _meeting_point(ranks) if control.rank == 0 else contextlib.nullcontext(0) as port:
            where = pickle.loads(control.broadcast_bytes(pickle.dumps((here, port))))
            with _variables(self._describe(here, *where)):
                self._init()
            control.all_gather_array(np.zeros(1, np.int8))  # nobody needs the meeting point any more

    def stop(self) -> None:
        """Ends Horovod, also where it waits for a rank that does not answer: so its operations fail here, and on other ranks.

        ```
        nobody is lost       all ranks end it together
        else, or if it       its connections end: first what it reads from them, since Gloo waits for a while if it is just about to
        takes too long       write to one that is closed
        ```
        """
        ended = threading.Thread(target=self._hvd.shutdown, daemon=True)
        ended.start()
        if not self._mesh.is_broken:
            ended.join(_TOGETHER_S)
        for how in (socket.SHUT_RD, socket.SHUT_RDWR):
            if ended.is_alive():
                self._cut(how)
                ended.join(_TOGETHER_S)
        ended.join()
        self._connections.clear()

    def _cut(self, how: int) -> None:
        for number, *_ in self._connections & self._find_connections():
            # Horovod may close it at the same time, since the other end is gone.
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(number)) as connection:
                connection.shutdown(how)

    def _init(self) -> None:
        before = self._find_connections()
        try:
            self._hvd.init()
            self._connections = self._find_connections() - before
        except Exception as error:
            self._mesh.note_broken()
            raise ConnectionError(f"Horovod does not start: {error}") from error

    def _find_connections(self) -> set[tuple[Any, ...]]:
        """This process's TCP connections to other ranks, but those of the mesh: each one's number, and its two ends."""
        hosts, port = self._mesh.hosts(), self._mesh.own_port()
        found = [each for each in psutil.Process().net_connections("tcp") if each.raddr]
        return {(each.fd, each.laddr, each.raddr) for each in found if each.raddr.ip in hosts and each.laddr.port != port}

    def _describe(self, here: str, address: str, port: int) -> dict[str, str | None]:
        """What Horovod reads. To it each rank is a host of its own; NCCL finds out by itself which GPUs are near each other."""
        rank, size = str(self._control.rank), str(self._control.size)
        interface = next(name for name, found in psutil.net_if_addrs().items() if here in [each.address for each in found])
        return {
            "HOROVOD_RANK": rank, "HOROVOD_SIZE": size, "HOROVOD_CROSS_RANK": rank, "HOROVOD_CROSS_SIZE": size,
            "HOROVOD_LOCAL_RANK": "0", "HOROVOD_LOCAL_SIZE": "1", "HOROVOD_HOSTNAME": str(self._mesh.rank),
            "HOROVOD_GLOO_RENDEZVOUS_ADDR": address, "HOROVOD_GLOO_RENDEZVOUS_PORT": str(port),
            "HOROVOD_CONTROLLER": "gloo", "HOROVOD_CPU_OPERATIONS": "gloo",
            "HOROVOD_GLOO_IFACE": interface,
            # Who stands still within a sum is missed by Gloo alone.
            "HOROVOD_GLOO_TIMEOUT_SECONDS": str(round(min(self._mesh.patience_s, _PATIENCE_S))),
            "HOROVOD_ELASTIC": "1",  # by this it ends what NCCL waits for
            # Where both this and HOROVOD_FUSION_THRESHOLD are set, Horovod 0.28 crashes when it is started again.
            "HOROVOD_CYCLE_TIME": None if "HOROVOD_FUSION_THRESHOLD" in os.environ else os.environ.get("HOROVOD_CYCLE_TIME"),
            # It reports each rank that is lost as an exception that nobody has caught.
            "HOROVOD_LOG_LEVEL": os.environ.get("HOROVOD_LOG_LEVEL", "fatal"),
        }  # fmt: skip


@contextlib.contextmanager
def _meeting_point(ranks: Sequence[int]) -> Iterator[int]:
    """Horovod's server, at which ranks find each other; gives its port."""
    places, size = {str(number): rank for rank, number in enumerate(ranks)}, len(ranks)

    class Handler(RendezvousHandler):
        def _get_value(self, scope: str, key: str) -> Any:
            if scope != "rank_and_size":
                return super()._get_value(scope, key)
            rank = places[key.partition(":")[0]]  # whoever has been started before asks who it is now
            return f"{rank},{size},0,1,{rank},{size}".encode()

    server = RendezvousServer()
    port = server.start(Handler)
    server.init([SlotInfo(name, rank, 0, rank, size, 1, size) for name, rank in places.items()])
    try:
        yield port
    finally:
        # It looks twice a second whether it should end.
        threading.Thread(target=lambda: (server.stop(), server._httpd.server_close()), daemon=True).start()


@contextlib.contextmanager
def _variables(values: Mapping[str, str | None]) -> Iterator[None]:
    """The environment with other values, which Horovod reads when it starts; without those that are None."""
    before = {name: os.environ.get(name) for name in values}
    _set(values)
    try:
        yield
    finally:
        _set(before)


def _set(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        os.environ.pop(name, None) if value is None else os.environ.update({name: value})
