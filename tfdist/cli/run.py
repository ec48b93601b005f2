"""`tfdist run`: starts a script on several processes.

```
tfdist run                  `follow.py`: filters the output, and passes signals on
  the launcher              `workers.py`, mpirun or horovodrun; `start.py` builds its command
    a wrapper per rank      `rank.py`: holds back output, and reports how the script has ended
      the script
```

The wrapper gives all launchers the same output, failure reports and grace period.
"""

import dataclasses
import importlib.util
import json
import os
import pathlib
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Mapping
from typing import Annotated

import typer

from tfdist.cli.arguments import encode_arguments
from tfdist.cli.environ import read_exports
from tfdist.cli.follow import follow
from tfdist.cli.host_pool import first_hosts
from tfdist.cli.hosts import are_same_hosts, load_hostfile, read_hosts
from tfdist.cli.node import (
    check_is_head_node,
    isolating_variables,
    MPI_GUARD,
    read_node,
    resolve_node,
    without_mpi_guard,
    without_outer_launcher,
)
from tfdist.cli.pmix import find_library, shared_memory_environ
from tfdist.cli.signals import GRACE_PERIOD_S
from tfdist.cli.start import choose_launcher, command, Job, PMIX, remarks, script_argv
from tfdist.cluster.backends import LAUNCHERS
from tfdist.cluster.launch import KEY, PREEMPTED, STALL_TIMEOUT, timeout_s
from tfdist.cluster.slurm import read_allocation
from tfdist.errors import InvalidArgumentError, LaunchError

# TF_CPP_MIN_LOG_LEVEL: hide the build notes, and in elastic jobs also the 90 lines of warnings for
# each lost rank.
_WARNINGS = "1"
_NO_FAILURE = (0, PREEMPTED, 128 + signal.SIGINT, 128 + signal.SIGTERM)
_ERRORS = "2"


