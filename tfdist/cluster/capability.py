"""The GPUs on which a build of TensorFlow would abort the process, with no exception to catch."""

import ctypes
import pathlib
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypeAlias

Version: TypeAlias = tuple[int, int]

# This release limits XLA to the PTX of the CUDA that it was built with, whatever ptxas is
# installed, and its LLVM aborts on a target that needs a newer PTX. The LLVM of earlier releases
# raises the PTX version itself, and later XLA follows ptxas.
_AFFECTED_TENSORFLOW = "2.22."
# The CUDA that each compute capability needs, up to the next entry. XLA has a workaround for 12.0.
_NEEDED_CUDA: dict[Version, Version] = {
    (0, 0): (0, 0),
    (10, 0): (12, 8),
    (10, 3): (12, 9),
    (11, 0): (13, 0),
    (12, 0): (0, 0),
    (12, 1): (12, 9),
}
_CUDA_HEADER = "third_party/gpus/cuda/cuda_config.h"
WORKING_TENSORFLOW = "pip install 'tensorflow[and-cuda]==2.20.*'"


class Conflict(NamedTuple):
    """A GPU that is too new for a build of TensorFlow.

    Every field is a version number, such as "10.0".
    """

    tensorflow: str
    built_with_cuda: str
    capability: str
    needed_cuda: str

    @property
    def problem(self) -> str:
        return (
            f"TensorFlow {self.tensorflow} was built with CUDA {self.built_with_cuda}, and aborts "
            f"the process on a GPU of compute capability {self.capability}, with or without "
            "`jit_compile`. Newer CUDA libraries or another base image do not help."
        )

    @property
    def remedy(self) -> str:
        return (
            f"{WORKING_TENSORFLOW}   # or a TensorFlow that was built with CUDA "
            f"{self.needed_cuda} or later; or hide that GPU with CUDA_VISIBLE_DEVICES"
        )


def is_affected(tensorflow: str) -> bool:
    """Returns whether a version of TensorFlow can have a conflict with any GPU."""
    return tensorflow.startswith(_AFFECTED_TENSORFLOW)


def find_conflict(tensorflow: str, cuda: str, capabilities: Iterable[Version]) -> Conflict | None:
    """Returns the `Conflict` of the first GPU that is too new for a build; None if no GPU is.

    `cuda` is the version that TensorFlow was built with; "" if there is none, or it is unknown.

    Example:
        >>> find_conflict("2.22.1", "12.5.1", [(9, 0), (10, 0)]).needed_cuda
        '12.8'
    """
    built = re.match(r"(\d+)\.(\d+)", cuda)
    if built is None or not is_affected(tensorflow):
        return None
    for capability in capabilities:
        needed = _NEEDED_CUDA[max(first for first in _NEEDED_CUDA if first <= capability)]
        if (int(built[1]), int(built[2])) < needed:
            return Conflict(tensorflow, cuda, _dotted(capability), _dotted(needed))
    return None


def read_build_cuda(build_info: Mapping[str, object], include: str) -> str:
    """Returns the CUDA version that TensorFlow was built with; "" if it is unknown.

    `build_info` and `include`, the folder of TensorFlow's headers, come from `tf.sysconfig`.
    """
    if "cuda_version" in build_info:
        return str(build_info["cuda_version"])
    try:  # the wheels of 2.22 state it only here
        header = pathlib.Path(include, _CUDA_HEADER).read_text()
    except OSError:
        return ""
    found = re.search(r'#define TF_CUDA_VERSION "(.*)"', header)
    return found[1] if found else ""


def read_host_capabilities() -> list[Version]:
    """Returns the compute capabilities of this host's GPUs; empty if any cannot be read.

    They are read with NVML, NVIDIA's management library. Unlike CUDA, NVML ignores
    CUDA_VISIBLE_DEVICES, and a script can still change that variable after NVML has been used.
    """
    try:
        nvml = ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return []
    if nvml.nvmlInit_v2():
        return []
    try:
        count, major, minor = ctypes.c_uint(), ctypes.c_int(), ctypes.c_int()
        gpu = ctypes.c_void_p()
        nvml.nvmlDeviceGetCount_v2(ctypes.byref(count))
        capabilities = []
        for index in range(count.value):
            if nvml.nvmlDeviceGetHandleByIndex_v2(index, ctypes.byref(gpu)):
                return []
            if nvml.nvmlDeviceGetCudaComputeCapability(gpu, *map(ctypes.byref, (major, minor))):
                return []
            capabilities.append((major.value, minor.value))
        return capabilities
    finally:
        nvml.nvmlShutdown()


def _dotted(version: Version) -> str:
    return ".".join(map(str, version))
