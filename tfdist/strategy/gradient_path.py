"""Decides whether gradients stay on their devices, and by which library they travel."""

import enum
from collections.abc import Mapping
from typing import NamedTuple

from tfdist.arguments import check_known
from tfdist.cluster.launch import COLLECTIVES
from tfdist.comm.backends.backend import Backend

STARTED_EARLY = (
    "TensorFlow was already initialized; create the strategy before any tensor, dataset or model"
)


class Library(enum.Enum):
    """What carries gradients between ranks."""

    TENSORFLOW = "TensorFlow's collectives"
    HOROVOD = "Horovod's collectives"
    HOST = "host memory"


class GradientPath(NamedTuple):
    """How gradients travel.

    Attributes:
        between_ranks: The library between processes.
        has_local_collectives: Whether the devices of a process use TensorFlow's collectives.
        connects: Whether TensorFlow has to connect the processes.
        reason: Why gradients of GPUs pass through host memory; "" if they do not.
    """

    between_ranks: Library
    has_local_collectives: bool = False
    connects: bool = False
    reason: str = ""


def choose_path(
    backend: Backend,
    environ: Mapping[str, str],
    *,
    on_gpus: bool,
    can_connect: bool,
    fallback_reason: str = "",
) -> GradientPath:
    """Chooses how gradients travel between devices and ranks.

    They stay on the devices where possible: on GPUs, or on CPUs with TFDIST_COLLECTIVES=device.
    `fallback_reason` is the reason why NCCL would refuse the devices, if any.
    """
    wanted = environ.get(COLLECTIVES) or "auto"
    check_known(COLLECTIVES, wanted, ("auto", "device", "host"))
    if not on_gpus and wanted != "device":
        return GradientPath(Library.HOST)
    if wanted == "host" or fallback_reason:
        if backend.has_gpu_kernels:
            return GradientPath(Library.HOROVOD)
        return GradientPath(Library.HOST, reason=fallback_reason or f"{COLLECTIVES} is 'host'")
    # After a failed collective TensorFlow refuses all later ones, so a job that survives failures
    # cannot use them.
    is_local = not backend.is_elastic
    if backend.is_alone:
        return GradientPath(Library.TENSORFLOW, is_local)
    if backend.name == "horovod" and (backend.has_gpu_kernels or not on_gpus):
        return GradientPath(Library.HOROVOD, is_local)
    if backend.name == "horovod":
        reason = (
            "Horovod was built without NCCL; build it with HOROVOD_GPU_OPERATIONS=NCCL, or use "
            "another launcher"
        )
    elif backend.is_elastic:
        reason = (
            "the job is elastic, so NCCL requires Horovod: install it on all hosts, and pass "
            "communicator='horovod'"
        )
    elif not can_connect:
        reason = STARTED_EARLY
    else:
        return GradientPath(Library.TENSORFLOW, is_local, connects=True)
    return GradientPath(Library.HOST, is_local, reason=reason)
