"""Connects the TensorFlow runtimes of all ranks, for collectives between their devices."""

import os
from collections.abc import Sequence

import tensorflow as tf
from tensorflow.core.protobuf import tensorflow_server_pb2
from tensorflow.python.eager import context

from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.tcp.ports import split_address
from tfdist.strategy.addresses import reachable_addresses

_LEADER = "/job:worker/replica:0/task:0"


def is_cluster_connected() -> bool:
    """Returns whether TensorFlow in this process is part of a cluster."""
    return context.context()._collective_ops_server_def is not None


def connect_cluster(control: ControlPlane, hosts: Sequence[str]) -> None:
    """Starts TensorFlow as part of a cluster; see `configure_cluster`."""
    configure_cluster(control, hosts)
    context.context().ensure_initialized()


def configure_cluster(control: ControlPlane, hosts: Sequence[str]) -> None:
    """Makes TensorFlow a part of a cluster whenever it starts.

    This is a collective: every rank must call it once, before TensorFlow has started.

    Unlike `MultiWorkerMirroredStrategy`, it starts no coordination service. Collectives need none,
    and it would swallow SIGTERM, and end a job that a scheduler suspends for ten seconds. The
    `Monitor` and the launcher detect lost ranks instead.
    """
    addresses = reachable_addresses(control, hosts)
    _bypass_proxy(addresses)
    runtime = context.context()
    runtime.configure_collective_ops(
        collective_leader=_LEADER,
        # The leader never sees an operation's `communication_hint`, and only NCCL has a
        # reduce-scatter. CPUs ignore it.
        use_nccl_communication=True,
        device_filters=(f"/job:worker/task:{control.rank}",),
        scoped_allocator_enabled_ops=(),  # it would merge consecutive buckets
    )
    runtime.enable_collective_ops(_LateServerDef(addresses, control.rank))


class _LateServerDef:
    """A `ServerDef` with the GPUs and threads that are set when TensorFlow starts and reads it."""

    def __init__(self, addresses: Sequence[str], rank: int) -> None:
        self._definition = tensorflow_server_pb2.ServerDef(
            cluster=tf.train.ClusterSpec({"worker": addresses}).as_cluster_def(),
            job_name="worker",
            task_index=rank,
            protocol="grpc",
        )

    def SerializeToString(self) -> bytes:  # noqa: N802
        self._definition.default_session_config.CopyFrom(context.context().config)
        return self._definition.SerializeToString()

    def __getattr__(self, name: str) -> object:
        return getattr(self._definition, name)


def _bypass_proxy(addresses: Sequence[str]) -> None:
    """Keeps gRPC from following `http_proxy`, since the ranks reach each other directly."""
    direct = os.environ.get("no_grpc_proxy", os.environ.get("no_proxy"))
    hosts = dict.fromkeys(split_address(address)[0] for address in addresses)
    os.environ["no_grpc_proxy"] = ",".join(filter(None, [direct, *hosts]))
