"""Connects the TensorFlow runtimes of all ranks, for collectives between their devices.

Each rank's server is closed as soon as TensorFlow has started it. It opens once more while all
ranks connect, which in a Horovod script may be much later, and then never again.
"""

import contextlib
import os
from collections.abc import Iterator, Sequence

import tensorflow as tf
from tensorflow.core.protobuf import tensorflow_server_pb2
from tensorflow.python.eager import context

from tfdist._compat.patches import Patch, patch
from tfdist.cluster.devices import has_started
from tfdist.cluster.launch import COLLECTIVES
from tfdist.cluster.platforms import NCCL_INTERFACES
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.tcp.ports import split_address
from tfdist.comm.coordinator import Coordinator
from tfdist.errors import CommunicationError, LaunchError
from tfdist.strategy.addresses import LOOPBACK, reachable_addresses
from tfdist.strategy.server_port import ServerPort

_TASK = "/job:worker/replica:0/task:{}"
_LEADER = 0
_CONNECT_MS = 60_000
_MAX_REPORTED = 8
_GRPC_OPTIONS = "TF_GRPC_DEFAULT_OPTIONS"
_IDLE_TIMEOUT = "grpc.client_idle_timeout_ms"
_NEVER = 2**31 - 1


def can_connect_cluster(*, on_gpus: bool) -> bool:
    """Returns whether TensorFlow in this process has, or can get, the connections it needs."""
    server = context.context()._collective_ops_server_def
    if server is None:
        return not has_started()
    if isinstance(server, _Server) and server.is_connected:
        return server.connects_all_pairs or not _needs_all_pairs(on_gpus=on_gpus)
    return True


def connect_cluster(
    control: ControlPlane, coordinator: Coordinator, hosts: Sequence[str], *, on_gpus: bool
) -> None:
    """Starts TensorFlow as part of a cluster, connects the ranks, and closes their servers.

    This is a collective: every rank must call it. A second call does nothing.

    Raises:
        CommunicationError: If a rank cannot reach another.
        LaunchError: If a server cannot be closed, or has a client that is not a rank.
    """
    runtime = context.context()
    if runtime._collective_ops_server_def is None:
        configure_cluster(control, hosts)
    runtime.ensure_initialized()
    server = runtime._collective_ops_server_def
    # A server that the script has started, with one of TensorFlow's strategies, is its own.
    if isinstance(server, _Server) and not server.is_connected:
        server.connect(coordinator, all_pairs=_needs_all_pairs(on_gpus=on_gpus))


def configure_cluster(control: ControlPlane, hosts: Sequence[str]) -> None:
    """Makes TensorFlow a part of a cluster whenever it starts, with a closed server.

    This is a collective: every rank must call it once, before TensorFlow has started.

    Unlike `MultiWorkerMirroredStrategy`, it starts no coordination service. Collectives need none,
    and it would swallow SIGTERM, and end a job that a scheduler suspends for ten seconds. The
    `Monitor` and the launcher detect lost ranks instead.
    """
    addresses = reachable_addresses(control, hosts)
    _bypass_proxy(addresses)
    _keep_idle_connections()
    if all(split_address(address)[0] == LOOPBACK for address in addresses):
        keep_nccl_on_loopback()
    patch_server_start()
    runtime = context.context()
    runtime.configure_collective_ops(
        collective_leader=_TASK.format(_LEADER),
        # The leader never sees an operation's `communication_hint`, and only NCCL has a
        # reduce-scatter. CPUs ignore it.
        use_nccl_communication=True,
        device_filters=(f"/job:worker/task:{control.rank}",),
        scoped_allocator_enabled_ops=(),  # it would merge consecutive buckets
    )
    runtime.enable_collective_ops(_Server(addresses, control.rank))


def keep_nccl_on_loopback() -> None:
    """Makes NCCL use loopback, unless the user has chosen its interfaces.

    Call it for a job on one host, where NCCL would still listen on the first external interface.
    """
    os.environ.setdefault(NCCL_INTERFACES, "=lo")


def _needs_all_pairs(*, on_gpus: bool) -> bool:
    """Returns whether every rank must connect to the servers of all other ranks.

    They must if data goes through the servers. With NCCL, ranks call only the leader's server.
    """
    return not (on_gpus and tf.test.is_built_with_gpu_support())


