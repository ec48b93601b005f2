"""Launcher detection: this process's rank and job size, from the environment."""

import dataclasses
import hashlib
import importlib.util
import math
import os
from collections.abc import Mapping
from typing import ClassVar, NamedTuple

from tfdist.cluster import slurm
from tfdist.cluster.platforms import is_independent, read_task, require, TORCHRUN_ID
from tfdist.cluster.tf_config import read_tf_config, TfConfig
from tfdist.cluster.variables import read_integer
from tfdist.errors import InvalidArgumentError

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


def min_ranks(environ: Mapping[str, str]) -> int | None:
    """Returns the value of `tfdist run --min-np`; None without that option."""
    text = environ.get(MIN_RANKS)
    return int(text) if text else None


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
    """Returns `count` consecutive ports, starting at TFDIST_COLLECTIVE_PORT.

    The range is empty if that variable is not set, which means that any port will do.
    """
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
    # The host of each task, if a platform lists them beside its master.
    hosts: tuple[str, ...] = ()
    hint: ClassVar = (
        "Start it with `tfdist run -np N script.py`, `mpirun` or `horovodrun`, or set TF_CONFIG "
        "for each process"
    )

    @property
    def is_srun(self) -> bool:
        """Whether the process is a task of Slurm's srun, with or without MPI."""
        return self.launcher.startswith("srun")

    @property
    def listed_hosts(self) -> tuple[str, ...]:
        """The host of each task; empty if only the master is known."""
        return self.hosts or tuple(address.rpartition(":")[0] for address in self.addresses)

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
_STEP_COUNTS = "SLURM_STEP_TASKS_PER_NODE"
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
    launch = _detect(environ)
    # A shell inside a job, such as srun's, looks like a job of one process; a TF_CONFIG set there
    # takes precedence.
    is_connected = launch is not None and launch.size > 1 and launch.backend not in (None, "tcp")
    config = TfConfig()
    if environ.get("TF_CONFIG") and not is_connected:
        config = read_tf_config(environ["TF_CONFIG"])
    if config.is_evaluator:
        return None
    if config.addresses:
        launch = _from_tf_config(config)
    elif launch is not None and launch.backend == "tcp":
        launch = _with_step_addresses(launch, environ)
    if not _yields_to_platform(launch, environ):
        return launch

    task = read_task(environ)
    if task is None:
        _refuse_incomplete_launcher(environ)
        return launch
    master = f"{task.master_host}:{task.master_port}"
    variables = (f"task {task.rank} of {task.size}", f"master {task.master_host}")
    return Launch(
        task.platform, task.rank, task.size, "tcp", variables, master=master, hosts=task.hosts
    )


def claim_rank(launch: Launch) -> None:
    """Records in the environment that this process has joined the job.

    Child processes inherit the record, by which `is_inherited` tells them from real ranks.
    """
    os.environ[RANK_CLAIM] = f"{os.getpid()} {_digest(launch)}"


def _digest(launch: Launch) -> str:
    # The text lists all addresses, and with a variable that long no child process could start.
    return hashlib.sha256(ascii(str(launch)).encode()).hexdigest()


def is_inherited(launch: Launch, environ: Mapping[str, str]) -> bool:
    """Returns whether an ancestor of this process has already joined the job with this rank."""
    pid, _, claimed = environ.get(RANK_CLAIM, "").partition(" ")
    return claimed == _digest(launch) and pid != str(os.getpid())


def is_child_of_rank(environ: Mapping[str, str]) -> bool:
    """Returns whether this process was started by a rank, as a worker of a process pool is."""
    launch = read_launch(environ) if RANK_CLAIM in environ else None
    return launch is not None and is_inherited(launch, environ)


def _yields_to_platform(launch: Launch | None, environ: Mapping[str, str]) -> bool:
    """Returns whether a platform's variables, if they are set, take precedence over `launch`."""
    if launch is None or (launch.size == 1 and not launch.addresses):
        return True
    # torchrun's ranks inherit the variables of whatever has started it once on each node.
    if TORCHRUN_ID in environ or (launch.is_srun and "RANK" in environ):
        return read_integer(environ, "WORLD_SIZE") > launch.size
    return False


def _from_tf_config(config: TfConfig) -> Launch:
    variables = (f"task {config.rank} of {', '.join(config.addresses)}",)
    size = len(config.addresses)
    return Launch("TF_CONFIG", config.rank, size, "tcp", variables, config.addresses)


def _with_step_addresses(launch: Launch, environ: Mapping[str, str]) -> Launch:
    """Adds the addresses of srun's tasks, unless there is only one."""
    if launch.size == 1 and not _has_other_step_tasks(environ):
        return launch
    require("srun", environ, "SLURM_STEP_NODELIST", _STEP_COUNTS)
    addresses = slurm.read_addresses(environ)
    if len(addresses) != launch.size:
        raise InvalidArgumentError(
            f"SLURM_STEP_NUM_TASKS must be the sum of {_STEP_COUNTS}: keep what srun sets.",
            SLURM_STEP_NUM_TASKS=launch.size,
            tasks_on_nodes=len(addresses),
        )
    return dataclasses.replace(launch, addresses=addresses)


def _has_other_step_tasks(environ: Mapping[str, str]) -> bool:
    return environ.get(_STEP_COUNTS, "") not in ("", "1", "1(x1)")


def _refuse_incomplete_launcher(environ: Mapping[str, str]) -> None:
    """Raises if a launcher's variables imply several processes, but some variables are missing."""
    for launcher in _LAUNCHERS:
        has_peers = read_integer(environ, launcher.rank) > 0
        # SLURM_NTASKS is also set in a batch script, which is one process.
        if launcher.size != "SLURM_NTASKS":
            has_peers |= read_integer(environ, launcher.size) > 1
        if launcher.name == "srun":
            has_peers |= _has_other_step_tasks(environ)
        if has_peers:
            require(launcher.name, environ, launcher.rank, launcher.size, *launcher.needs)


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
    require(launcher.name, environ, launcher.rank, launcher.size)
    rank = read_integer(environ, launcher.rank)
    size = read_integer(environ, launcher.size)
    variables = tuple(f"{name}={environ[name]}" for name in names)
    if not 0 <= rank < size:
        raise InvalidArgumentError(
            "A rank must be at least 0 and less than the size.", **{names[0]: rank, names[1]: size}
        )
    return Launch(launcher.name, rank, size, launcher.backend, variables)
