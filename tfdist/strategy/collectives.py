"""Creates the executor of a strategy, with the backend and the reducers of its gradient path."""

from __future__ import annotations

import logging
import os
from typing import NamedTuple, TYPE_CHECKING

from tfdist.cluster.launch import NCCL_OVERLAP
from tfdist.cluster.notice import notice
from tfdist.cluster.topology import has_cores_to_spare, Topology
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.device.backend import DeviceBackend
from tfdist.comm.backends.device.collectives import Collectives
from tfdist.comm.backends.device.watched import WatchedBackend
from tfdist.comm.compute_threads import has_one_inter_op_thread
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.executor import Executor
from tfdist.comm.local_devices import LocalCollectives, LocalDevices
from tfdist.comm.reducers.base import BucketReducer
from tfdist.comm.reducers.device import AfterLocalSum, DeviceReducer
from tfdist.comm.reducers.factory import ReducerFactory
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.comm.reducers.selection import create_reducer, create_subgroups
from tfdist.comm.reducers.small import SmallReducer
from tfdist.data.datasets.iterator import are_gpus
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES
from tfdist.strategy.devices import Devices
from tfdist.strategy.gradient_path import GradientPath, Library
from tfdist.strategy.startup_check import starting_up
from tfdist.strategy.tensorflow_cluster import keep_nccl_on_loopback

if TYPE_CHECKING:
    from tfdist.comm.reducers.elastic import ElasticReducer
    from tfdist.compression import PowerSGD

_log = logging.getLogger(__name__)
_HOROVOD_FUSION_BYTES = 128 * 2**20  # its own default
_ON_DEVICES = ("auto", "engine", "hierarchical")
"""The all-reduce algorithms that can run as collectives between devices.

The other algorithms are schedules of point-to-point messages, sent from host memory.
"""


class Reduction(NamedTuple):
    """The options that decide how gradients are reduced."""

    algorithm: str
    compression: str | PowerSGD
    fusion_bytes: int
    shard_groups: list[tuple[int, ...]]


def create_executor(
    connected: Communicator, coordinator: Coordinator, devices: Devices, options: Reduction
) -> Executor:
    """Creates the executor and the reducers for the devices' gradient path.

    This is a collective: every rank must call it.
    """
    control, backend = connected
    topology = devices.topology
    path = devices.path
    on_gpus = are_gpus(devices.own)
    exact = by_host = create_reducer(connected, topology, options.algorithm, on_gpus=on_gpus)
    small: BucketReducer = SmallReducer(backend)
    collectives = Collectives(devices.replicas) if path.has_local_collectives else None
    local = LocalDevices()
    if on_gpus and backend.is_alone and len(devices.replicas) > 1:
        keep_nccl_on_loopback()
    if collectives is not None:
        local = LocalCollectives(collectives.local_group(), options.fusion_bytes)
    is_on_devices = (
        path.between_ranks is not Library.HOST
        and options.algorithm in _ON_DEVICES
        and not backend.is_alone
    )
    if is_on_devices:
        everyone = None
        if collectives is not None and path.connects:
            # It sends the job's first message.
            with starting_up(devices.replicas[0], topology.num_replicas, control.rank):
                backend = DeviceBackend(backend, collectives, control.rank)
            everyone = collectives.group(devices.replicas, topology.num_replicas)
        else:
            backend = WatchedBackend(backend)
        local.first = devices.replicas[0]
        exact = small = DeviceReducer(backend, local, everyone)
        # On GPUs, a hierarchy of one level would be NCCL's all-reduce in more calls.
        has_one_level = on_gpus and topology.num_hosts in (1, topology.num_replicas)
        if options.algorithm == "hierarchical" and not has_one_level:
            exact = AfterLocalSum(
                HierarchicalReducer(*create_subgroups(backend, topology), device=local.first), local
            )
    elif collectives is not None:
        exact = AfterLocalSum(exact, local)
        small = AfterLocalSum(small, local)

    factory = ReducerFactory(
        backend, topology, options.compression, local.first if is_on_devices else ""
    )
    compressed, elastic = _create_compressed_reducer(backend, factory, exact, options.compression)
    if compressed is not exact and collectives is not None:
        compressed = AfterLocalSum(compressed, local)

    to_owners = factory.to_owners(options.shard_groups) if options.shard_groups else None
    if control.rank == 0:
        _report_unused_compression(options.compression, topology)

    fills = _should_fill_buckets(backend, coordinator, topology, on_gpus=on_gpus)
    fusion_bytes = options.fusion_bytes
    if fills and backend.name == "horovod" and fusion_bytes == DEFAULT_FUSION_BYTES:
        fusion_bytes = _HOROVOD_FUSION_BYTES

    executor = Executor(backend, coordinator, fusion_bytes, exact, compressed, to_owners, small)
    executor.factory = factory
    executor.elastic_reducer = elastic
    executor.local = local
    executor.host_reducer = by_host
    # On the CPUs of one host, an all-reduce takes the cores that it would overlap with.
    may_overlap = topology.num_hosts > 1 or bool(local.first)
    executor.overlaps = may_overlap and os.environ.get(NCCL_OVERLAP) != "0"
    executor.spans_hosts = topology.num_hosts > 1
    executor.fills_buckets = fills
    if not on_gpus and not backend.is_alone:
        executor.is_serial = has_one_inter_op_thread()
        num_local_ranks = topology.hosts.count(topology.hosts[control.rank])
        is_spare = has_cores_to_spare(os.cpu_count() or 1, num_local_ranks)
        executor.has_spare_cores = is_spare and not executor.is_serial and not backend.is_elastic
    return executor


