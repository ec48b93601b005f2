"""Device assignment: the devices of each rank, and the path of gradients between them."""

import logging
import os
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist.cluster.devices import (
    claim_gpus,
    default_devices,
    find_devices,
    gpu_identity,
    share_gpus,
    short_name,
)
from tfdist.cluster.driver import expects_gpus
from tfdist.cluster.launch import COLLECTIVES, local_slot
from tfdist.cluster.topology import Topology
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.coordinator import Coordinator
from tfdist.errors import UnsupportedError
from tfdist.integration.tensorflow_settings import prepare_tensorflow
from tfdist.strategy.checks import check_same_device_type
from tfdist.strategy.gpu_support import check_visible_gpus
from tfdist.strategy.gradient_path import choose_path, GradientPath
from tfdist.strategy.tensorflow_cluster import can_connect_cluster, connect_cluster

_log = logging.getLogger(__name__)
_FALLBACK_REASONS = (
    "",
    "`devices` mixes CPUs and GPUs",
    "NCCL does not support logical GPUs of one card",
    "NCCL does not support a GPU shared by two processes",
)
_claimed: dict[tuple[str, ...] | None, list[str]] = {}
"""For each `devices` argument, the device names after the GPUs of other processes were hidden.

A process hides GPUs only once, and doing so renumbers the remaining GPUs.
"""


class Devices(NamedTuple):
    """The devices of a job.

    `own` are this process's devices, and `replicas` are those of them that hold a full model.
    """

    own: list[str]
    replicas: list[str]
    topology: Topology
    path: GradientPath


def prepare_devices(backend: Backend, devices: list[str] | None, *, hide_other_gpus: bool) -> None:
    """Assigns GPUs early, by local rank, for backends whose first message starts TensorFlow."""
    if backend.local_rank_and_size is None:
        return
    local_rank, processes = backend.local_rank_and_size
    prepare_tensorflow(processes)
    if _has_own_gpus(processes):
        _claim(devices, 0, 1)
    else:
        _claim(devices, local_rank, processes, hide_other_gpus=hide_other_gpus)


def agree_on_devices(
    connected: Communicator,
    coordinator: Coordinator,
    devices: list[str] | None,
    *,
    pipelined: bool,
    hide_other_gpus: bool,
) -> Devices:
    """Finds the devices of all ranks, and checks that they match.

    In a pipeline, only a process's first device counts as a replica.

    This is a collective: every rank must call it.
    """
    control, backend = connected
    hosts = control.all_gather_host_names()
    prepare_tensorflow(hosts.count(hosts[control.rank]))
    is_shared = not backend.is_elastic and names_same_gpu(control, hosts, devices)
    sharer_index, sharers = place_among_sharers(control, hosts, is_elastic=backend.is_elastic)
    names = _claim(devices, sharer_index, sharers, hide_other_gpus=hide_other_gpus)
    on_gpus = isinstance(names, list | tuple) and any("GPU" in name.upper() for name in names)
    if on_gpus:
        check_visible_gpus()
    check_same_device_type(coordinator.gather("look for GPUs", int(on_gpus)))
    if not tf.config.list_physical_devices("GPU") and expects_gpus(os.environ):
        _log.warning(
            "THIS HOST HAS GPUS, BUT TENSORFLOW FINDS NONE, so rank %d trains on the CPU. "
            "Install 'tfdist[gpu]', and run `tfdist check`; or set CUDA_VISIBLE_DEVICES=-1 to "
            "use the CPU on purpose.",
            control.rank,
        )

    is_ready = can_connect_cluster(on_gpus=on_gpus)
    can_connect = all(coordinator.gather("see whether TensorFlow has started", int(is_ready)))
    local_fallback_reason = _nccl_fallback_reason(names, is_shared=is_shared) if on_gpus else 0
    fallback_reason = max(coordinator.gather("check the devices for NCCL", local_fallback_reason))
    path = choose_path(
        backend,
        os.environ,
        on_gpus=on_gpus,
        can_connect=can_connect,
        fallback_reason=_FALLBACK_REASONS[fallback_reason],
    )
    coordinator.compare(
        "HierarchicalStrategy",
        {COLLECTIVES: {"library": path.between_ranks.value, "reason": path.reason}},
    )
    if path.connects:
        connect_cluster(control, coordinator, backend.hosts or hosts, on_gpus=on_gpus)
    coordinator.monitor.aborts_on_lost_rank = path.connects
    own = find_devices(names) if names or devices is not None else default_devices()
    replicas = own[:1] if pipelined else own
    topology = Topology(hosts, tuple(coordinator.gather("count devices", len(replicas))))
    if len(set(topology.devices)) > 1:
        raise UnsupportedError(
            "Every rank must have the same number of devices.", devices_by_rank=topology.devices
        )
    return Devices(own, replicas, topology, path)


