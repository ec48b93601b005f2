"""What NVIDIA's driver says of this host's GPUs.

TensorFlow is not asked, since it would take their memory.
"""

import os
import pathlib
from collections.abc import Mapping

_GPUS = pathlib.Path("/proc/driver/nvidia/gpus")
_DEVICES = pathlib.Path("/dev")


def count_gpus() -> int:
    """How many GPUs the driver has."""
    return sum(1 for _ in _GPUS.glob("*"))


def accessible_gpus() -> list[str]:
    """The device files of the GPUs that this process may open: a cgroup or a container leaves it
    only its own.
    """
    found = []
    for path in sorted(_DEVICES.glob("nvidia[0-9]*")):
        try:
            os.close(os.open(path, os.O_RDONLY))
        except OSError:
            continue
        found.append(path.name)
    return found


def expects_gpus(environ: Mapping[str, str]) -> bool:
    """Whether TensorFlow should find a GPU: this process can open one, and the user has not hidden
    them all.
    """
    return environ.get("CUDA_VISIBLE_DEVICES") not in ("", "-1") and bool(accessible_gpus())