def run(
    argv: Annotated[
        list[str],
        typer.Argument(metavar="SCRIPT [ARGUMENTS]...", help="The script and its arguments."),
    ],
    processes: Annotated[
        int,
        typer.Option(
            "-np",
            "-n",
            "--processes",
            min=0,
            help=(
                "Number of processes; 0 means one per slot of -H, or one without hosts. If a "
                "platform runs this command on every node: those of this node."
            ),
        ),
    ] = 0,
    min_processes: Annotated[
        int,
        typer.Option(
            "--min-np",
            min=0,
            help="Minimum number of workers in elastic training; 0 disables elastic training.",
        ),
    ] = 0,
    max_processes: Annotated[
        int,
        typer.Option(
            "--max-np",
            min=0,
            help="With --min-np: add and replace workers up to this number; 0 adds none.",
        ),
    ] = 0,
    host_script: Annotated[
        str,
        typer.Option(
            "--host-discovery-script",
            help="With --max-np: a script that prints one host per line, such as a:2.",
        ),
    ] = "",
    drop_slow_s: Annotated[
        float,
        typer.Option(
            "--drop-slow-s",
            min=0,
            help=(
                "With --min-np: evict a worker that stalls the job for this many seconds; 0 "
                "disables it."
            ),
        ),
    ] = 0,
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "-H",
            "--hosts",
            help=(
                "Hosts with passwordless SSH, such as a,b or a:2,user@b:2. Default: the Slurm "
                "allocation, or this host."
            ),
        ),
    ] = None,
    hostfile: Annotated[
        pathlib.Path | None, typer.Option(help="A file with one host per line, such as: a slots=2.")
    ] = None,
    launcher: Annotated[
        str, typer.Option(help="One of auto, mpirun, horovodrun, tensorflow (built in) or none.")
    ] = "auto",
    interface: Annotated[
        str, typer.Option(help="Network interface between hosts, such as eth0. Default: automatic.")
    ] = "",
    ssh_port: Annotated[
        int, typer.Option(min=0, help="SSH port of the hosts; 0 uses your SSH configuration.")
    ] = 0,
    exports: Annotated[
        list[str] | None,
        typer.Option(
            "-x",
            metavar="NAME",
            help="Forward an environment variable to other hosts, such as HF_TOKEN or 'AWS_*'.",
        ),
    ] = None,
    all_output: Annotated[
        bool, typer.Option("--all-output", help="Show the output of every rank, not only rank 0.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the launch command and exit.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print the launch command as JSON and exit.")
    ] = False,
    grace_period: Annotated[
        float, typer.Option(min=0, help="Seconds between SIGTERM and SIGKILL.")
    ] = GRACE_PERIOD_S,
    stall_timeout: Annotated[
        float | None,
        typer.Option(
            min=0,
            help=(
                "Abort if a rank stalls for this many seconds; 0 means no limit. Default: 1800 "
                "in fit."
            ),
        ),
    ] = None,
    verbose: Annotated[
        bool, typer.Option("--verbose", help="Print the launch command before it is run.")
    ] = False,
) -> None:
    """Start a script on several processes, with mpirun, horovodrun or TensorFlow's TF_CONFIG.

    tfdist run -np 2 train.py --epochs 3
    """
    settings = {}
    if stall_timeout is not None:
        settings[STALL_TIMEOUT] = f"{stall_timeout:f}".rstrip("0").rstrip(".")
    try:
        timeout_s({**os.environ, **settings}, STALL_TIMEOUT, 0)
        names = _given_hosts(hosts, hostfile) or read_allocation(os.environ, processes)
        if host_script and not names:
            names, processes = first_hosts(host_script, processes, min_processes, max_processes)
        job = Job(
            processes,
            names,
            tuple(argv),
            interface,
            ssh_port,
            min_processes,
            max_processes,
            host_script,
            drop_slow_s,
            grace_period,
            exports=read_exports(exports, os.environ),
        )
        if job.hosts:
            check_is_head_node(os.environ)
        # A platform may run this command on each of its nodes, which then form one job.
        node = None if job.hosts else read_node(os.environ, job.size)
        node_variables: dict[str, str] = {}
        if node is not None:
            if not (dry_run or as_json):
                _check_script(job)  # before a long wait
            job, node_variables = resolve_node(job, launcher, node, dry_run=dry_run or as_json)
        chosen = choose(job, launcher)
    except (LaunchError, OSError, ValueError) as error:
        raise typer.BadParameter(str(error)) from error

    guard: dict[str, str] = {}
    is_default_ssh = launcher == "auto" and chosen == "tensorflow" and bool(job.hosts)
    if is_default_ssh and job.size > 1 and not job.min_processes:
        # If the script started MPI, each rank would be alone in its `COMM_WORLD`.
        guard = MPI_GUARD
        job = dataclasses.replace(job, exports=(*job.exports, *guard))

    # Without a launcher there is no output to merge, so this process becomes the script.
    follows = chosen != "none"
    launched = job
    if follows:
        launched = _with_rank_wrapper(job, chosen, all_output=all_output)
    start, variables = job_command(launched, chosen, settings | guard, is_separate=follows)
    if as_json:
        _print_json(job, chosen, start, variables)
        return

    line = shlex.join([*(f"{name}={value}" for name, value in variables.items()), *start])
    if verbose or dry_run:
        typer.echo(f"+ {line}", err=True)
    _print_warnings(job, chosen)
    environ = _launcher_environ(job, chosen, variables | node_variables) | guard
    if dry_run:
        return

    _check_script(job)
    try:
        if follows:
            code = follow(start, environ, chosen, job, all_output=all_output)
            if code not in _NO_FAILURE and not verbose:
                typer.echo(f"The job was started by: {line}", err=True)
            sys.exit(code)
        os.execvpe(start[0], start, environ)
    except OSError as error:
        raise typer.BadParameter(f"{start[0]} cannot be started: {error.strerror}.") from error


def _check_script(job: Job) -> None:
    if job.argv[0].endswith(".py") and not job.hosts and not pathlib.Path(job.argv[0]).exists():
        raise typer.BadParameter(f"There is no such script: {job.argv[0]}.")