def names_same_gpu(control: ControlPlane, hosts: Sequence[str], devices: list[str] | None) -> bool:
    """Returns whether the `devices` of two processes have a GPU in common.

    This is a collective: every rank must call it.
    """
    named = []
    if isinstance(devices, list | tuple):
        named = [name for name in map(short_name, devices) if "GPU" in name]
    keys = [
        zlib.crc32(f"{hosts[control.rank]} {gpu_identity()} {name}".encode()) for name in set(named)
    ]
    # A unique negative entry keeps each rank's array from being empty.
    everyone = control.all_gather_array(np.array([-1 - control.rank, *keys], np.int64))
    return len(set(everyone)) < len(everyone)


def _nccl_fallback_reason(names: Sequence[str], *, is_shared: bool) -> int:
    """Returns why NCCL would refuse the devices, as an index in `_FALLBACK_REASONS`; else 0."""
    is_split = any(
        len(tf.config.get_logical_device_configuration(gpu) or ()) > 1
        for gpu in tf.config.get_visible_devices("GPU")
    )
    if is_shared:
        return 3
    if is_split:
        return 2
    if not all("GPU" in name.upper() for name in names):
        return 1
    return 0


def place_among_sharers(
    control: ControlPlane, hosts: Sequence[str], *, is_elastic: bool
) -> tuple[int, int]:
    """Returns this process's index among those that see the same GPUs, and their number.

    This is a collective: every rank must call it.
    """
    identities = control.all_gather_array(np.array([zlib.crc32(gpu_identity().encode())]))
    keys = list(zip(hosts, identities, strict=True))
    sharing = [rank for rank, key in enumerate(keys) if key == keys[control.rank]]
    # A worker that joins later cannot ask the others yet, so in an elastic job the launcher says
    # which share is free.
    count = len(tf.config.get_visible_devices("GPU"))
    slot = local_slot(os.environ) if is_elastic and count else None
    if slot is not None and count < slot[1] and count < len(tf.config.list_physical_devices("GPU")):
        return 0, 1  # the script has chosen this process's GPUs
    if slot is not None:  # more slots than GPUs are an error only for a worker that gets none
        return slot[0], max(slot[0] + 1, min(slot[1], count))
    return sharing.index(control.rank), len(sharing)


def _has_own_gpus(processes: int) -> bool:
    """Returns whether the launcher or script left this process fewer GPUs than `processes`."""
    visible = tf.config.get_visible_devices("GPU")
    were_chosen = (
        "CUDA_VISIBLE_DEVICES" in os.environ or visible != tf.config.list_physical_devices("GPU")
    )
    return were_chosen and len(visible) < processes


def _claim(
    devices: list[str] | None, sharer_index: int, sharers: int, *, hide_other_gpus: bool = True
) -> list[str]:
    """Returns the devices that the user named, or this process's share of the GPUs, if any."""
    if not tf.config.get_visible_devices("GPU") or not isinstance(devices, list | tuple | None):
        return [] if devices is None else devices
    key = None if devices is None else tuple(devices)
    visible = tf.config.get_visible_devices("GPU")
    if key in _claimed:
        return _claimed[key]
    if devices is None:
        if _claimed:  # the GPUs of other processes are already hidden
            sharer_index = 0
            sharers = 1
        names = [f"GPU:{index}" for index in share_gpus(sharer_index, sharers)]
    else:
        names = claim_gpus(devices, hides_others=hide_other_gpus and sharers > 1)
    if tf.config.get_visible_devices("GPU") != visible:
        _claimed[key] = names
    return names
