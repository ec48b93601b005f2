"""Launcher detection: this process's rank and job size, from the environment."""

import dataclasses
import importlib.util
import json
import logging
import math
import os
from collections.abc import Mapping
from typing import ClassVar, NamedTuple

from tfdist.cluster import slurm
from tfdist.cluster.platforms import is_independent, read_integer, read_task, TORCHRUN_ID
from tfdist.errors import InvalidArgumentError

_log = logging.getLogger(__name__)

# Environment variables.
MIN_RANKS = "TFDIST_MIN_NP"  # training continues after the loss of ranks while this many remain
JOINING = "TFDIST_JOIN"  # this process joins a running job
DROP_SLOW = "TFDIST_DROP_SLOW_S"  # how long a straggler may keep the others waiting
JOINED = "TFDIST_JOINED"  # a file that a process creates once it has joined
SAVES = "TFDIST_SAVES"  # a file in which a rank of an elastic job keeps its `Outcome`
STALL_TIMEOUT = "TFDIST_STALL_TIMEOUT_S"  # how long a job may make no progress
SILENCE = "TFDIST_SILENCE_S"  # how long a machine may be silent before it counts as lost
# "device" or "host"; by default the first on GPUs, and the second on CPUs.
COLLECTIVES = "TFDIST_COLLECTIVES"
NCCL_OVERLAP = "TFDIST_NCCL_OVERLAP"
# The first of the ports on which TensorFlow connects a host's processes.
COLLECTIVE_PORT = "TFDIST_COLLECTIVE_PORT"
# Which share of its host's GPUs a process of an elastic job takes, as "1/4".
LOCAL_SLOT = "TFDIST_LOCAL_SLOT"
KEY = "TFDIST_KEY"  # the job's shared secret; a process without it is rejected
START_TIMEOUT = "TFDIST_START_TIMEOUT_S"  # how long processes wait for each other to start
MASTER_PORT = "TFDIST_MASTER_PORT"  # replaces the port of `Launch.master`
RANK_CLAIM = "TFDIST_RANK_CLAIM"  # which process has joined the job, and as which rank
# Exit codes.
TOO_FEW = 75  # too few ranks remain: a restart may help
PREEMPTED = TOO_FEW  # a signal has stopped training in order: restart likewise
NOBODY_LEFT = 69  # a joining worker found no rank to join
FAILED_AFTER = 70  # the chief failed after training, and may not have saved
LEFT_OUT = 76  # the other ranks have evicted this process
STATE_REFUSED = 78  # a callback's state cannot be sent to this joining worker, nor to any other


def timeout_s(environ: Mapping[str, str], name: str, default_s: float) -> float:
    """Returns the time-out that a variable sets; 0 for no limit."""
    text = environ.get(name) or str(default_s)
    if not text.replace(".", "", 1).isdecimal():
        raise InvalidArgumentError(
            f"{name} must be a number of seconds, or 0 for no limit.", **{name: text}
        )
    return float(text)


