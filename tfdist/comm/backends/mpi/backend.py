"""Tensor collectives by MPI."""

import dataclasses
import logging
import os
from types import ModuleType

import numpy as np

from tfdist.cluster.launch import Launch
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.interrupt import Interrupt
from tfdist.comm.backends.limits import split_array
from tfdist.comm.backends.mpi.control_plane import MpiControlPlane
from tfdist.comm.backends.mpi.transport import ElasticMpiTransport, MpiTransport
from tfdist.comm.backends.p2p.backend import HostBackend
from tfdist.comm.backends.p2p.transport import DEFAULT_CHUNK_BYTES
from tfdist.comm.compute_threads import usable_cores
from tfdist.errors import LaunchError

_log = logging.getLogger(__name__)


def connect(launch: Launch | None) -> tuple[MpiControlPlane, HostBackend]:
    """Creates the control plane and the backend under `mpirun` or `srun --mpi=pmix`."""
    mpi = _import_mpi()
    control = MpiControlPlane(mpi.COMM_WORLD.Dup())
    interrupt = Interrupt()
    control.tensor_interrupt = interrupt
    # Tensors use their own communicator: a rank may announce its exit while the others wait for it
    # in an all-reduce.
    comm = mpi.COMM_WORLD.Dup()
    _warn_of_core_binding(control.rank)

    def all_reduce_array(array: np.ndarray) -> np.ndarray:
        total = np.empty(array.shape, array.dtype)
        for part, result in zip(split_array(array), split_array(total), strict=True):
            comm.Allreduce(part, result)
        return total

    # Plans run in another thread, so point-to-point messages get their own communicator too.
    transport = MpiTransport(mpi, mpi.COMM_WORLD.Dup(), interrupt)
    backend = HostBackend("mpi", MpiControlPlane(comm, interrupt), transport, all_reduce_array)
    return control, backend


def connect_elastic(launch: Launch | None) -> tuple[ControlPlane, HostBackend]:
    """Connects an elastic job; `mpirun` must have fault tolerance enabled."""
    if launch is None or os.environ.get("OMPI_MCA_mpi_ft_enable") != "1":
        raise LaunchError(
            "mpirun ends all ranks when one is lost, unless it is started as `mpirun --with-ft "
            "ulfm -np N python script.py`, or by `tfdist run -np N --min-np M --launcher mpirun "
            "script.py`"
        )
    import mpi4py

    # Imported here, since only an elastic job needs the TCP mesh beside MPI.
    from tfdist.comm.backends.membership import Membership
    from tfdist.comm.backends.tcp.backend import connect_members
    from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
    from tfdist.comm.backends.tcp.ports import find_addresses, generate_key
    from tfdist.comm.backends.tcp.transport import TcpTransport

    # A failing rank would wait in MPI_Finalize for the others, which could not see that it has
    # failed.
    mpi4py.rc.finalize = False
    mpi = _import_mpi()
    # mpi4py's all-gather of objects would unpickle what it receives.
    allgather = MpiControlPlane(mpi.COMM_WORLD).all_gather_strings
    mesh = connect_members(
        dataclasses.replace(launch, addresses=find_addresses(allgather)), generate_key(allgather)
    )
    control = TcpControlPlane(TcpTransport(mesh))
    backend = HostBackend("mpi", control, ElasticMpiTransport(mpi, mesh))
    backend.members = Membership(mesh, backend.reconnect)
    _warn_of_core_binding(mesh.rank)
    return control, backend


def _import_mpi() -> ModuleType:
    # A waiting rank must yield its core to one that computes.
    os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
    # Above this size Open MPI uses its rendezvous protocol, whose reply queues behind the data
    # going the other way, so that the two directions take turns. Plans post their receives first,
    # so eager sends are safe.
    os.environ.setdefault("OMPI_MCA_btl_tcp_eager_limit", str(2 * DEFAULT_CHUNK_BYTES))
    from mpi4py import MPI

    level = MPI.Query_thread()
    if level < MPI.THREAD_MULTIPLE:
        library = MPI.Get_library_version().splitlines()[0]
        raise LaunchError(
            "Several threads call MPI at once, so it needs MPI_THREAD_MULTIPLE.",
            level=level,
            library=library,
        )
    return MPI


def _warn_of_core_binding(rank: int) -> None:
    if rank == 0 and is_bound_to_one_core():
        _log.warning(
            "mpirun binds each process to one core, which all of TensorFlow's threads must "
            "share. Start it with `mpirun --bind-to none ...`, or use `tfdist run`."
        )


def is_bound_to_one_core() -> bool:
    """Returns whether this process is bound to one of several cores.

    That is mpirun's default for up to two processes.
    """
    return usable_cores() == 1 and (os.cpu_count() or 1) > 1