def _print_json(job: Job, launcher: str, start: list[str], variables: dict[str, str]) -> None:
    summary = {"launcher": launcher, "processes": job.size, "command": start, "environ": variables}
    typer.echo(json.dumps(summary, indent=1))


def _print_warnings(job: Job, launcher: str) -> None:
    for remark in remarks(job, launcher, _read_script(job)):
        typer.echo(remark, err=True)


def _launcher_environ(job: Job, launcher: str, variables: dict[str, str]) -> dict[str, str]:
    """Returns the launcher's environment, without the variables that it must not forward."""
    environ = without_mpi_guard(os.environ) | variables
    if launcher != "none":
        environ = without_outer_launcher(environ, launcher)
    if launcher != "horovodrun":
        return environ

    if KEY in environ:
        # The user's key may serve other jobs too, and Horovod's connections are not encrypted.
        del environ[KEY]
        typer.echo(
            f"WARNING: {KEY} is not forwarded: a job of horovodrun generates its own key.",
            err=True,
        )
    if job.hosts and "SLURM_JOB_ID" in environ:
        # horovodrun forwards all variables, and this one lists only the first node's GPUs.
        environ.pop("CUDA_VISIBLE_DEVICES", None)
    return environ


def _with_rank_wrapper(job: Job, launcher: str, *, all_output: bool) -> Job:
    """Returns a job that runs its script through `tfdist.cli.rank`."""
    # In an elastic job, Open MPI must see a worker's exit itself, without our wrapper in between.
    if launcher == "mpirun" and job.min_processes:
        mode = "exec"
    elif all_output:
        mode = "all"
    else:
        mode = "first"
    option = f"--job={launcher},{mode},{job.grace_period_s:g}"
    script = encode_arguments(script_argv(job.argv, sys.executable))
    return dataclasses.replace(job, argv=("-m", "tfdist.cli.rank", option, *script))


def _given_hosts(hosts: list[str] | None, hostfile: pathlib.Path | None) -> tuple[str, ...]:
    names = read_hosts(hosts)
    if hostfile is None:
        return names
    listed = load_hostfile(hostfile)
    if names and not are_same_hosts(names, listed):
        raise InvalidArgumentError(
            "Pass either -H or --hostfile, not both.", hosts=names, hostfile=str(hostfile)
        )
    if not listed:
        raise InvalidArgumentError(
            "The host file names no host: write one per line, such as: a slots=2.",
            hostfile=str(hostfile),
        )
    return listed


def job_command(
    job: Job,
    launcher: str,
    settings: dict[str, str] | None = None,
    *,
    is_separate: bool = True,
    inherited: Mapping[str, str] = os.environ,
) -> tuple[list[str], dict[str, str]]:
    """Returns the command line and extra environment variables to start a job with this Python.

    Unless `is_separate`, a single process joins the job of a surrounding launcher or platform.
    `inherited` is the environment to which the caller adds the extra variables.
    """
    inherited = without_mpi_guard(inherited)
    defaults = {"TF_CPP_MIN_LOG_LEVEL": _ERRORS if job.min_processes else _WARNINGS}
    if launcher != "none":
        # Otherwise each process would order a set, such as a vocabulary, differently.
        defaults["PYTHONHASHSEED"] = "0"
    if not sys.stdout.isatty():
        # mpirun gives a script a terminal even if its output goes to a file.
        defaults |= {"NO_COLOR": "1", "TTY_COMPATIBLE": "0"}
    extra = {name: value for name, value in defaults.items() if name not in inherited}
    if job.size > 1 and _cannot_connect_horovod(launcher):
        # Horovod's own `init` would make each process a job by itself. This value makes it fail.
        extra["HOROVOD_CONTROLLER"] = "none"
    if launcher in (PMIX, "mpirun") and job.is_local:
        extra |= shared_memory_environ(job.size, inherited)
    if settings:
        extra |= settings
    if is_separate:
        extra |= isolating_variables(job, launcher, os.environ)

    environ = {"PATH": "", **inherited, **extra}
    start, variables = command(
        job,
        launcher,
        sys.executable,
        find_program(launcher) or launcher,
        environ,
        root=os.geteuid() == 0,
    )
    return start, extra | variables


