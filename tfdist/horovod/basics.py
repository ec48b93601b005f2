"""Horovod's `init` and `shutdown`, its rank and size functions, and its build queries."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import tensorflow as tf

from tfdist.cluster.devices import may_find_gpus
from tfdist.errors import ArgumentTypeError, LaunchError
from tfdist.horovod.compilation import patch_function_calls
from tfdist.horovod.control_flow import patch_symbolic_gradients
from tfdist.horovod.job import connect, current_job, Job
from tfdist.horovod.process_set import global_process_set
from tfdist.horovod.refusals import refuse
from tfdist.horovod.threads import claim_thread, patch_thread_checks
from tfdist.strategy.one_api import api_in_use

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = [
    "ccl_built",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "ddl_built",
    "gloo_built",
    "gloo_enabled",
    "init",
    "is_homogeneous",
    "is_initialized",
    "local_rank",
    "local_rank_op",
    "local_size",
    "local_size_op",
    "mpi_built",
    "mpi_enabled",
    "mpi_threads_supported",
    "nccl_built",
    "rank",
    "rank_op",
    "rocm_built",
    "shutdown",
    "size",
    "size_op",
]


def init(
    comm: Sequence[int] | MPI.Comm | None = None, process_sets: Iterable[object] | None = None
) -> None:
    """Connects this process with the others that its launcher has started.

    This is a collective: every rank must call it, before it creates a tensor. The script may still
    choose its GPU and set TensorFlow's numbers of threads afterwards. Only the calling thread may
    run collectives. A second call does nothing.

    Args:
        comm: None, or all ranks in their order: `MPI.COMM_WORLD`, or a list.
        process_sets: None, or a list of only `global_process_set`.

    Raises:
        UsageError: If the program also uses a strategy.

    Example:
        >>> import tfdist.horovod.tensorflow as hvd
        >>> hvd.init()
        >>> hvd.rank(), hvd.size()
        (0, 1)
        >>> hvd.shutdown()
    """
    if any(process_set is not global_process_set for process_set in process_sets or ()):
        refuse("process_sets")
    api_in_use.check_horovod()
    job = connect()
    if job.size > 1:
        api_in_use.connected = "hvd.init"
        patch_function_calls()
        patch_symbolic_gradients()
        patch_thread_checks()
    if comm is not None:
        _check_communicator(comm, job)
    if not api_in_use.is_horovod:
        claim_thread()
    api_in_use.is_horovod = True


def _check_communicator(comm: Sequence[int] | MPI.Comm, job: Job) -> None:
    if isinstance(comm, Iterable):
        if list(comm) not in ([], list(range(job.size))):
            refuse("comm")
        return
    if not hasattr(comm, "Get_size"):
        raise ArgumentTypeError("Pass `MPI.COMM_WORLD`, or leave `comm` out.", comm=comm)
    if (comm.Get_rank(), comm.Get_size()) == (job.rank, job.size):
        global_process_set.mpi_comm = comm
    elif importlib.import_module("mpi4py.MPI").COMM_WORLD.Get_size() == job.size:
        refuse("comm")
    else:
        raise LaunchError(
            "MPI has not started this job, so its communicator lacks the other ranks. Leave `comm` "
            "out, or use `tfdist run --launcher mpirun`.",
            mpi_size=comm.Get_size(),
            size=job.size,
        )


def shutdown() -> None:
    """Ends the use of this API until the next `init`. Connections close when the process exits."""
    api_in_use.is_horovod = False


def is_initialized() -> bool:
    """Returns whether `init` was called, and `shutdown` has not been since."""
    return api_in_use.is_horovod


def rank() -> int:
    """Returns this process's rank, from 0."""
    return current_job().rank


def size() -> int:
    """Returns the number of processes."""
    return current_job().size


def local_rank() -> int:
    """Returns this process's index among those of its host."""
    return current_job().local_rank


def local_size() -> int:
    """Returns the number of processes on this host."""
    return current_job().local_size


def cross_rank() -> int:
    """Returns this process's index among the processes that have the same local rank.

    If all hosts run equally many processes, that is the index of this host.
    """
    return current_job().cross_rank


def cross_size() -> int:
    """Returns the number of processes that have the same local rank as this process.

    If all hosts run equally many processes, that is the number of hosts.
    """
    return current_job().cross_size


def is_homogeneous() -> bool:
    """Returns whether all hosts have the same number of processes."""
    return current_job().is_homogeneous


def rank_op(name: str | None = None) -> tf.Tensor:
    """Returns `rank()` as a tensor."""
    return tf.identity(rank(), name)


def size_op(process_set_id: int = 0, name: str | None = None) -> tf.Tensor:
    """Returns `size()` as a tensor."""
    if process_set_id:
        refuse("process_set")
    return tf.identity(size(), name)


def local_rank_op(name: str | None = None) -> tf.Tensor:
    """Returns `local_rank()` as a tensor."""
    return tf.identity(local_rank(), name)


def local_size_op(name: str | None = None) -> tf.Tensor:
    """Returns `local_size()` as a tensor."""
    return tf.identity(local_size(), name)


def mpi_built() -> bool:
    """Returns whether mpi4py is installed, which `mpirun` needs."""
    return importlib.util.find_spec("mpi4py") is not None


def mpi_enabled() -> bool:
    """Returns whether the job runs over MPI."""
    return current_job().backend_name == "mpi"


def mpi_threads_supported() -> bool:
    """Returns whether the script may call mpi4py itself: True if the job runs over MPI."""
    return mpi_enabled()


def gloo_enabled() -> bool:
    """Returns whether the job runs without MPI."""
    return not mpi_enabled()


def gloo_built() -> bool:
    """Returns True: tfdist's TCP backend takes the place of Gloo, and is always there."""
    return True


def nccl_built() -> bool:
    """Returns whether TensorFlow has NCCL, and this host a driver for it."""
    return cuda_built() and may_find_gpus()


def cuda_built() -> bool:
    """Returns whether TensorFlow was built for CUDA."""
    return tf.test.is_built_with_cuda()


def rocm_built() -> bool:
    """Returns whether TensorFlow was built for ROCm."""
    return tf.test.is_built_with_rocm()


def ddl_built() -> bool:
    """Returns False: there is no backend for IBM's DDL."""
    return False


def ccl_built() -> bool:
    """Returns False: there is no backend for Intel's oneCCL."""
    return False
