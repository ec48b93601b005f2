"""What reaches the other processes of a job."""

import importlib
import json
import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from tfdist._compat.deprecated import current_backend_name
from tfdist.cluster.backends import BACKENDS
from tfdist.cluster.launch import Launch, read_launch
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.control_plane import ControlPlane


class Communicator(NamedTuple):
    """The two ways to reach other processes, which may be two libraries."""

    control: ControlPlane
    backend: Backend


def create_communicator(name: Any = "auto", environ: Mapping[str, str] | None = None, *, is_elastic: bool = False) -> Communicator:
    """Connects this process with the others of its job.

    Args:
        name: "local", "horovod", "mpi", "tcp", or "auto" to go by the launcher's environment; or a `ClusterResolver` of
            `tf.distribute`, which says what TF_CONFIG says. Defaults to "auto".
        environ: The environment variables. Defaults to `os.environ`.
        is_elastic: Whether the others go on when one has ended. Defaults to `False`.

    Returns:
        The communicator; that of one process if "auto" finds no launcher, or one that started a single process.

    Raises:
        ValueError: If the name is not known.
        RuntimeError: If the environment says that this is one of several processes and no engine reaches the others. It is never
            taken for a job of its own without a word.

    Example:
        >>> create_communicator("auto", environ={}).backend.name
        'local'
    """
    environ = os.environ if environ is None else environ
    name = current_backend_name(name) if isinstance(name, str) else name
    if hasattr(name, "cluster_spec"):
        task = {"type": name.task_type, "index": name.task_id}
        name, environ = "auto", {"TF_CONFIG": json.dumps({"cluster": name.cluster_spec().as_dict(), "task": task})}
    elif environ.get("TF_CONFIG") and (name == "tcp" or is_elastic):
        # Another launcher may be around: what it says of the processes is not what TF_CONFIG says.
        name, environ = "auto" if name == "tcp" else name, {"TF_CONFIG": environ["TF_CONFIG"]}
    if name != "auto" and name not in BACKENDS:
        raise ValueError(f"`communicator` must be 'auto' or one of {sorted(BACKENDS)}. Received: communicator={name!r}.")
    launch = read_launch(environ)
    if name == "local" or (name == "auto" and (launch is None or (launch.size == 1 and not is_elastic))):
        return _connect("local", None)
    backend = name if launch is None or name != "auto" else launch.backend
    if backend is None:
        raise RuntimeError(f"{_one_of_many(launch)} no engine knows this launcher. {launch.hint if launch else ''}.{_ALONE}")
    if backend == "horovod" and not (launch and launch.addresses) and (is_elastic or environ.get("HOROVOD_ELASTIC") == "1"):
        raise RuntimeError(
            "horovodrun ends all processes when one is lost, or all of its host. To go on without it, write `tfdist run` instead "
            f"of it, with the same --min-np, --max-np and --host-discovery-script. Received: {launch}."
        )
    communicator = _connect(backend, launch, is_elastic=is_elastic)
    if launch is not None and communicator.backend.size != launch.size and not communicator.backend.is_joining:
        raise RuntimeError(
            f"{_one_of_many(launch)} {backend} sees {communicator.backend.size}: its library does not know this launcher. Start the "
            f"script with the launcher that came with the library.{_ALONE}"
        )
    return communicator


_ALONE = " To train in this process alone, on purpose, pass `communicator='local'`."


def _one_of_many(launch: Launch | None) -> str:
    if launch is None:
        return "No launcher's variables are set, and"
    return f"{launch} started {launch.size} processes, but"


def _connect(backend: str, launch: Launch | None, *, is_elastic: bool = False) -> Communicator:
    entry = BACKENDS[backend]
    try:
        module = importlib.import_module(entry.module)
        return Communicator(*(module.connect_elastic if is_elastic else module.connect)(launch))
    except Exception as error:
        remedy = f" To install it: `{entry.install}`." if entry.install else ""
        raise RuntimeError(
            f"{_one_of_many(launch)} the engine {backend!r} does not start ({type(error).__name__}: {error}).{remedy}{_ALONE}"
        ) from error
