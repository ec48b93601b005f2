"""What the launcher's environment says about this process."""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

from tfdist.cluster import slurm

# Variables of the environment.
MIN_RANKS = "TFDIST_MIN_NP"  # strategies go on without ranks that are lost, as long as so many are left
JOINING = "TFDIST_JOIN"  # the others of this process's job are at work already
PATIENCE = "TFDIST_DROP_SLOW_S"  # how long one rank may keep the others waiting
JOINED = "TFDIST_JOINED"  # a file which a process makes when it has joined others
SAVES = "TFDIST_SAVES"  # a file which the first process makes when it ends after training: the others do not save for it
SILENCE = "TFDIST_SILENCE_S"  # after how long a machine that does not answer counts as gone
KEY = "TFDIST_KEY"  # a secret that all processes of a job share; others are not let in
# Exit codes.
TOO_FEW = 75  # of a job of which too few ranks were left: another start may go better
NOBODY_LEFT = 69  # of a process that was to join others of whom none is left
FAILED_AFTER = 70  # of the first process, which has failed when training was over, and may not have saved
LEFT_OUT = 76  # of a process that the others have gone on without


def secret(environ: Mapping[str, str]) -> str:
    """The key that all processes of a job share, in one line; "" for none."""
    return "".join(environ.get(KEY, "").split())


_TRAINING = ("chief", "master", "worker")  # the first two are names of the same


@dataclasses.dataclass(frozen=True)
class Launch:
    """One process of a job, as its launcher describes it."""

    launcher: str  # its name for a person
    rank: int
    size: int
    backend: str | None  # what can reach the others, such as "mpi"; None where nothing can
    variables: tuple[str, ...]  # those of the environment that say so
    addresses: tuple[str, ...] = ()  # where each rank can be called, as host:port, by rank; empty where the engine knows
    hint: ClassVar = "Start it with `tfdist run -np N script.py`, by `mpirun` or `horovodrun`, or give each process a TF_CONFIG"

    def __str__(self) -> str:
        return f"{self.launcher} ({', '.join(self.variables)})"


class _Launcher(NamedTuple):
    name: str
    rank: str
    size: str
    backend: str | None
    needs: tuple[str, ...] = ()


# The first row whose variables are all there decides. mpirun also sets PMIx's variables and Slurm's may be around it, so the
# launchers come before the process managers below them. TF_CONFIG comes after those that have started several processes with a
# library which connects them, and before the others. srun may set the variables of an MPI that is not here.
_LAUNCHERS = (
    _Launcher("horovodrun", "HOROVOD_RANK", "HOROVOD_SIZE", "horovod"),
    _Launcher("Open MPI's mpirun", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "mpi"),
    _Launcher("srun --mpi=pmix", "PMIX_RANK", "SLURM_NTASKS", "mpi", needs=("PMIX_NAMESPACE", "SLURM_STEP_ID")),
    _Launcher("MVAPICH", "MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE", "mpi"),
    _Launcher("srun", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "tcp", needs=("SLURM_STEP_NODELIST",)),
    _Launcher("a PMI process manager", "PMI_RANK", "PMI_SIZE", "mpi"),
    _Launcher("jsrun", "JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE", None),
    _Launcher("flux run", "FLUX_TASK_RANK", "FLUX_JOB_SIZE", None),
    _Launcher("torchrun", "RANK", "WORLD_SIZE", None, needs=("LOCAL_RANK",)),
    _Launcher("a PyTorchJob", "RANK", "WORLD_SIZE", None, needs=("MASTER_ADDR",)),
)


def read_launch(environ: Mapping[str, str]) -> Launch | None:
    """Says which launcher started this process, and as which rank of how many; None if no known launcher's variables are there."""
    found = next((_read(environ, each) for each in _LAUNCHERS if {each.rank, each.size, *each.needs} <= environ.keys()), None)
    # A shell within a job, of srun's for example, is a process of one; a TF_CONFIG that is set there says more.
    is_connected = found is not None and found.size > 1 and found.backend not in (None, "tcp")
    if environ.get("TF_CONFIG") and not is_connected:
        return _read_tf_config(environ["TF_CONFIG"])
    if found is not None and found.size > 1 and found.backend == "tcp":
        return dataclasses.replace(found, addresses=slurm.read_addresses(environ))
    return found


def _read(environ: Mapping[str, str], launcher: _Launcher) -> Launch:
    names = (launcher.rank, launcher.size, *launcher.needs)
    rank, size = (_number(environ, name) for name in names[:2])
    variables = tuple(f"{name}={environ[name]}" for name in names)
    if not 0 <= rank < size:
        raise ValueError(f"A rank must be at least 0 and less than the size. Received: {', '.join(variables)}.")
    return Launch(launcher.name, rank, size, launcher.backend, variables)


def _number(environ: Mapping[str, str], name: str) -> int:
    try:
        return int(environ[name])
    except ValueError:
        raise ValueError(f"{name} must be a whole number. Received: {name}={environ[name]!r}.") from None


def _read_tf_config(text: str) -> Launch | None:
    """One worker as `tf.distribute`, Kubeflow's TFJob and Ray Train describe it: the chief comes first, then the others by index.

    None for a process that trains with no other, such as an evaluator.
    """
    cluster, task = _parse(text)
    if cluster.get("ps"):
        raise ValueError(f"Parameter servers are not supported: let the cluster have workers only. Received: TF_CONFIG={text}.")
    kind, index = str(task.get("type")), str(task.get("index"))
    if not cluster or kind == "evaluator":
        return None
    places = [(name, str(number)) for name in _TRAINING for number in range(len(cluster.get(name, [])))]
    if (kind, index) not in places:
        raise ValueError(f"TF_CONFIG must name this process's task in its cluster. Received: task={task} of cluster={cluster}.")
    workers = [address for name in _TRAINING for address in cluster.get(name, [])]
    if len(set(workers)) < len(workers):
        raise ValueError(f"Each task of TF_CONFIG needs an address of its own. Received: cluster={cluster}.")
    if wrong := [address for address in workers if not str(address).rpartition(":")[2].isdecimal()]:
        raise ValueError(f"TF_CONFIG must name each task's address as host:port. Received: {wrong}.")
    rank = places.index((kind, index))
    return Launch("TF_CONFIG", rank, len(workers), "tcp", (f"task {rank} of {', '.join(workers)}",), tuple(workers))


def _parse(text: str) -> tuple[dict[str, Any], dict[str, Any]]:
    try:
        values = json.loads(text)
        return dict(values.get("cluster") or {}), dict(values.get("task") or {})
    except (AttributeError, TypeError, ValueError) as error:
        raise ValueError(f"TF_CONFIG must be JSON with a cluster and a task ({error}). Received: TF_CONFIG={text}.") from error