def _create_compressed_reducer(
    backend: Backend, factory: ReducerFactory, exact: BucketReducer, compression: str | PowerSGD
) -> tuple[BucketReducer, ElasticReducer | None]:
    """Returns the reducer for gradients, and the reducer that an elastic job must connect, if any.

    This is a collective: every rank must call it.
    """
    # Elastic compression is needed even on one host, since others may join.
    if backend.is_elastic and compression != "none":
        from tfdist.comm.reducers.elastic import ElasticReducer

        elastic = ElasticReducer(compression, exact, factory.device)
        return elastic, elastic
    return factory.compressed(exact), None


def _report_unused_compression(compression: str | PowerSGD, topology: Topology) -> None:
    if compression != "none" and topology.num_hosts == 1:
        message = (
            "Only traffic between hosts is compressed, and there is one host: compression=%r "
            "does nothing."
        )
        notice(_log, message, compression)


def _should_fill_buckets(
    backend: Backend, coordinator: Coordinator, topology: Topology, *, on_gpus: bool
) -> bool:
    """Returns whether a few large buckets are faster than overlap with the backward pass.

    This is a collective: every rank must call it.
    """
    if backend.is_elastic:
        # A worker that joins from another host would plan other buckets.
        return False
    if topology.num_hosts > 1 or on_gpus or backend is not backend.host:
        return False
    # On one host an all-reduce takes the cores that it would overlap with, and each of Horovod's
    # also has a fixed cost of milliseconds.
    if backend.name == "horovod" or backend.is_alone:
        return True
    # Containers on one host may see different numbers, and all ranks must plan the same buckets.
    cores = min(coordinator.gather("count cores", os.cpu_count() or 1))
    return not has_cores_to_spare(cores, topology.size)


def describe_path(
    devices: Devices, backend: str, algorithm: str, on_host: list[str]
) -> tuple[bool, str]:
    """Returns whether gradients leave their devices, and a line that says how they travel.

    `on_host` names any other data that passes through host memory.
    """
    path = devices.path
    topology = devices.topology
    library = "NCCL" if are_gpus(devices.own) else "a ring over CPUs"
    start = f"{topology}; {', '.join(devices.own)} on this rank; backend {backend}; "
    reason = path.reason
    if not reason and algorithm not in _ON_DEVICES and topology.size != 1:
        reason = f"algorithm={algorithm!r} sends from there"

    if topology.num_replicas == 1:
        return False, f"{start}there are no gradients to exchange."
    if path == GradientPath(Library.HOST):
        return False, f"{start}gradients are reduced in host memory."
    if reason:
        return True, f"{start}gradients pass through host memory, since {reason}."
    rest = f"; through host memory: {', '.join(on_host)}" if on_host else ""
    return (
        False,
        f"{start}gradients stay on the devices, and are reduced by {path.between_ranks.value} "
        f"({library}){rest}.",
    )
