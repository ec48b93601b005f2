"""Builds the command line that launches a job."""

import contextlib
import dataclasses
import math
import re
import resource
from collections.abc import Iterator, Mapping, Sequence

from tfdist.cli.environ import forwarded_environ
from tfdist.cli.hosts import local_names, split_host, split_user
from tfdist.cli.signals import GRACE_PERIOD_S
from tfdist.cluster.launch import DROP_SLOW, KEY, MIN_RANKS
from tfdist.cluster.platforms import NCCL_INTERFACES
from tfdist.errors import InvalidArgumentError

PMIX = "pmix"
"""The built-in launcher with MPI ranks: the default on one host if Open MPI is installed."""
BUILT_IN = ("tensorflow", PMIX)
_HOROVODRUN = ("-m", "tfdist.cli.horovodrun")
_MPI_FAN_OUT = 64  # mpirun logs in to so many hosts, and by default has those start the rest
# With any of these variables, mpirun may reach hosts that SSH does not.
_STARTS_WITHOUT_SSH = (
    "LSB_JOBID",
    "OMPI_MCA_plm_rsh_agent",
    "PBS_JOBID",
    "PE_HOSTFILE",
    "SLURM_JOB_ID",
)
_MAX_FILES = 65_536
_MAX_PER_HOST = 1024
# With these keep-alives, ssh gives up on an unreachable host after 30 s instead of never.
_SSH_OPTIONS = (
    "-o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=10 -o ServerAliveCountMax=3"
).split()


