"""Device discovery and selection, by short names such as "GPU:0"."""

import os
from collections.abc import Sequence

import tensorflow as tf
from tensorflow.python.eager import context

from tfdist.cluster.driver import accessible_gpus, has_driver
from tfdist.cluster.topology import device_share
from tfdist.errors import InvalidArgumentError


def short_name(name: str) -> str:
    """Normalizes any form of a device name to its kind and index.

    Example:
        >>> short_name("/job:localhost/replica:0/task:0/device:gpu:1")
        'GPU:1'
    """
    return ":".join(name.strip("/").upper().split(":")[-2:])


def known_devices(kind: str = "") -> list[str]:
    """Returns the names of this process's logical devices, of one kind or of all."""
    names = [device.name for device in tf.config.list_logical_devices()]
    if any("/job:worker" in name for name in names):
        # TensorFlow has connected the processes, and lists the devices of all.
        with tf.device("CPU:0"):
            mine = tf.constant(0).device.partition("/device:")[0]
        names = [name for name in names if name.startswith(f"{mine}/")]
    return [name for name in map(short_name, names) if name.startswith(kind)]


def default_devices() -> list[str]:
    """Returns this process's GPUs; without any, all its logical CPUs."""
    return known_devices("GPU") or known_devices("CPU")


def has_started() -> bool:
    """Returns whether TensorFlow has created its devices, after which they cannot be configured."""
    return context.context()._context_handle is not None


def may_find_gpus() -> bool:
    """Returns whether TensorFlow may find GPUs, without making it look for them.

    Once TensorFlow has looked for GPUs, changes to CUDA_VISIBLE_DEVICES have no effect.
    """
    if context.context()._physical_devices is not None:  # it has looked already
        return bool(tf.config.list_physical_devices("GPU"))
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return False
    return tf.test.is_built_with_rocm() or (tf.test.is_built_with_cuda() and has_driver())


def gpu_identity() -> str:
    """Identifies this process's GPUs; processes of a host with the same identity share them.

    Launchers assign GPUs by CUDA_VISIBLE_DEVICES, as Ray does, or by cgroups, in which each task's
    first GPU is number 0.
    """
    visible = [gpu.name for gpu in tf.config.get_visible_devices("GPU")]
    return repr((os.environ.get("CUDA_VISIBLE_DEVICES"), accessible_gpus(), visible))


def share_gpus(local_rank: int, local_size: int) -> range:
    """Divides a host's GPUs among its processes, and hides those of the other processes.

    Returns the indices of this process's GPUs among the logical GPUs that TensorFlow will have.

    GPUs that the user has hidden stay hidden. Once TensorFlow has started, no GPU can be hidden, so
    the GPUs of the other processes stay visible and are left unused.
    """
    gpus = tf.config.get_visible_devices("GPU")
    if not gpus:
        return range(0)
    if has_started():
        return device_share(_count_logical(gpus), local_rank, local_size)
    mine = [gpus[index] for index in device_share(len(gpus), local_rank, local_size)]
    _show_only(mine)
    return range(_count_logical(mine))


def _count_logical(gpus: list[tf.config.PhysicalDevice]) -> int:
    return sum(len(tf.config.get_logical_device_configuration(gpu) or [gpu]) for gpu in gpus)


def claim_gpus(names: Sequence[str], *, hides_others: bool) -> list[str]:
    """Prepares the GPUs that the user has named, and returns the names to use from now on.

    With `hides_others`, all other GPUs are hidden if that is still possible. TensorFlow numbers the
    visible GPUs from 0, so ["GPU:2", "GPU:3"] then becomes ["GPU:0", "GPU:1"].
    """
    gpus = tf.config.get_visible_devices("GPU")
    short = [short_name(name) for name in names]
    if has_started() or any(map(tf.config.get_logical_device_configuration, gpus)):
        return short
    named = {f"GPU:{index}": gpu for index, gpu in enumerate(gpus) if f"GPU:{index}" in short}
    # `find_devices` refuses wrong names.
    if not hides_others or not named or len(named) < len(short):
        _show_only(gpus)
        return short
    _show_only(list(named.values()))
    return [f"GPU:{list(named).index(name)}" for name in short]


def _show_only(gpus: list[tf.config.PhysicalDevice]) -> None:
    """Hides all GPUs except `gpus`, and enables memory growth on `gpus`.

    Memory growth is left alone if the script has turned it off or has set a memory limit.
    """
    tf.config.set_visible_devices(gpus, "GPU")
    has_limit = any(map(tf.config.get_logical_device_configuration, gpus))
    if not has_limit and False not in map(tf.config.experimental.get_memory_growth, gpus):
        for gpu in gpus:
            tf.config.experimental.set_memory_growth(gpu, True)


def find_devices(names: Sequence[str]) -> list[str]:
    """Validates the device names that a user gave, and returns their short names."""
    short = [short_name(name) for name in names] if isinstance(names, list | tuple) else []
    known = known_devices()
    if not short or len(set(short)) < len(short) or not set(short) <= set(known):
        raise InvalidArgumentError(
            f"`devices` must be a list of distinct device names from {known}.", devices=names
        )
    return short


def stage_devices(devices: Sequence[str] | int | None, mine: list[str]) -> list[str]:
    """Returns the devices on which the stages of a pipelined model run.

    `devices` is a list of names, a number of devices to take from `mine`, or None for all of
    `mine`. A name may be repeated, so that several stages share a device.
    """
    if devices is None:
        return mine
    if isinstance(devices, int):
        names = mine[: max(devices, 0)]
    else:
        names = [short_name(name) for name in devices]
    known = known_devices()
    if (
        not names
        or not set(names) <= set(known)
        or (isinstance(devices, int) and devices > len(mine))
    ):
        raise InvalidArgumentError(
            f"`devices` must be devices of this process, which has {known}.", devices=devices
        )
    return names