def start_timeout_s(
    environ: Mapping[str, str], size: int = 1, *, all_started: bool = False
) -> float:
    """Returns how long the processes of a job wait for each other to start.

    With `all_started`, all `size` ranks are known to run, and only have to connect.
    """
    # A node may have to boot, pull an image and download data first. The launcher of an elastic
    # job can restart without a late worker instead.
    default_s = 900.0
    if all_started or environ.get(MIN_RANKS):
        default_s = min(default_s, 30.0 + size // 4)
    text = environ.get(START_TIMEOUT) or str(default_s)
    try:
        return float(text) or math.inf
    except ValueError as error:
        raise InvalidArgumentError(
            f"{START_TIMEOUT} must be a number of seconds.", **{START_TIMEOUT: text}
        ) from error


def local_slot(environ: Mapping[str, str]) -> tuple[int, int] | None:
    """Returns this process's slot on its host and the slot count; None if the launcher set none."""
    slot, _, count = environ.get(LOCAL_SLOT, "").partition("/")
    if not slot:
        return None
    if not (slot.isdecimal() and count.isdecimal() and int(slot) < int(count)):
        raise InvalidArgumentError(
            f"{LOCAL_SLOT} must name a free share of the GPUs, as 0/2.", slot=environ[LOCAL_SLOT]
        )
    return int(slot), int(count)


def collective_ports(environ: Mapping[str, str], count: int) -> range:
    """Returns `count` ports from the one that the user chose; empty if any port will do."""
    text = environ.get(COLLECTIVE_PORT)
    if not text:
        return range(0)
    if not (text.isdecimal() and 0 < int(text) <= 2**16 - count):
        raise InvalidArgumentError(
            f"{COLLECTIVE_PORT} must be a port, from 1 to {2**16 - count}.", port=text
        )
    return range(int(text), int(text) + count)


def secret(environ: Mapping[str, str]) -> str:
    """Returns the job's shared secret without whitespace; "" if there is none."""
    return "".join(environ.get(KEY, "").split())


_TRAINING = ("chief", "master", "worker")  # the first two are synonyms


@dataclasses.dataclass(frozen=True)
class Launch:
    """One process of a job, as its launcher describes it."""

    launcher: str  # for messages
    rank: int
    size: int
    backend: str | None  # such as "mpi"; None if no backend supports this launcher
    variables: tuple[str, ...]  # the environment variables that this was read from
    # host:port by rank; empty if the backend finds its peers itself.
    addresses: tuple[str, ...] = ()
    # host:port at which the ranks exchange their addresses, if the launcher does not list them.
    master: str = ""
    hint: ClassVar = (
        "Start it with `tfdist run -np N script.py`, `mpirun` or `horovodrun`, or set TF_CONFIG "
        "for each process"
    )

    @property
    def is_srun(self) -> bool:
        """Whether the process is a task of Slurm's srun, with or without MPI."""
        return self.launcher.startswith("srun")

    def __str__(self) -> str:
        return f"{self.launcher} ({', '.join(self.variables)})"


class _Launcher(NamedTuple):
    name: str
    rank: str
    size: str
    backend: str | None
    needs: tuple[str, ...] = ()


# The first entry whose variables are all set wins. mpirun also sets PMIx's variables and may run
# inside Slurm, so launchers precede the process managers below them. TF_CONFIG yields only to a
# launcher that has started several processes and whose library connects them. srun may set the
# variables of an MPI that is not installed.
_LAUNCHERS = (
    _Launcher("horovodrun", "HOROVOD_RANK", "HOROVOD_SIZE", "horovod"),
    _Launcher("Open MPI's mpirun", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "mpi"),
    _Launcher(
        "srun --mpi=pmix",
        "PMIX_RANK",
        "SLURM_NTASKS",
        "mpi",
        needs=("PMIX_NAMESPACE", "SLURM_STEP_ID"),
    ),
    _Launcher("MVAPICH", "MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE", "mpi"),
    _Launcher(
        "srun", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "tcp", needs=("SLURM_STEP_NODELIST",)
    ),
    _Launcher("a PMI process manager", "PMI_RANK", "PMI_SIZE", "mpi"),
    _Launcher("jsrun", "JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE", None),
    _Launcher("flux run", "FLUX_TASK_RANK", "FLUX_JOB_SIZE", None),
)
OVERRIDE_TF_CONFIG = (
    TORCHRUN_ID,
    *(launcher.rank for launcher in _LAUNCHERS if launcher.backend in ("mpi", "horovod")),
)
"""The variables by which a surrounding launcher would take precedence over TF_CONFIG."""


def read_launch(environ: Mapping[str, str]) -> Launch | None:
    """Detects the launcher, rank and job size; None for a process that trains alone.

    Launchers and TF_CONFIG take precedence over the platform that they run on.

    Raises:
        LaunchError: If the variables describe only part of a job of several processes.
        InvalidArgumentError: If one of them is malformed.
    """
    if is_independent(environ):
        return None
    launch = _read_launcher(environ)
    if not _yields_to_platform(launch, environ):
        return launch

    task = read_task(environ)
    if task is None:
        return launch
    master = f"{task.master_host.strip()}:{task.master_port}"
    variables = (f"task {task.rank} of {task.size}", f"master {task.master_host}")
    return Launch(task.platform, task.rank, task.size, "tcp", variables, master=master)


def claim_rank(launch: Launch) -> None:
    """Records for its future children that this process has joined the job."""
    os.environ[RANK_CLAIM] = f"{os.getpid()} {launch}"


def is_inherited(launch: Launch, environ: Mapping[str, str]) -> bool:
    """Returns whether an ancestor of this process has already joined the job with this rank."""
    pid, _, claimed = environ.get(RANK_CLAIM, "").partition(" ")
    return claimed == str(launch) and pid != str(os.getpid())


def is_child_of_rank(environ: Mapping[str, str]) -> bool:
    """Returns whether a rank has started this process, such as a worker of a pool."""
    launch = read_launch(environ) if RANK_CLAIM in environ else None
    return launch is not None and is_inherited(launch, environ)


def _yields_to_platform(launch: Launch | None, environ: Mapping[str, str]) -> bool:
    """Returns whether a platform's variables, if there are any, describe this process better."""
    if launch is None:
        return not _is_evaluator(environ)
    if launch.size == 1 and not launch.addresses:
        return True
    # torchrun's ranks inherit the variables of whatever has started it once on each node.
    if TORCHRUN_ID in environ or (launch.is_srun and "RANK" in environ):
        return read_integer(environ, "WORLD_SIZE") > launch.size
    return False


def _is_evaluator(environ: Mapping[str, str]) -> bool:
    if not environ.get("TF_CONFIG"):
        return False
    task = json.loads(environ["TF_CONFIG"].lstrip("\ufeff")).get("task") or {}
    return dict(task).get("type") == "evaluator"


def _read_launcher(environ: Mapping[str, str]) -> Launch | None:
    """Reads TF_CONFIG, or the variables of one of `_LAUNCHERS`."""
    launch = _detect(environ)
    # A shell inside a job, such as srun's, looks like a job of one process; a TF_CONFIG set there
    # takes precedence.
    is_connected = launch is not None and launch.size > 1 and launch.backend not in (None, "tcp")
    if environ.get("TF_CONFIG") and not is_connected:
        return _read_tf_config(environ["TF_CONFIG"])
    if launch is not None and launch.size > 1 and launch.backend == "tcp":
        return dataclasses.replace(launch, addresses=slurm.read_addresses(environ))
    return launch


def _detect(environ: Mapping[str, str]) -> Launch | None:
    matches = [
        launcher
        for launcher in _LAUNCHERS
        if {launcher.rank, launcher.size, *launcher.needs} <= environ.keys()
    ]
    if not matches:
        return None
    if not matches[0].name.startswith("srun"):
        return _read(environ, matches[0])

    # With MpiDefault=pmix, plain srun sets PMIx's variables too.
    if (
        matches[0].backend == "mpi"
        and any(launcher.name == "srun" for launcher in matches)
        and not importlib.util.find_spec("mpi4py")
    ):
        del matches[0]
    # The ranks of MPICH and Intel MPI inherit the variables of the one process per node that srun
    # has started.
    larger = [
        launcher
        for launcher in matches
        if launcher.name != "srun"
        and read_integer(environ, launcher.size) > read_integer(environ, matches[0].size)
    ]
    return _read(environ, (larger or matches)[0])


def _read(environ: Mapping[str, str], launcher: _Launcher) -> Launch:
    names = (launcher.rank, launcher.size, *launcher.needs)
    rank = read_integer(environ, launcher.rank)
    size = read_integer(environ, launcher.size)
    variables = tuple(f"{name}={environ[name]}" for name in names)
    if not 0 <= rank < size:
        raise InvalidArgumentError(
            "A rank must be at least 0 and less than the size.", **{names[0]: rank, names[1]: size}
        )
    return Launch(launcher.name, rank, size, launcher.backend, variables)


def _read_tf_config(text: str) -> Launch | None:
    """Parses TF_CONFIG as `tf.distribute`, Kubeflow's TFJob and Ray Train write it.

    Returns None for a process that trains with no other, such as an evaluator.
    """
    try:
        values = json.loads(text.lstrip("\ufeff"))
        cluster = dict(values.get("cluster") or {})
        task = dict(values.get("task") or {})
    except (AttributeError, TypeError, ValueError) as error:
        raise InvalidArgumentError(
            f"TF_CONFIG must be JSON with a cluster and a task ({error}).", TF_CONFIG=text
        ) from error
    if cluster.get("ps"):
        raise InvalidArgumentError(
            "List only workers in TF_CONFIG. For asynchronous training pass "
            "sync=tfdist.sync.Asynchronous(), whose parameter server runs in rank 0's process "
            "(docs/throughput/slow_networks.md#asynchronous-sgd).",
            ps=cluster["ps"],
        )
    kind = str(task.get("type"))
    if kind == "evaluator":
        return None
    if not cluster:
        is_misspelt = any(
            isinstance(value, dict) and value.keys() & _TRAINING
            for name, value in values.items()
            if name != "job"
        )
        # A first task without a cluster describes a job of one process. If there are more, the
        # others raise.
        is_alone = kind in _TRAINING and task.get("index", 0) in (0, "0")
        if is_misspelt or (task.keys() & {"type", "index"} and not is_alone):
            raise InvalidArgumentError(
                'TF_CONFIG needs a "cluster" that lists the workers; unset it to train alone.',
                TF_CONFIG=text,
            )
        if kind == "worker":
            _log.warning("TF_CONFIG names a worker but no cluster, so this process trains alone.")
        return None
    return _read_cluster(cluster, task)


def _read_cluster(cluster: Mapping[str, object], task: Mapping[str, object]) -> Launch:
    """Finds a task's rank in a cluster: the chief comes first, then the workers by index."""
    misspelt = [
        name
        for name in cluster
        if name not in _TRAINING and name.strip().lower().removesuffix("s") in _TRAINING
    ]
    if misspelt:
        raise InvalidArgumentError(
            f"Training jobs in TF_CONFIG must be named {', '.join(_TRAINING)}.", jobs=misspelt
        )

    addresses = {}
    for name in _TRAINING:
        for number, address in _read_job(name, cluster.get(name)):
            addresses[name, str(number)] = address
    tasks = list(addresses)
    workers = list(addresses.values())
    own_task = (str(task.get("type")), str(task.get("index")))
    if own_task not in tasks:
        raise InvalidArgumentError(
            "TF_CONFIG must name this process's task in its cluster.", task=task, cluster=cluster
        )
    if len(set(workers)) < len(workers):
        raise InvalidArgumentError(
            "Each task of TF_CONFIG needs a different address.", cluster=cluster
        )
    wrong = [address for address in workers if not address.rpartition(":")[2].isdecimal()]
    if wrong:
        raise InvalidArgumentError(
            "TF_CONFIG must specify each task's address as host:port.", addresses=wrong
        )

    rank = tasks.index(own_task)
    return Launch(
        "TF_CONFIG",
        rank,
        len(workers),
        "tcp",
        (f"task {rank} of {', '.join(workers)}",),
        tuple(workers),
    )


def _read_job(name: str, tasks: object) -> list[tuple[int, str]]:
    """Returns the index and address of each task of a job of TF_CONFIG, in order."""
    if isinstance(tasks, dict) and all(map(str.isdecimal, tasks)):
        return sorted((int(index), str(address).strip()) for index, address in tasks.items())
    if isinstance(tasks, list):
        return [(index, str(address).strip()) for index, address in enumerate(tasks)]
    if tasks:
        raise InvalidArgumentError(
            "A job in TF_CONFIG must be a list of addresses, or a dictionary of them by index.",
            **{name: tasks},
        )
    return []
