"""Device discovery and selection, by short names such as "GPU:0"."""

from collections.abc import Sequence

import tensorflow as tf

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
    """The names of this process's logical devices, of one kind or of all."""
    names = [device.name for device in tf.config.list_logical_devices()]
    if any("/job:worker" in name for name in names):
        # TensorFlow has connected the processes, and lists the devices of all.
        with tf.device("CPU:0"):
            mine = tf.constant(0).device.partition("/device:")[0]
        names = [name for name in names if name.startswith(f"{mine}/")]
    return [name for name in map(short_name, names) if name.startswith(kind)]


def default_devices() -> list[str]:
    """This process's GPUs; without any, all its logical CPUs."""
    return known_devices("GPU") or known_devices("CPU")


def share_gpus(local_rank: int, local_size: int) -> None:
    """Makes only this process's share of the host's GPUs visible, with memory growth; call it before TensorFlow uses one."""
    gpus = tf.config.list_physical_devices("GPU")
    mine = [gpus[index] for index in device_share(len(gpus), local_rank, local_size)] if gpus else []
    if mine:
        tf.config.set_visible_devices(mine, "GPU")
    for gpu in mine:
        tf.config.experimental.set_memory_growth(gpu, True)


def find_devices(names: Sequence[str]) -> list[str]:
    """Validates the device names that a user gave, and returns their short names."""
    short, known = [short_name(name) for name in names] if isinstance(names, list | tuple) else [], known_devices()
    if not short or len(set(short)) < len(short) or not set(short) <= set(known):
        raise InvalidArgumentError(f"`devices` must be a list of names of devices, each once, out of {known}.", devices=names)
    return short


def stage_devices(devices: Sequence[str] | int | None, mine: list[str]) -> list[str]:
    """The devices of pipeline stages, given by name, by count or as all of `mine`; stages may share a device."""
    if devices is None:
        return mine
    names = mine[: max(devices, 0)] if isinstance(devices, int) else [short_name(name) for name in devices]
    known = known_devices()
    if not names or not set(names) <= set(known) or (isinstance(devices, int) and devices > len(mine)):
        raise InvalidArgumentError(f"`devices` must be devices of this process, which has {known}.", devices=devices)
    return names
