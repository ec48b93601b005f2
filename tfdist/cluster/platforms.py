"""Platforms that run one command on every node, and describe the job in environment variables.

To add one, write a reader that returns a `Task`, or None if its variables are not set, and list it
in `READERS`. A reader never uses the network: `tfdist.comm.backends.tcp.rendezvous` finds the other
ranks from the address of the first.
"""

import json
import pathlib
import socket
import zlib
from collections.abc import Callable, Mapping
from typing import NamedTuple

from tfdist.cluster.variables import (
    check_size,
    is_host,
    MAX_CHARACTERS,
    read_integer,
    read_size,
    shorten,
)
from tfdist.errors import InvalidArgumentError, LaunchError
from tfdist.limits import check_limit, parse_json

INDEPENDENT = "TFDIST_INDEPENDENT"  # "1": this process ignores the job around it
NCCL_INTERFACES = "NCCL_SOCKET_IFNAME"
TORCHRUN_ID = "TORCHELASTIC_RUN_ID"  # set only in the processes that torchrun starts

_DEFAULT_PORT = 29_500  # as in PyTorch
# These end below torchrun's default ports, 29400 and 29500.
_DERIVED_PORTS = range(20_000, 29_000)
_SAGEMAKER_CONFIG = pathlib.Path("/opt/ml/input/config/resourceconfig.json")


class Task(NamedTuple):
    """One of the copies of a command that a platform has started."""

    platform: str  # for messages
    rank: int
    size: int
    master_host: str  # where rank 0 runs
    master_port: int = _DEFAULT_PORT
    hosts: tuple[str, ...] = ()  # where each task runs, if the platform says so


def read_task(environ: Mapping[str, str]) -> Task | None:
    """Returns this process's task; None unless a platform has started several.

    Raises:
        LaunchError: If the variables describe only part of such a job.
        InvalidArgumentError: If one of them is malformed.
    """
    for reader in READERS:
        task = reader(environ)
        if task is not None and task.size > 1:
            return task
    return None


