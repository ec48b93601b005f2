"""Device assignment: the devices of each rank, and TensorFlow's connection between the GPUs of several processes."""

import os
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf
from tensorflow.core.protobuf import tensorflow_server_pb2
from tensorflow.python.eager import context

from tfdist.cluster.devices import default_devices, find_devices, share_gpus
from tfdist.cluster.topology import Topology
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.comm.coordinator import Coordinator
from tfdist.errors import UnsupportedError, UsageError
from tfdist.integration.tensorflow_settings import prepare_tensorflow
from tfdist.strategy.checks import check_same_device_type

_LEADER = "/job:worker/replica:0/task:0"


class Devices(NamedTuple):
    """The devices of a job; `own` are this process's, and `replicas` those of them that hold a whole model."""

    own: list[str]
    replicas: list[str]
    topology: Topology
    gpus_are_connected: bool
    """Whether TensorFlow has connected the GPUs of all processes."""


def prepare_devices(backend: Backend, devices: list[str] | None) -> None:
    """Assigns GPUs early, for backends whose first message initializes TensorFlow.

    Each process takes GPUs by its local rank, as scripts for Horovod do, unless its launcher has assigned some: then it sees fewer
    than there are processes.
    """
    if backend.local_rank_and_size is None:
        return
    place, processes = backend.local_rank_and_size
    prepare_tensorflow(processes)
    if devices is None:
        has_own = "CUDA_VISIBLE_DEVICES" in os.environ and len(tf.config.list_physical_devices("GPU")) < processes
        share_gpus(*((0, 1) if has_own else (place, processes)))


def agree_on_devices(connected: Communicator, coordinator: Coordinator, devices: list[str] | None, *, pipelined: bool) -> Devices:
    """Finds the devices of all ranks, which must match; in a pipeline, only a process's first device counts as a replica."""
    hosts = connected.control.all_gather_host_names()
    gpus_are_connected = needs_gpu_cluster(connected.backend)
    check_same_device_type(coordinator.gather("look for GPUs", int(gpus_are_connected)))
    own = find_own_devices(connected, hosts, devices, gpus_are_connected)
    replicas = own[:1] if pipelined else own
    topology = Topology(hosts, tuple(coordinator.gather("count devices", len(replicas))))
    if len(set(topology.devices)) > 1:
        raise UnsupportedError("Every rank must have the same number of devices.", devices_by_rank=topology.devices)
    return Devices(own, replicas, topology, gpus_are_connected)


def find_own_devices(connected: Communicator, hosts: tuple[str, ...], devices: list[str] | None, connects: bool) -> list[str]:
    """This process's devices: those that the user named, or its share of the GPUs that it has in common with others on its host."""
    control, backend = connected
    prepare_tensorflow(hosts.count(hosts[control.rank]))
    # Launchers that assign GPUs to each process, such as Ray, set this variable.
    visible = control.all_gather_array(np.array([zlib.crc32(os.environ.get("CUDA_VISIBLE_DEVICES", "").encode())]))
    places = list(zip(hosts, visible, strict=True))
    sharing = [rank for rank, place in enumerate(places) if place == places[control.rank]]
    if devices is None and backend.local_rank_and_size is None:
        share_gpus(sharing.index(control.rank), len(sharing))
    if connects:
        connect_devices(control, backend.hosts)
    return default_devices() if devices is None else find_devices(devices)


def needs_gpu_cluster(backend: Backend) -> bool:
    """Whether there are GPUs that TensorFlow should connect, since the backend would copy gradients to the host."""
    return bool(backend.hosts) and bool(tf.config.list_physical_devices("GPU"))


def connect_devices(control: ControlPlane, hosts: Sequence[str]) -> None:
    """Lets TensorFlow connect the processes, as `MultiWorkerMirroredStrategy` does; once a process."""
    here = context.context()
    if here._collective_ops_server_def is not None:
        return
    if here._context_handle is not None:
        message = "TensorFlow has started, and cannot connect GPUs now: create the strategy before any tensor, dataset or model."
        raise UsageError(message, rank=control.rank)
    ports = control.all_gather_array(np.array([free_ports(len(hosts))]))
    # The first rank of a host chooses for all ranks there, so that no two choose the same port.
    chosen = [ports[hosts.index(host)][hosts[:rank].count(host)] for rank, host in enumerate(hosts)]
    cluster = tf.train.ClusterSpec({"worker": [f"{host}:{port}" for host, port in zip(hosts, chosen, strict=True)]})
    here.configure_collective_ops(
        collective_leader=_LEADER,
        device_filters=(f"/job:worker/task:{control.rank}",),
        scoped_allocator_enabled_ops=(),  # it would merge consecutive buckets
    )
    # The service ends all processes when one dies within a collective.
    job = context.coordination_config_pb2.CoordinatedJob(name="worker", num_tasks=control.size)
    here.configure_coordination_service(service_type="standalone", service_leader=_LEADER, coordinated_jobs=[job])
    here.enable_collective_ops(
        tensorflow_server_pb2.ServerDef(
            cluster=cluster.as_cluster_def(),
            default_session_config=here.config,
            job_name="worker",
            task_index=control.rank,
            protocol="grpc",
        )
    )
    here.ensure_initialized()