def _cannot_connect_horovod(launcher: str) -> bool:
    """Returns whether Horovod's own library is installed, and a launcher cannot connect it."""
    spec = importlib.util.find_spec("horovod")
    if spec is None or not spec.origin or launcher == "horovodrun":
        return False
    if launcher == "tensorflow":
        return True
    # Importing Horovod to ask whether it was built with MPI would take seconds.
    libraries = pathlib.Path(spec.origin).parent.glob("tensorflow/mpi_lib*.so")
    return not any(b"MPI_Comm_rank" in library.read_bytes() for library in libraries)


def inherited_environ(launcher: str) -> dict[str, str]:
    """Returns the variables of this process that a launcher may inherit."""
    environ = without_outer_launcher(os.environ, launcher)
    if launcher == "horovodrun":
        environ.pop(KEY, None)  # such a job generates its own
    return environ


def _read_script(job: Job) -> str:
    """Returns the script, and the modules beside it that it imports."""
    path = pathlib.Path(job.argv[0])
    if path.suffix != ".py" or not path.is_file():
        return ""
    text = path.read_text(errors="replace")
    sources = [text]
    for name in re.findall(r"^\s*(?:from|import) (\w+)", text, re.MULTILINE):
        module = path.with_name(f"{name}.py")
        if module.is_file():
            sources.append(module.read_text(errors="replace"))
    return "\n".join(sources)


def find_program(name: str) -> str | None:
    """Finds a program, in this Python's environment first.

    The launcher "tensorflow" is a module that Python runs, and `PMIX` is a library of Open MPI.
    """
    if name == "tensorflow":
        return sys.executable
    if name == PMIX:
        mpirun = find_program("mpirun")
        return (mpirun and find_library(mpirun)) or None
    folders = [str(pathlib.Path(sys.executable).parent), os.environ.get("PATH", "")]
    return shutil.which(name, path=os.pathsep.join(folders))


def installed() -> dict[str, bool]:
    """Returns whether each launcher is installed, together with its package."""
    return {
        name: bool(find_program(name) and importlib.util.find_spec(entry.package))
        for name, entry in LAUNCHERS.items()
    }


def choose(job: Job, launcher: str) -> str:
    """Resolves "auto", and refuses a launcher that cannot start the job."""
    if launcher == "auto":
        works = installed()
        works[PMIX] = works["mpirun"] and job.size > 1 and bool(find_program(PMIX))
        launcher = choose_launcher(job, works, os.environ)
    elif launcher not in ("none", *LAUNCHERS):
        raise InvalidArgumentError(
            f"--launcher must be auto or one of {', '.join(['none', *LAUNCHERS])}.",
            launcher=launcher,
        )
    if job.min_processes and launcher not in ("tensorflow", "mpirun"):
        message = "This launcher stops all processes when one is lost: omit --launcher."
        raise InvalidArgumentError(message, launcher=launcher, min_np=job.min_processes)
    if launcher == "mpirun" and job.max_processes:
        message = "mpirun survives lost workers, but cannot add any: omit --launcher or --max-np."
        raise InvalidArgumentError(message, launcher=launcher, max_np=job.max_processes)
    if job.has_ipv6 and launcher != "tensorflow":
        message = (
            "This launcher does not support IPv6 addresses: use host names, or omit --launcher."
        )
        raise InvalidArgumentError(message, launcher=launcher, hosts=job.hosts)
    if launcher == "none" and job.size > 1:
        raise InvalidArgumentError(
            "Several processes need a launcher: omit --launcher none.",
            launcher=launcher,
            np=job.size,
        )
    if launcher == "tensorflow" and job.interface and not job.is_local:
        message = (
            "With this launcher, --interface applies only to NCCL: other traffic uses the "
            "addresses of -H."
        )
        typer.echo(message, err=True)
    return launcher