def nccl_defaults(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variable that gives NCCL SageMaker's network interface, unless it is set.

    SageMaker's toolkit sets it only for the launchers that it starts itself.
    """
    if environ.get(NCCL_INTERFACES):
        return {}
    name = _sagemaker_variables(environ).get("SM_NETWORK_INTERFACE_NAME")
    # NCCL fails on an interface that does not exist, where its own choice may work.
    if not name or name not in dict(socket.if_nameindex()).values():
        return {}
    return {NCCL_INTERFACES: f"={name}"}  # an exact name, not a prefix


def is_independent(environ: Mapping[str, str]) -> bool:
    """Returns whether the user wants this process to ignore the job around it."""
    text = environ.get(INDEPENDENT) or "0"
    if text not in ("0", "1"):
        raise InvalidArgumentError(f"{INDEPENDENT} must be 0 or 1.", **{INDEPENDENT: text})
    return text == "1"


def require(source: str, environ: Mapping[str, str], *names: str) -> None:
    """Refuses a job of several processes if one of these variables is unset or blank."""
    missing = [name for name in names if not environ.get(name, "").strip()]
    if missing:
        raise LaunchError(
            f"The variables of {source} describe a job of several processes, but some are "
            f"missing: set them, or set {INDEPENDENT}=1 to train in this process alone.",
            missing=missing,
        )


def read_port(environ: Mapping[str, str], name: str, default: int = _DEFAULT_PORT) -> int:
    """Returns the port that a variable names, or `default` if it is not set."""
    port = read_integer(environ, name, default)
    if not 0 < port < 2**16:
        raise InvalidArgumentError(f"{name} must be a port, from 1 to 65535.", **{name: port})
    return port


def _read_torchrun(environ: Mapping[str, str]) -> Task | None:
    """Reads torchrun, and other launchers that start several processes on a node as it does."""
    if "LOCAL_RANK" not in environ:
        return None
    task = _read_world("torchrun", environ)
    if task is None:
        return None

    if environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        # torchrun itself listens on MASTER_PORT, and a second job often takes the next port.
        task = task._replace(master_port=_derive_port(task.master_port))
    if read_integer(environ, "LOCAL_WORLD_SIZE") == task.size:
        task = task._replace(master_host="127.0.0.1")
    return task


def _read_kubeflow(environ: Mapping[str, str]) -> Task | None:
    """Reads the options for torchrun that a TrainJob or a PyTorchJob gives to each pod."""
    if TORCHRUN_ID in environ:
        return None
    if "PET_NNODES" not in environ and "PET_NODE_RANK" not in environ:
        return None
    if "PET_NNODES" not in environ and environ["PET_NODE_RANK"] == "0" and "WORLD_SIZE" in environ:
        return None  # the size is left to `_read_generic`

    require("Kubeflow", environ, "PET_NNODES")
    min_nodes, _, max_nodes = environ["PET_NNODES"].partition(":")
    if max_nodes not in ("", min_nodes):
        raise LaunchError(
            "Only torchrun can assign ranks to a varying number of nodes: start the script with "
            f"it, or set {INDEPENDENT}=1 for a separate run on each node.",
            PET_NNODES=shorten(environ["PET_NNODES"]),
        )
    size = read_size({"PET_NNODES": min_nodes}, "PET_NNODES", default=0)
    rank = _read_rank(environ, "PET_NODE_RANK", size)
    if size == 1:
        return None
    if "PET_NODE_RANK" not in environ and "WORLD_SIZE" in environ:  # an older PyTorchJob
        return _read_world("Kubeflow", environ)

    require("Kubeflow", environ, "PET_NODE_RANK", "PET_MASTER_ADDR")
    port = read_port(environ, "PET_MASTER_PORT")
    return Task("Kubeflow", rank, size, _read_host(environ, "PET_MASTER_ADDR"), port)


def _read_generic(environ: Mapping[str, str]) -> Task | None:
    """Reads RANK, WORLD_SIZE and MASTER_ADDR, whoever has set them."""
    # A PyTorchJob's WORLD_SIZE counts the processes that torchrun would start, and not its pods.
    if "RANK" not in environ or "PET_NNODES" in environ:
        return None
    return _read_world("a PyTorch-style launcher", environ)


def _sagemaker_variables(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Returns the variables that SageMaker's training toolkit sets.

    In a SageMaker job without the toolkit, they are derived from SageMaker's configuration file. In
    all other cases the result is `environ` itself.
    """
    has_file = "TRAINING_JOB_NAME" in environ and _SAGEMAKER_CONFIG.exists()
    if "SM_HOSTS" in environ or not has_file:
        return environ
    with _SAGEMAKER_CONFIG.open(errors="replace") as file:
        config = parse_json(file.read(MAX_CHARACTERS + 1), _SAGEMAKER_CONFIG.name, MAX_CHARACTERS)
    match config:
        case {"hosts": list(hosts), "current_host": str(host), **others}:
            return {
                "SM_HOSTS": json.dumps(hosts),
                "SM_CURRENT_HOST": host,
                "SM_NETWORK_INTERFACE_NAME": str(others.get("network_interface_name", "")),
            }
    raise InvalidArgumentError(
        'SageMaker\'s file must have "hosts" and a "current_host".', path=str(_SAGEMAKER_CONFIG)
    )


def _read_sagemaker(environ: Mapping[str, str]) -> Task | None:
    """Reads the hosts of a SageMaker training job."""
    environ = _sagemaker_variables(environ)
    # Without a count, the name of this host suggests that there are others.
    count = read_size(environ, "SM_HOST_COUNT", 2 if "SM_CURRENT_HOST" in environ else 1)
    if "SM_HOSTS" not in environ and count == 1:
        return None

    require("SageMaker", environ, "SM_HOSTS")
    listed = parse_json(environ["SM_HOSTS"], "SM_HOSTS", MAX_CHARACTERS)
    hosts = sorted(_check_hosts("SM_HOSTS", listed))
    if len(set(hosts)) < len(hosts):
        raise InvalidArgumentError("SM_HOSTS must list each host once.", SM_HOSTS=shorten(hosts))
    if len(hosts) > 1:
        require("SageMaker", environ, "SM_CURRENT_HOST")
    host = environ.get("SM_CURRENT_HOST", hosts[0])
    if host not in hosts:
        raise InvalidArgumentError(
            "SM_HOSTS must list SM_CURRENT_HOST.",
            SM_HOSTS=shorten(hosts),
            SM_CURRENT_HOST=shorten(host),
        )
    return Task("SageMaker", hosts.index(host), len(hosts), hosts[0], hosts=tuple(hosts))


def _read_skypilot(environ: Mapping[str, str]) -> Task | None:
    """Reads the variables of a task's `run` stage; its `setup` stage is not a job."""
    if "SKYPILOT_SETUP_NODE_RANK" in environ and "SKYPILOT_NODE_RANK" not in environ:
        return None
    text = environ.get("SKYPILOT_NODE_IPS", "")
    check_limit("SKYPILOT_NODE_IPS", len(text), MAX_CHARACTERS, "characters")
    hosts = _check_hosts("SKYPILOT_NODE_IPS", text.split()) if text.strip() else []
    size = read_size(environ, "SKYPILOT_NUM_NODES", len(hosts) or 1)
    if max(size, len(hosts)) == 1 and read_integer(environ, "SKYPILOT_NODE_RANK") == 0:
        return None

    require("SkyPilot", environ, "SKYPILOT_NODE_RANK", "SKYPILOT_NODE_IPS")
    if len(hosts) != size:
        raise InvalidArgumentError(
            "SKYPILOT_NODE_IPS must have one line for each of SKYPILOT_NUM_NODES.",
            SKYPILOT_NODE_IPS=shorten(text),
            SKYPILOT_NUM_NODES=size,
        )
    rank = _read_rank(environ, "SKYPILOT_NODE_RANK", size)
    # Several tasks may share the nodes of a cluster.
    port = _derive_port(zlib.crc32(environ.get("SKYPILOT_TASK_ID", "").encode(errors="replace")))
    return Task("SkyPilot", rank, size, hosts[0], port, tuple(hosts))


def _refuse_incomplete_world(environ: Mapping[str, str]) -> None:
    """Raises if PyTorch's variables imply several processes, but RANK or WORLD_SIZE is missing."""
    has_peers = (
        read_size(environ, "WORLD_SIZE") > 1
        or read_size(environ, "LOCAL_WORLD_SIZE") > 1
        or read_integer(environ, "LOCAL_RANK") > 0
        or ("MASTER_ADDR" in environ and read_integer(environ, "NODE_RANK") > 0)
    )
    if has_peers or TORCHRUN_ID in environ:
        require("a PyTorch-style launcher", environ, "RANK", "WORLD_SIZE")


# The first job of several tasks wins, so launchers precede the platforms that they run on.
READERS: list[Callable[[Mapping[str, str]], Task | None]] = [
    _read_torchrun,
    _read_kubeflow,
    _read_generic,
    _read_sagemaker,
    _read_skypilot,
    _refuse_incomplete_world,
]


def _read_world(platform: str, environ: Mapping[str, str]) -> Task | None:
    """Reads the variables of PyTorch's `env://` initialization."""
    # RANK alone may mean anything, such as the rank of a LoRA adapter.
    if "WORLD_SIZE" not in environ and not {"RANK", "MASTER_ADDR"} <= environ.keys():
        return None
    require(platform, environ, "WORLD_SIZE")
    size = read_size(environ, "WORLD_SIZE")
    rank = _read_rank(environ, "RANK", size)
    if read_size(environ, "LOCAL_WORLD_SIZE") > size:
        raise InvalidArgumentError(
            "WORLD_SIZE must count the processes of all nodes.",
            WORLD_SIZE=size,
            LOCAL_WORLD_SIZE=environ["LOCAL_WORLD_SIZE"],
        )
    if size == 1:
        return None

    require(platform, environ, "RANK", "MASTER_ADDR")
    host = _read_host(environ, "MASTER_ADDR")
    return Task(platform, rank, size, host, read_port(environ, "MASTER_PORT"))


def _read_rank(environ: Mapping[str, str], name: str, size: int) -> int:
    rank = read_integer(environ, name)
    if not 0 <= rank < size:
        raise InvalidArgumentError(
            "A rank must be at least 0 and less than the size.", **{name: rank}, size=size
        )
    return rank


def _read_host(environ: Mapping[str, str], name: str) -> str:
    host = environ[name].strip()
    if not is_host(host):
        raise InvalidArgumentError(
            f"{name} must be one host name or IP address, without a port.", **{name: shorten(host)}
        )
    return host


def _check_hosts(name: str, hosts: object) -> list[str]:
    if isinstance(hosts, list):
        check_size(name, len(hosts))
        if all(isinstance(host, str) and is_host(host) for host in hosts):
            return hosts
    raise InvalidArgumentError(
        f"{name} must be a list of host names or IP addresses.", **{name: shorten(hosts)}
    )


def _derive_port(number: int) -> int:
    """Derives a port from a number. The port always differs from the number itself."""
    return _DERIVED_PORTS[number % len(_DERIVED_PORTS)]
