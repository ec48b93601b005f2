"""Elastic Horovod: restarts it among the current ranks."""

import contextlib
import json
import os
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType

import numpy as np
import psutil
from horovod.runner.common.util.hosts import SlotInfo
from horovod.runner.http.http_server import RendezvousHandler, RendezvousHTTPServer

from tfdist.cluster.variables import is_loopback
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh

# Gloo's default is 30 s. It applies to each 1 MB segment, and sometimes to a write to a rank that
# has just died.
_GLOO_TIMEOUT_S = 10.0
_SHUTDOWN_S = 1.0


class ElasticHorovod:
    """Restarts Horovod among ranks that are connected by our mesh.

    ```
    the first rank    starts Horovod's rendezvous server in its process
    all ranks         shut Horovod down, and initialize it against that server
    ```

    Horovod matches operations by name, so traced graphs stay valid with other ranks.
    """

    def __init__(self, hvd: ModuleType, mesh: ElasticMesh, control: TcpControlPlane) -> None:
        self._hvd = hvd
        self._mesh = mesh
        self._control = control
        self._connections = set[tuple[int, object, object]]()

    def connect(self, ranks: Sequence[int]) -> None:
        """Initializes Horovod among these mesh ranks, all of which must call it.

        Raises `ConnectionError` if one is lost meanwhile.
        """
        control = self._control
        own_address = self._mesh.own_address()
        control.connect(ranks)
        # Connecting waits for no rank, and `hvd.init` would wait for a lost one until its time-out.
        control.all_gather_array(np.zeros(1, np.int8))
        server: contextlib.AbstractContextManager[int] = contextlib.nullcontext(0)
        if control.rank == 0:
            server = _rendezvous_server(ranks, own_address)
        with server as port:
            server_address = json.loads(
                control.broadcast_bytes(json.dumps((own_address, port)).encode())
            )
            with _environment(self._settings(own_address, *server_address)):
                self._init()
            control.all_gather_array(np.zeros(1, np.int8))  # a barrier before the server stops

    def stop(self) -> None:
        """Shuts Horovod down, even while it waits for a silent rank.

        Horovod's pending operations then fail on all ranks.

        If no rank is lost, all ranks shut down together. Otherwise, or if that takes too long,
        Horovod's sockets are shut down. They are shut down for reading first, since Gloo stalls if
        it is about to write to a closed socket.
        """
        shutdown = threading.Thread(target=self._hvd.shutdown, daemon=True)
        shutdown.start()
        if not self._mesh.is_broken:
            shutdown.join(_SHUTDOWN_S)
        for how in (socket.SHUT_RD, socket.SHUT_RDWR):
            if shutdown.is_alive():
                self._cut(how)
                shutdown.join(_SHUTDOWN_S)
        shutdown.join()
        self._connections.clear()

    def _cut(self, how: int) -> None:
        for number, *_ in self._connections & self._find_connections():
            # Horovod may close it concurrently, since the peer is gone.
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(number)) as connection:
                connection.shutdown(how)

    def _init(self) -> None:
        before = self._find_connections()
        try:
            self._hvd.init()
            self._connections = self._find_connections() - before
        except Exception as error:
            self._mesh.mark_broken()
            raise ConnectionError(f"Horovod failed to start: {error}") from error

    def _find_connections(self) -> set[tuple[int, object, object]]:
        """Returns the descriptor and endpoints of each non-mesh connection to another rank."""
        hosts = self._mesh.hosts()
        port = self._mesh.own_port()
        connections: set[tuple[int, object, object]] = set()
        for connection in psutil.Process().net_connections("tcp"):
            if connection.raddr and connection.raddr.ip in hosts and connection.laddr.port != port:
                connections.add((connection.fd, connection.laddr, connection.raddr))
        return connections

    def _settings(self, own_address: str, address: str, port: int) -> dict[str, str | None]:
        """Returns Horovod's environment variables.

        Each rank poses as a host; NCCL detects nearby GPUs by itself.
        """
        rank = str(self._control.rank)
        size = str(self._control.size)
        interface = next(
            name
            for name, entries in psutil.net_if_addrs().items()
            if own_address in [entry.address for entry in entries]
        )
        # If both this and HOROVOD_FUSION_THRESHOLD are set, Horovod 0.28 crashes on a restart.
        cycle_time = os.environ.get("HOROVOD_CYCLE_TIME")
        if "HOROVOD_FUSION_THRESHOLD" in os.environ:
            cycle_time = None

        return {
            "HOROVOD_RANK": rank,
            "HOROVOD_SIZE": size,
            "HOROVOD_CROSS_RANK": rank,
            "HOROVOD_CROSS_SIZE": size,
            "HOROVOD_LOCAL_RANK": "0",
            "HOROVOD_LOCAL_SIZE": "1",
            "HOROVOD_HOSTNAME": str(self._mesh.rank),
            "HOROVOD_GLOO_RENDEZVOUS_ADDR": address,
            "HOROVOD_GLOO_RENDEZVOUS_PORT": str(port),
            "HOROVOD_CONTROLLER": "gloo",
            "HOROVOD_CPU_OPERATIONS": "gloo",
            "HOROVOD_GLOO_IFACE": interface,
            # Only Gloo notices a rank that stalls within an all-reduce.
            "HOROVOD_GLOO_TIMEOUT_SECONDS": str(
                round(min(self._mesh.drop_slow_s, _GLOO_TIMEOUT_S))
            ),
            "HOROVOD_ELASTIC": "1",  # makes it abort pending NCCL operations
            "HOROVOD_CYCLE_TIME": cycle_time,
            # Horovod logs each lost rank as an uncaught exception, so show only fatal errors.
            "HOROVOD_LOG_LEVEL": os.environ.get("HOROVOD_LOG_LEVEL", "fatal"),
        }


@contextlib.contextmanager
def _rendezvous_server(ranks: Sequence[int], own_address: str) -> Iterator[int]:
    """Runs Horovod's rendezvous server, and yields its port.

    The server checks no key, so it listens only on loopback while all ranks are on this machine.
    """
    rank_by_name = {str(number): rank for rank, number in enumerate(ranks)}
    size = len(ranks)

    class Handler(RendezvousHandler):
        def _get_value(self, scope: str, key: str) -> bytes:
            if scope != "rank_and_size":
                return super()._get_value(scope, key)
            rank = rank_by_name[key.partition(":")[0]]  # a restarted rank asks for its new rank
            return f"{rank},{size},0,1,{rank},{size}".encode()

    host = own_address if is_loopback(own_address) else ""
    server = RendezvousHTTPServer((host, 0), Handler, verbose=0)
    server.init(
        [SlotInfo(name, rank, 0, rank, size, 1, size) for name, rank in rank_by_name.items()]
    )
    threading.Thread(target=server.serve_forever, daemon=True).start()

    def stop_server() -> None:
        server.shutdown()
        server.server_close()

    try:
        yield server.server_port
    finally:
        # In a thread, since the server polls for shutdown only twice a second.
        threading.Thread(target=stop_server, daemon=True).start()


@contextlib.contextmanager
def _environment(values: Mapping[str, str | None]) -> Iterator[None]:
    """Temporarily sets environment variables; None unsets one."""
    before = {name: os.environ.get(name) for name in values}
    _update_environment(values)
    try:
        yield
    finally:
        _update_environment(before)


def _update_environment(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