@dataclasses.dataclass(frozen=True)
class Job:
    """A script, and the processes and hosts to run it on."""

    processes: int  # in total; 0 for one per host, or one for each slot of hosts given as "a:2"
    # Names, or names and slots, such as ("a:2", "user@b:2"); empty for this machine.
    hosts: tuple[str, ...]
    argv: tuple[str, ...]  # the script and its arguments
    interface: str = ""  # for all traffic between hosts; "" lets the launcher choose
    ssh_port: int = 0  # where sshd listens on the hosts; 0 for ssh's own choice
    # The job survives lost workers while so many remain; 0: it ends with the first.
    min_processes: int = 0
    max_processes: int = 0  # workers are added while it runs, up to so many; 0: none
    host_script: str = ""  # a program that prints the hosts, one per line, as a:2; "" for `hosts`
    # How long a worker may stall the others before it is dropped; 0: forever.
    drop_slow_s: float = 0.0
    grace_period_s: float = GRACE_PERIOD_S  # from SIGTERM to SIGKILL
    exports: tuple[str, ...] = ()  # the names of variables to forward besides the default ones
    # Whether these local processes join those of the other nodes of a platform's job.
    is_node: bool = False

    def __post_init__(self) -> None:
        if self.argv[0].startswith("-") and self.argv[0] not in ("-m", "-c"):
            raise InvalidArgumentError("There is no such option.", option=self.argv[0])
        if self.processes < 0:
            raise InvalidArgumentError("-np must be positive.", np=self.processes)
        if self.min_processes > self.size:
            raise InvalidArgumentError(
                "-np must be at least --min-np.", np=self.size, min_np=self.min_processes
            )
        if self.max_processes and not (self.min_processes and self.max_processes >= self.size):
            message = "--max-np needs --min-np, and must be at least -np."
            raise InvalidArgumentError(
                message, np=self.size, min_np=self.min_processes, max_np=self.max_processes
            )
        if self.drop_slow_s and not self.min_processes:
            raise InvalidArgumentError(
                "--drop-slow-s needs --min-np.", drop_slow_s=self.drop_slow_s
            )
        if self.host_script and not self.max_processes:
            raise InvalidArgumentError(
                "--host-discovery-script needs --max-np.", host_discovery_script=self.host_script
            )
        if not 0 <= self.grace_period_s < math.inf or math.isnan(self.drop_slow_s):
            message = "--grace-period and --drop-slow-s must be numbers of seconds."
            raise InvalidArgumentError(
                message, grace_period=self.grace_period_s, drop_slow_s=self.drop_slow_s
            )
        self._check_slots()

    def _check_slots(self) -> None:
        most = max(self.size, 0 if self.host_script else self.max_processes)
        if max((min(count, most) for _, count in self.slots), default=most) > _MAX_PER_HOST:
            message = (
                f"A host runs at most {_MAX_PER_HOST} processes: start fewer, or add hosts with -H."
            )
            raise InvalidArgumentError(message, np=most, hosts=self.hosts)
        total_slots = sum(count for _, count in self.slots)
        wanted = max(self.processes, 0 if self.host_script else self.max_processes)
        if self.hosts and total_slots < wanted:
            message = (
                f"The hosts have only {total_slots} slots: lower -np, or add slots, as in -H a:2."
            )
            raise InvalidArgumentError(
                message, np=self.processes, max_np=self.max_processes, hosts=self.hosts
            )

    @property
    def slots(self) -> list[tuple[str, int]]:
        """Each host and its number of slots; hosts without a number share the processes evenly."""
        even = -(-self.processes // len(self.hosts)) if self.hosts else 0
        return [(name, slots or max(even, 1)) for name, slots in map(split_host, self.hosts)]

    @property
    def has_ipv6(self) -> bool:
        """Whether a host is an IPv6 address, which mpirun and horovodrun cut at its first colon."""
        return any(":" in name for name, _ in self.slots)

    @property
    def is_local(self) -> bool:
        """Whether all ranks run on this host, including any that join later."""
        has_others = self.is_node or bool(self.host_script)
        return not has_others and all(name in local_names() for name, _ in self.slots)

    @property
    def size(self) -> int:
        """The number of processes that will run."""
        return self.processes or sum(count for _, count in self.slots) or self.min_processes or 1


def ssh_command(job: Job, host: str, line: str) -> list[str]:
    """Returns the command that runs a line of shell on a host."""
    destination = host.replace("[", "").replace("]", "")
    return ["ssh", *_SSH_OPTIONS, *_set_options({"-p": job.ssh_port}), destination, line]


def raise_file_limit() -> float:
    """Raises this process's limit on open files as far as allowed, and returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return math.inf
    wanted = _MAX_FILES if hard == resource.RLIM_INFINITY else min(_MAX_FILES, hard)
    with contextlib.suppress(OSError, ValueError):  # macOS allows less than its hard limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def choose_launcher(job: Job, works: Mapping[str, bool], environ: Mapping[str, str]) -> str:
    """Returns the best launcher that works, and that sends no secret over the network unencrypted.

    Raises:
        InvalidArgumentError: If the job may need an installed launcher that does send them so.
    """
    if job.min_processes:
        return "tensorflow"  # other launchers end all processes when one fails
    if job.has_ipv6 or job.is_node:
        return "tensorflow"
    if job.size == 1 and not job.hosts:
        return "none"
    if job.is_local:
        # mpirun listens on all interfaces at first, but a script may rely on an installed MPI.
        return next((name for name in (PMIX, "mpirun") if works.get(name)), "tensorflow")

    if works.get("mpirun") and any(name in environ for name in _STARTS_WITHOUT_SSH):
        raise _must_choose("mpirun", "start ranks through this cluster's scheduler", "to use SSH")
    if job.interface and not all(is_address(host) for host, _ in job.slots):
        for name in ("mpirun", "horovodrun"):
            if works.get(name):
                need = "apply --interface to hosts that -H gives by name"
                raise _must_choose(name, need, "to use the addresses of those names")
    return "tensorflow"


def is_address(host: str) -> bool:
    """Returns whether a host is given by its IPv4 address."""
    return re.fullmatch(r"\d+(\.\d+){3}", split_user(host)[1]) is not None


def _must_choose(launcher: str, need: str, alternative: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"The built-in launcher cannot {need}. {launcher} can, but it sends the job's key, and "
        f"perhaps forwarded variables, unencrypted. Pass --launcher {launcher} if you trust the "
        f"network, or --launcher tensorflow {alternative}.",
        launcher=launcher,
    )


def remarks(job: Job, launcher: str, script: str) -> Iterator[str]:
    """Yields warnings about a job; `script` is its source code, or "" if unknown."""
    own_options = ("-np", "-H", "--hostfile", "--launcher")
    late = next((argument for argument in job.argv[1:] if argument in own_options), "")
    if late:
        yield (
            f"WARNING: arguments after the script are passed to the script: if {late} is for "
            f"tfdist, put it before {job.argv[0]}."
        )
    if (
        script
        and job.size > 1
        and not re.search(r"tfdist\.\w|from (tfdist|mpi4py)|horovod|tf\.distribute", script)
    ):
        yield (
            f"WARNING: nothing in {job.argv[0]} connects the {job.size} processes: unless what it "
            "imports does, each trains a separate model. Call tfdist.distribute() before "
            "creating the data and the model."
        )
    if launcher == "tensorflow" and job.size > 1 and re.search(r"(from|import) mpi4py", script):
        yield (
            f"WARNING: {job.argv[0]} imports mpi4py, but this launcher does not connect MPI's "
            "ranks. If the script communicates through it, pass --launcher mpirun."
        )


def command(
    job: Job,
    launcher: str,
    python: str,
    program: str,
    environ: Mapping[str, str],
    root: bool = False,
) -> tuple[list[str], dict[str, str]]:
    """Returns the command line that starts a job, and the extra environment variables to set.

    `program` is the launcher's path, by which Open MPI finds its own files on other hosts; for
    `PMIX`, it is the path of the PMIx library. `root` says that the user is root, which mpirun must
    be told to allow.

    Example:
        >>> command(Job(2, ("a", "b"), ("train.py",)), "tensorflow", "python", "python", {})[0]
        ['python', '-m', 'tfdist.cli.workers', '-np', '2', '-H', 'a:1,b:1', 'python', 'train.py']
    """
    script = script_argv(job.argv, python)
    hosts = ",".join(f"{name}:{slots}" for name, slots in job.slots)
    if launcher == "none":
        return script, {}

    variables = nccl_environ(job, environ)
    if launcher in BUILT_IN:
        options = {
            "--pmix": program if launcher == PMIX else "",
            "-np": job.size,
            "--min-np": job.min_processes,
            "--max-np": job.max_processes,
            "--drop-slow-s": job.drop_slow_s,
            "--host-discovery-script": job.host_script,
            "-H": hosts,
            "-p": job.ssh_port,
            "-x": ",".join(job.exports),
        }
        if job.grace_period_s != GRACE_PERIOD_S:
            options["--grace-period"] = str(job.grace_period_s)
        arguments = _set_options(options)
        if job.is_node:
            arguments.append("--node")
        return [python, "-m", "tfdist.cli.workers", *arguments, *script], variables
    if launcher == "horovodrun":
        options = {
            "-np": job.size,
            "-H": hosts,
            "--network-interfaces": job.interface,
            "-p": job.ssh_port,
        }
        # horovodrun passes the interface to NCCL itself, and forwards all variables.
        return [python, *_HOROVODRUN, "--disable-cache", *_set_options(options), *script], {}

    if root:
        variables["OMPI_ALLOW_RUN_AS_ROOT"] = "1"
        variables["OMPI_ALLOW_RUN_AS_ROOT_CONFIRM"] = "1"
    if job.min_processes:
        variables[MIN_RANKS] = str(job.min_processes)
    if job.drop_slow_s:
        variables[DROP_SLOW] = str(job.drop_slow_s)
    return [program, *_mpirun_options(job, hosts, {**environ, **variables}), *script], variables


def nccl_environ(job: Job, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variable that gives NCCL the job's interface, unless the user has set it."""
    # NCCL always listens for its bootstrap, by default on an interface that other hosts reach.
    interface = job.interface or ("lo" if job.is_local else "")
    # A notebook or a rank may have passed on the setting of its own job on one host.
    is_leftover = environ.get(NCCL_INTERFACES) == "=lo" and not job.is_local
    if environ.get(NCCL_INTERFACES) and not is_leftover:
        return {}
    # Open MPI also accepts a subnet, which NCCL does not.
    if not interface or "/" in interface:
        return {NCCL_INTERFACES: ""} if is_leftover else {}
    # Without the equals sign, eth1 would also select eth10.
    return {NCCL_INTERFACES: f"={interface}"}


def _mpirun_options(job: Job, hosts: str, environ: Mapping[str, str]) -> list[str]:
    # mpirun takes a user for a part of the name, and then does not recognize its own host.
    user = _common_user(job)
    if user:
        hosts = hosts.replace(f"{user}@", "")

    # Open MPI ties a process to one core where there are few of them, and TensorFlow's threads
    # would share it.
    options = {
        "--with-ft": "ulfm" if job.min_processes else "",
        "-np": job.size,
        # Without this, mpirun refuses to start more processes than it has slots.
        "--map-by": ":OVERSUBSCRIBE",
        "--bind-to": "none",
        "--host": hosts,
    }
    argv = _set_options(options)
    if not hosts:
        return argv

    if job.interface:
        argv += ["--mca", "btl_tcp_if_include", job.interface]
        argv += ["--prtemca", "prte_if_include", job.interface]
    ssh_options = _set_options({"-p": job.ssh_port, "-l": user})
    if ssh_options:
        argv += ["--prtemca", "plm_ssh_args", " ".join(ssh_options)]
    if "@" in hosts:
        # mpirun may cut me@10.0.0.1 at the first dot, like a domain name, so keep full names.
        argv += ["--prtemca", "prte_keep_fqdn_hostnames", "1"]
    if len(job.hosts) > _MPI_FAN_OUT:
        # Only this host is known to have the keys for the others.
        argv += ["--prtemca", "plm_ssh_no_tree_spawn", "1"]
        argv += ["--prtemca", "plm_ssh_num_concurrent", str(len(job.hosts))]
    # Only names: Open MPI sends the values over its own connections, so other users of a host
    # cannot see them in a command line.
    for name in forwarded_environ(environ, job.exports):
        argv += ["-x", name]
    if KEY in environ:
        argv += ["-x", KEY]
    return argv


def _common_user(job: Job) -> str:
    """Returns the user name that all remote hosts are given with, as in `user@host`.

    Returns "" if they have no user name, or different ones.
    """
    users = {split_user(host)[0] for host, _ in job.slots if host not in local_names()}
    return users.pop() if len(users) == 1 else ""


def _set_options(options: Mapping[str, object]) -> list[str]:
    """Converts options to command-line arguments, omitting those that are 0 or empty."""
    argv = []
    for name, value in options.items():
        if value:
            argv += [name, str(value)]
    return argv


def script_argv(argv: Sequence[str], python: str) -> list[str]:
    """Returns a script's command: `x.py`, `-m` and `-c` run with `python`, all else directly."""
    if argv[0].endswith(".py") or argv[0] in ("-m", "-c"):
        return [python, *argv]
    return list(argv)
