"""`tfdist run` as one node of a job that a platform, a TFJob or srun has started.

The commands of all nodes exchange addresses, and each then starts its own ranks with a TF_CONFIG
that lists all. A job that is not such a node is kept apart from the one around it.
"""

import dataclasses
import os
import sys
from collections.abc import Mapping

from tfdist.cli.start import Job
from tfdist.cluster import slurm
from tfdist.cluster.launch import (
    is_inherited,
    KEY,
    Launch,
    OVERRIDE_TF_CONFIG,
    read_launch,
    SAVES,
    start_timeout_s,
)
from tfdist.cluster.platforms import INDEPENDENT, is_independent, TORCHRUN_ID
from tfdist.cluster.tf_config import read_tf_config, write_tf_config
from tfdist.comm.backends.tcp.rendezvous import find_peers, Peers
from tfdist.errors import InvalidArgumentError, TfdistError

# These keep MPI from starting. mpi4py's wheels fail to load a library that does not exist, and
# print its name. In other builds, Open MPI fails to find the component.
MPI_GUARD = dict.fromkeys(
    ("MPI4PY_LIBMPI", "OMPI_MCA_pml"),
    "if the script does not communicate by MPI pass --launcher tensorflow and "
    "otherwise pass --launcher mpirun to tfdist run",
)


def read_node(environ: Mapping[str, str], processes: int = 1) -> Launch | None:
    """Returns this command's task in the job around it, with a `master` if one is known."""
    if SAVES in environ:  # a rank of another `tfdist run` has started this one
        return None
    has_rank = "RANK" in environ or environ.get("NODE_RANK", "0") != "0"
    if not has_rank and environ.get("WORLD_SIZE") == str(processes):
        # Here WORLD_SIZE counts this command's own processes, as in `tfdist run -np $WORLD_SIZE`,
        # so ignore it.
        environ = {name: value for name, value in environ.items() if name != "WORLD_SIZE"}
    launch = read_launch(environ)
    if launch is None or launch.size == 1 or is_inherited(launch, environ):
        return None
    if launch.addresses:
        return dataclasses.replace(launch, master=launch.addresses[0])
    if launch.is_srun and "SLURM_STEP_NODELIST" in environ:
        return dataclasses.replace(launch, master=slurm.read_addresses(environ)[0])
    return launch


def resolve_node(
    job: Job, launcher: str, node: Launch, *, dry_run: bool
) -> tuple[Job, dict[str, str]]:
    """Joins the job around this command, and exits with an error if a node does not arrive.

    It returns this node's part, and variables for its launcher, which may hold the key. This is a
    collective, unless `dry_run`.
    """
    job = as_node(job, launcher, node)
    if not job.is_node and _joins_directly(node):
        return job, {}

    timeout_s = start_timeout_s(os.environ)
    sys.stderr.write(
        f"Waiting for all nodes of {node} to run this command. To start at once on this node "
        f"alone, set {INDEPENDENT}=1.\n"
    )
    if dry_run:
        return job, {}

    try:
        peers = find_peers(node, job.size, timeout_s)
    except TfdistError as error:
        sys.exit(f"{type(error).__name__}: {error}")
    sys.stderr.write(
        f"All nodes have joined. This one runs {job.size} of {len(peers.addresses)} ranks, from "
        f"rank {peers.first_rank} on.\n"
    )
    return job, _launcher_variables(peers) if job.is_node else {}


def _joins_directly(node: Launch) -> bool:
    """Returns whether a single script can keep the ports or the backend of its launcher."""
    return bool(node.addresses) or node.backend != "tcp"


def as_node(job: Job, launcher: str, node: Launch) -> Job:
    """Returns a local job as a part of the job around it, or refuses options that prevent that."""
    start = f"{node} runs this command {node.size} times"
    alternative = f"For a separate job each time, set {INDEPENDENT}=1."
    if job.min_processes:
        raise InvalidArgumentError(
            f"{start}, and --min-np needs a single launcher: use `tfdist member`, or pass -H on "
            f"one node. {alternative}",
            min_np=job.min_processes,
        )
    if job.size == 1 and (launcher == "none" or (launcher == "auto" and _joins_directly(node))):
        return job
    if not node.master:
        raise InvalidArgumentError(
            f"{start}, but names no address at which they could connect: let it start the script "
            f"directly. {alternative}",
            np=job.size,
        )
    if launcher not in ("auto", "tensorflow"):
        raise InvalidArgumentError(
            f"{start}, and only the built-in launcher can connect them: omit --launcher. "
            f"{alternative}",
            launcher=launcher,
        )
    return dataclasses.replace(job, is_node=True)


def _launcher_variables(peers: Peers) -> dict[str, str]:
    variables = {"TF_CONFIG": write_tf_config(peers.addresses, peers.first_rank)}
    if peers.key:
        variables[KEY] = peers.key
    return variables


def node_rank_environ(
    environ: Mapping[str, str], local_rank: int, processes: int
) -> dict[str, str]:
    """Returns the variables of one of a node's ranks, from the TF_CONFIG of its first."""
    first = read_tf_config(environ["TF_CONFIG"])
    rank = first.rank + local_rank
    return {
        "TF_CONFIG": write_tf_config(first.addresses, rank),
        # The platform's values would count nodes, and mislead scripts that read them.
        "RANK": str(rank),
        "WORLD_SIZE": str(len(first.addresses)),
        "LOCAL_RANK": str(local_rank),
        "LOCAL_WORLD_SIZE": str(processes),
    }


def check_is_head_node(environ: Mapping[str, str]) -> None:
    """Refuses a command with hosts on any but the first node of the job around it."""
    try:
        node = read_node(environ)
    except TfdistError:  # a job with hosts needs no platform
        return
    if node is not None and node.rank != 0:
        raise InvalidArgumentError(
            f"Each node of {node} that runs this command with hosts would start a separate job. "
            "Run it on the first node only, or omit the hosts. For a separate job from this node, "
            f"set {INDEPENDENT}=1.",
            node_rank=node.rank,
        )


def without_outer_launcher(environ: Mapping[str, str], launcher: str) -> dict[str, str]:
    """Returns an environment in which no surrounding launcher takes precedence over `launcher`."""
    hidden = OVERRIDE_TF_CONFIG if launcher == "tensorflow" else (TORCHRUN_ID,)
    return {name: value for name, value in without_mpi_guard(environ).items() if name not in hidden}


def without_mpi_guard(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns an environment without the `MPI_GUARD` of a surrounding job."""
    return {name: value for name, value in environ.items() if MPI_GUARD.get(name) != value}


def isolating_variables(job: Job, launcher: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables with which a job's ranks join each other, and no job around them."""
    if job.size > 1 or launcher == "tensorflow":
        # This launcher already takes precedence, unless its ranks inherit `INDEPENDENT`.
        return {INDEPENDENT: "0"} if is_independent(environ) else {}
    try:
        launch = read_launch(environ)
    except TfdistError:
        return {INDEPENDENT: "1"}
    if launch is not None and launch.size > 1:
        return {INDEPENDENT: "1"}
    return {}
