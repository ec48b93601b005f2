"""Tensors by MPI."""

import dataclasses
import logging
import os
from typing import Any

import numpy as np

from tfdist.cluster.launch import Launch
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.membership import Membership
from tfdist.comm.backends.mpi.control_plane import MpiControlPlane
from tfdist.comm.backends.mpi.transport import ElasticMpiTransport, MpiTransport
from tfdist.comm.backends.p2p.backend import HostBackend
from tfdist.comm.backends.p2p.transport import DEFAULT_CHUNK_BYTES
from tfdist.comm.backends.tcp.backend import connect_members
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.ports import find_addresses
from tfdist.comm.backends.tcp.transport import TcpTransport

_log = logging.getLogger(__name__)


def connect(launch: Launch | None) -> tuple[MpiControlPlane, HostBackend]:
    """Both parts of the communicator, for processes that were started by `mpirun` or `srun --mpi=pmix`.

    Raises:
        ImportError: If mpi4py is not installed or finds no MPI library.
    """
    mpi = _import_mpi()
    control = MpiControlPlane(mpi.COMM_WORLD.Dup())
    # Tensors have a communicator of their own: a rank that leaves says so while the others may wait for its part of a sum.
    comm = mpi.COMM_WORLD.Dup()
    _warn_of_lost_cores(control.rank)

    def all_reduce_array(array: np.ndarray) -> np.ndarray:
        total = np.empty_like(array)
        comm.Allreduce(array, total)
        return total

    # Messages have one as well, since plans run in another thread.
    return control, HostBackend("mpi", MpiControlPlane(comm), MpiTransport(mpi, mpi.COMM_WORLD.Dup()), all_reduce_array)


def connect_elastic(launch: Launch | None) -> tuple[ControlPlane, HostBackend]:
    """The same for ranks that go on when some of them have ended.

    Raises:
        RuntimeError: If `mpirun` was not told to let them.
    """
    if launch is None or os.environ.get("OMPI_MCA_mpi_ft_enable") != "1":
        raise RuntimeError(
            "mpirun ends all ranks when one is lost, unless it is told not to: `mpirun --with-ft ulfm -np N python script.py`, or "
            "`tfdist run -np N --min-np M --launcher mpirun script.py`"
        )
    import mpi4py

    # A rank that fails would wait at its exit for the others, who could not see that it has ended.
    mpi4py.rc.finalize = False
    mpi = _import_mpi()
    mesh = connect_members(dataclasses.replace(launch, addresses=find_addresses(mpi.COMM_WORLD.allgather)))
    control = TcpControlPlane(TcpTransport(mesh))
    transport = ElasticMpiTransport(mpi, mesh, control)
    backend = HostBackend("mpi", control, transport)
    backend.members = Membership(mesh, backend.reach, stop=transport.stop)
    _warn_of_lost_cores(mesh.rank)
    return control, backend


def _import_mpi() -> Any:
    # A rank that waits must not take the core on which the other one computes.
    os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
    # Above this size Open MPI asks the receiver before it sends. The answer waits behind the data that goes the other way on the
    # same connection, and the two directions take turns. Plans post their receives first, so there is nothing to ask.
    os.environ.setdefault("OMPI_MCA_btl_tcp_eager_limit", str(2 * DEFAULT_CHUNK_BYTES))
    from mpi4py import MPI

    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        raise RuntimeError(
            "messages and TensorFlow's threads call MPI at the same time, which this library, as it was built or set, does not "
            "allow: it needs MPI_THREAD_MULTIPLE. Received: "
            f"level {MPI.Query_thread()} of {MPI.Get_library_version().splitlines()[0]}"
        )
    return MPI


def _warn_of_lost_cores(rank: int) -> None:
    if rank == 0 and cores_lost():
        _log.warning(
            "mpirun ties each process to one core, on which all of TensorFlow's threads take turns. Start it with "
            "`mpirun --bind-to none ...`, or by `tfdist run`."
        )


def cores_lost() -> bool:
    """Whether this process may use one core of several; mpirun's default for up to two processes."""
    mine = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return mine == 1 and (os.cpu_count() or 1) > 1
