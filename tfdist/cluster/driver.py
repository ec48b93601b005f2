"""What NVIDIA's driver says of this host's GPUs.

This module does not ask TensorFlow, which would allocate the GPUs' memory.
"""

import ctypes
import os
import pathlib
from collections.abc import Mapping

_DEVICES = pathlib.Path("/dev")


def accessible_gpus() -> list[str]:
    """Lists the GPU device files that this process may open, which a cgroup may restrict."""
    names = []
    for path in sorted(_DEVICES.glob("nvidia[0-9]*")):
        try:
            os.close(os.open(path, os.O_RDONLY))
        except OSError:
            continue
        names.append(path.name)
    return names


def has_driver() -> bool:
    """Returns whether CUDA's driver library is installed. Loading it does not initialize it."""
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    return True


def expects_gpus(environ: Mapping[str, str]) -> bool:
    """Returns whether this process can open a GPU, and the user has not hidden them all."""
    return environ.get("CUDA_VISIBLE_DEVICES") not in ("", "-1") and bool(accessible_gpus())