class _Server:
    """This rank's server, which is passed to TensorFlow in place of a `ServerDef`.

    The definition takes its GPU and thread settings at the moment when TensorFlow starts and reads
    it.
    """

    def __init__(self, addresses: Sequence[str], rank: int) -> None:
        self._definition = tensorflow_server_pb2.ServerDef(
            cluster=tf.train.ClusterSpec({"worker": addresses}).as_cluster_def(),
            job_name="worker",
            task_index=rank,
            protocol="grpc",
        )
        self._addresses = addresses
        self._rank = rank
        self._port_number = split_address(addresses[rank])[1]
        with self._explaining_errors():
            self._port = ServerPort(self._port_number)
        self.is_connected = False
        self.connects_all_pairs = False

    def SerializeToString(self) -> bytes:  # noqa: N802
        self._definition.default_session_config.CopyFrom(context.context().config)
        return self._definition.SerializeToString()

    def __getattr__(self, name: str) -> object:
        return getattr(self._definition, name)

    def close_after_start(self) -> None:
        """Closes the server, to which no rank has connected yet."""
        with self._explaining_errors():
            self._port.take_over()
            self._check_clients(0)

    def connect(self, coordinator: Coordinator, *, all_pairs: bool) -> None:
        """Opens the connections to the leader, or between all ranks; they last for the job.

        This is a collective: every rank must call it.
        """
        size = len(self._addresses)
        servers = range(size) if all_pairs else [_LEADER]
        is_called = self._rank in servers
        coordinator.barrier("start TensorFlow's server")  # no port is open while a rank is late
        with contextlib.ExitStack() as stack:
            if is_called:
                stack.enter_context(self._opened())
            coordinator.barrier("open TensorFlow's server")
            failure = self._call(servers)
            has_failed = coordinator.barrier("connect TensorFlow's servers", bool(failure))
        if has_failed:
            raise CommunicationError(
                "TensorFlow cannot connect the ranks. Check the limit on open files, `ulimit -n`, "
                f"or set {COLLECTIVES}=host to reduce gradients in host memory.",
                failures=list(filter(None, coordinator.gather_texts(failure)))[:_MAX_REPORTED],
            )
        with self._explaining_errors():
            self._check_clients(size - 1 if is_called else 0)
            self._port.keep_clients()
        coordinator.barrier("close TensorFlow's server")  # all stop if one rank has raised
        self.is_connected = True
        self.connects_all_pairs = all_pairs

    def _call(self, servers: Sequence[int]) -> str:
        """Connects to some ranks' servers, and describes the first failure; "" if none fails."""
        # Each rank begins with another server.
        for rank in sorted(servers, key=lambda rank: (rank < self._rank, rank)):
            try:
                context.context().check_collective_ops_peer_health(_TASK.format(rank), _CONNECT_MS)
            except tf.errors.OpError as error:
                reason = error.message.partition("\n")[0]
                return f"rank {self._rank} to rank {rank} at {self._addresses[rank]}: {reason}"
        return ""

    def _check_clients(self, num_ranks: int) -> None:
        """Raises if the server has more connections than `num_ranks`; each rank opens one.

        The connections are counted rather than checked by address, since NAT would change their
        addresses.
        """
        clients = self._port.clients()
        if len(clients) > num_ranks:
            self._port.drop_clients()
            raise LaunchError(
                "A program that is not part of this job has connected to TensorFlow's server "
                "while it was starting, and could have run code as your user. Find out what it "
                "is; if it is a port scanner, start the job again. With "
                f"{COLLECTIVES}=host, no server starts.",
                rank=self._rank,
                port=self._port_number,
                connections=len(clients),
                expected=num_ranks,
                client_hosts=list(dict.fromkeys(clients))[:_MAX_REPORTED],
            )

    @contextlib.contextmanager
    def _opened(self) -> Iterator[None]:
        with self._explaining_errors(), self._port.opened():
            yield

    @contextlib.contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise LaunchError(
                "tfdist cannot close TensorFlow's server to other programs, which could run code "
                f"as your user. Set {COLLECTIVES}=host, which starts no server, and reduces "
                "gradients in host memory.",
                rank=self._rank,
                port=self._port_number,
                cause=str(error),
            ) from error


@patch(
    "TensorFlow starts its unauthenticated server with the first tensor, and has no hook at which "
    "to close it.",
    targets={"tensorflow.python.eager.context.Context": ["_initialize_logical_devices"]},
)
def patch_server_start(patch: Patch) -> None:
    """Closes this rank's server in the first call that follows its start."""
    original = context.Context._initialize_logical_devices

    def initialize_logical_devices(self: context.Context) -> None:
        server = self._collective_ops_server_def
        if isinstance(server, _Server) and not self._initialized:
            server.close_after_start()
        original(self)

    patch.set(context.Context, "_initialize_logical_devices", initialize_logical_devices)


def _keep_idle_connections() -> None:
    """Keeps gRPC from dropping a connection that is idle for 30 to 60 minutes.

    A dropped connection could not be opened again, since the servers' ports are closed.
    """
    options = os.environ.get(_GRPC_OPTIONS, "").split(",")
    others = [option for option in options if option.partition("=")[0] not in ("", _IDLE_TIMEOUT)]
    os.environ[_GRPC_OPTIONS] = ",".join([*others, f"{_IDLE_TIMEOUT}={_NEVER}"])


def _bypass_proxy(addresses: Sequence[str]) -> None:
    """Keeps gRPC from following `http_proxy`, since the ranks reach each other directly."""
    direct = os.environ.get("no_grpc_proxy", os.environ.get("no_proxy"))
    hosts = dict.fromkeys(split_address(address)[0] for address in addresses)
    os.environ["no_grpc_proxy"] = ",".join(filter(None, [direct, *hosts]))
