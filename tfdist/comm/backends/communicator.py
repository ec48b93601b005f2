"""Selects a backend and connects this process to its job."""

from __future__ import annotations

import importlib
import json
import os
from collections.abc import Mapping
from typing import NamedTuple, TYPE_CHECKING

import numpy as np

from tfdist.cluster.backends import BACKENDS
from tfdist.cluster.launch import claim_rank, is_inherited, Launch, read_launch
from tfdist.cluster.platforms import is_independent, nccl_defaults, TORCHRUN_ID
from tfdist.cluster.tf_config import read_tf_config, TfConfig
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.errors import InvalidArgumentError, LaunchError

if TYPE_CHECKING:
    from tensorflow.python.distribute.cluster_resolver import ClusterResolver

BACKEND_QUESTION = "backend"


class Communicator(NamedTuple):
    """The control plane and the tensor backend, which may use different libraries."""

    control: ControlPlane
    backend: Backend


def create_communicator(
    name: str | ClusterResolver = "auto",
    environ: Mapping[str, str] | None = None,
    *,
    is_elastic: bool = False,
    votes_horovod: bool = False,
) -> Communicator:
    """Connects this process with the others of its job.

    Unless the backend is local, this is a collective: every rank must call it.

    Args:
        name: "local", "horovod", "mpi", "tcp", or "auto" to detect the launcher; or a
            `ClusterResolver` in place of TF_CONFIG. Defaults to "auto".
        environ: The environment variables. Defaults to `os.environ`.
        is_elastic: Whether the job continues when a rank is lost. Defaults to `False`.
        votes_horovod: In an elastic job over TCP, "auto" takes Horovod if all ranks vote for it.
            Defaults to `False`.

    Returns:
        The communicator; a local one if "auto" finds no launcher, or one that started a single
        process. A child process of a rank always gets a local one.

    Raises:
        InvalidArgumentError: If the name is unknown.
        LaunchError: If this is one of several processes and no backend reaches the others; it never
            silently trains alone.

    Example:
        >>> create_communicator("auto", environ={}).backend.name
        'local'
    """
    if environ is None:
        environ = os.environ
    if name == "local" or is_independent(environ):
        return _connect("local", None)
    os.environ.update(nccl_defaults(environ))
    if name == "tcp":
        votes_horovod = False

    if not isinstance(name, str) and hasattr(name, "cluster_spec"):
        config = {
            "cluster": name.cluster_spec().as_dict(),
            "task": {"type": name.task_type, "index": name.task_id},
        }
        name = "auto"
        environ = {"TF_CONFIG": json.dumps(config)}
    elif (
        (name == "tcp" or is_elastic)
        and environ.get("TF_CONFIG")
        and TORCHRUN_ID not in environ
        and read_tf_config(environ["TF_CONFIG"]) != TfConfig()  # an empty one describes no job
    ):
        # TF_CONFIG overrides a surrounding launcher, which may describe other processes.
        if name == "tcp":
            name = "auto"
        environ = {"TF_CONFIG": environ["TF_CONFIG"]}
    if name != "auto" and name not in BACKENDS:
        raise InvalidArgumentError(
            f"`communicator` must be 'auto' or one of {sorted(BACKENDS)}.", communicator=name
        )
    launch = read_launch(environ)
    if launch is not None and is_inherited(launch, environ):
        # A child shares its parent's GPUs, and TensorFlow would take all of their memory.
        os.environ.setdefault("TF_FORCE_GPU_ALLOW_GROWTH", "true")
        return _connect("local", None)
    is_single_process = launch is None or (launch.size == 1 and not is_elastic)
    if name == "auto" and is_single_process:
        return _connect("local", None)
    backend = name if launch is None or name != "auto" else launch.backend
    if backend is None:
        raise _launch_error(
            launch, f"no backend supports this launcher. {Launch.hint}.", communicator=name
        )
    if (
        backend == "horovod"
        and not (launch and (launch.addresses or launch.master))
        and (is_elastic or environ.get("HOROVOD_ELASTIC") == "1")
    ):
        raise LaunchError(
            "horovodrun ends all processes, or all of a host, when one is lost. For elastic "
            "training use `tfdist run` instead, with the same --min-np, --max-np and "
            "--host-discovery-script.",
            launch=str(launch),
        )
    if is_elastic and backend == "tcp":
        backend = _agree_on_backend(launch, votes_horovod=votes_horovod)
    communicator = _connect(backend, launch, is_elastic=is_elastic)
    size = communicator.backend.size
    if launch is not None and size != launch.size and not communicator.backend.is_joining:
        raise _launch_error(
            launch,
            f"{backend} sees {size}: use the launcher that came with its library.",
            communicator=backend,
        )
    if launch is not None:
        claim_rank(launch)
    return communicator


def _agree_on_backend(launch: Launch | None, *, votes_horovod: bool) -> str:
    """Chooses "horovod" if all ranks vote for it, else "tcp".

    This is a collective: every rank must call it. A worker that joins a running job and votes for
    Horovod takes the job's backend; any other joining worker takes "tcp". If that is not the job's
    backend, the worker is refused later, when it compares its settings with the job's.
    """
    from tfdist.comm.backends.tcp.backend import connect_members  # imports TensorFlow
    from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
    from tfdist.comm.backends.tcp.transport import TcpTransport

    try:
        mesh = connect_members(launch)
        if not mesh.is_joining:
            control = TcpControlPlane(TcpTransport(mesh))
            votes = control.all_gather_array(np.array([votes_horovod], np.int8))
            control.connect([mesh.rank])  # closes its connections
            return "horovod" if votes.all() else "tcp"
    except Exception as error:
        raise _launch_error(
            launch,
            f"the backend failed to start ({type(error).__name__}: {error}).",
            communicator="tcp",
        ) from error
    try:
        return mesh.ask(BACKEND_QUESTION) if votes_horovod else "tcp"
    except ConnectionError:  # the job has ended, which its next question reports
        return "tcp"


def _launch_error(launch: Launch | None, problem: str, **received: object) -> LaunchError:
    if launch is None:
        start = "No launcher's variables are set, and"
    else:
        start = f"{launch} started {launch.size} processes, but"
    return LaunchError(
        f"{start} {problem} To train in this process alone, pass `communicator='local'`.",
        **received,
    )


def _connect(backend: str, launch: Launch | None, *, is_elastic: bool = False) -> Communicator:
    """Starts a backend. Unless it is local, this is a collective: every rank must call it."""
    entry = BACKENDS[backend]
    try:
        module = importlib.import_module(entry.module)
        connect = module.connect_elastic if is_elastic else module.connect
        return Communicator(*connect(launch))
    except LaunchError:
        raise  # it has its own remedy
    except Exception as error:
        remedy = f" To install it: `{entry.install}`." if entry.install else ""
        problem = f"the backend failed to start ({type(error).__name__}: {error}).{remedy}"
        raise _launch_error(launch, problem, communicator=backend) from error
