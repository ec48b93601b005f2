"""What words start a job: from numbers and names to a command line."""

import collections
import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence

from tfdist.cluster.launch import KEY, MIN_RANKS

# What a script may need on other hosts; horovodrun takes the whole environment along by itself.
_CARRIED = ("CUDA_", "HOROVOD_", "KERAS_", "LD_LIBRARY_PATH", "NCCL_", "OMP_", "PATH", "PYTHON", "TF_", "TFDIST_", "XLA_")


@dataclasses.dataclass(frozen=True)
class Job:
    """What is to run where."""

    processes: int  # in all; 0 for one a host, or one for each slot of hosts given as "a:2"
    hosts: tuple[str, ...]  # names, or names and slots, such as ("a:2", "b:2"); empty for this machine
    words: tuple[str, ...]  # the script and its arguments
    interface: str = ""  # for all traffic between hosts; "" lets the launcher choose
    ssh_port: int = 0  # where sshd listens on the hosts; 0 for ssh's own choice
    min_processes: int = 0  # the others go on when some are lost, as long as so many are left; 0: the job ends with the first
    max_processes: int = 0  # more are started while it runs, up to so many; 0: none
    host_script: str = ""  # a program that prints where, a line for each host, as a:2; "" for `hosts`
    patience_s: float = 0.0  # how long a process may keep the others waiting, before these go on without it; 0: for ever

    def __post_init__(self) -> None:
        if self.words[0].startswith("-") and self.words[0] not in ("-m", "-c"):
            raise ValueError(f"There is no such option. Received: {self.words[0]}.")
        if self.processes < 0:
            raise ValueError(f"The number of processes must be positive. Received: -np {self.processes}.")
        if self.min_processes > self.size:
            raise ValueError(f"At least --min-np processes must start. Received: -np {self.size}, --min-np {self.min_processes}.")
        if self.max_processes and not (self.min_processes and self.max_processes >= self.size):
            raise ValueError(
                "More processes can join up to --max-np, which is not less than -np, and only where others may go, which --min-np "
                f"says. Received: -np {self.size}, --min-np {self.min_processes}, --max-np {self.max_processes}."
            )
        if (self.patience_s and not self.min_processes) or (self.host_script and not self.max_processes):
            raise ValueError(
                "--drop-slow-s needs --min-np, and --host-discovery-script needs --max-np: without these they would do nothing. "
                f"Received: --min-np {self.min_processes}, --max-np {self.max_processes}."
            )
        for host in self.hosts:
            name, _, slots = host.partition(":")
            if not name or (slots and not (slots.isdecimal() and int(slots))):
                raise ValueError(f"A host is a name, or a name and how many processes it takes, as a:2. Received: -H {host}.")
        room = sum(count for _, count in self.slots)
        wanted = max(self.processes, 0 if self.host_script else self.max_processes)
        if self.hosts and room < wanted:
            raise ValueError(
                f"The hosts take {room} processes in all; a:2 is one that takes two. Received: --max-np {self.max_processes}, -np "
                f"{self.processes}, -H {','.join(self.hosts)}."
            )

    @property
    def slots(self) -> list[tuple[str, int]]:
        """Each host and how many processes it takes; those given without a number share the processes evenly."""
        even = -(-self.processes // len(self.hosts)) if self.hosts else 0
        pairs = [host.partition(":") for host in self.hosts]
        return [(name, int(slots) if slots else max(even, 1)) for name, _, slots in pairs]

    @property
    def size(self) -> int:
        """The number of processes that will run."""
        return self.processes or sum(count for _, count in self.slots) or 1


def read_hostfile(text: str) -> tuple[str, ...]:
    """The hosts of a file as MPI's launchers read it: a line each, `a`, `a slots=2` or `a:2`; `#` begins a comment.

    A host may also stand there once for each slot.
    """
    lines = [line.partition("#")[0].split() for line in text.splitlines()]
    hosts = []
    for name, *settings in filter(None, lines):
        slots = [setting.removeprefix("slots=") for setting in settings if setting.startswith("slots=")]
        hosts.append(f"{name}:{slots[0]}" if slots else name)
    pairs = [host.partition(":")[::2] for host in hosts]
    if len(dict(pairs)) == len(pairs):
        return tuple(hosts)
    total = collections.Counter[str]()
    for name, count in pairs:
        total[name] += int(count or 1)
    return tuple(f"{name}:{count}" for name, count in total.items())


def choose_launcher(job: Job, works: Mapping[str, bool], gpus: int) -> str:
    """The best launcher of those that work here; "tensorflow", which needs nothing installed, comes last."""
    if job.min_processes:
        return "tensorflow"  # other launchers end all processes when one fails
    if job.size == 1 and not job.hosts:
        return "none"
    # On GPUs NCCL sums, by Horovod or TensorFlow, which takes no --interface; MPI copies gradients by way of the host.
    order = ("mpirun", "horovodrun") if not gpus else ("horovodrun", "mpirun") if job.interface else ("horovodrun",)
    return next((launcher for launcher in order if works.get(launcher)), "tensorflow")


def remarks(job: Job, script: str, cores: int, gpus: int) -> Iterator[str]:
    """What to expect of a job on this machine, and what seems to be wrong with it; the script's text is "" if it is not known."""
    if job.size > 1 and not job.hosts and not gpus and cores < 8 * job.size:
        yield f"{job.size} processes share the {cores} cores of this machine: good for a test; one process is as fast, or faster."
    if late := next((word for word in job.words[1:] if word in ("-np", "-H", "--hostfile", "--launcher")), ""):
        yield f"WARNING: what follows the script is given to the script: write {late} before {job.words[0]}, if it is not for it."
    if script and job.size > 1 and not re.search(r"tfdist\.\w|from (tfdist|mpi4py)|horovod|tf\.distribute", script):
        yield (
            f"WARNING: nothing in {job.words[0]} connects the {job.size} processes: unless what it imports does, each trains a "
            "model of its own. Put tfdist.distribute() above the data and the model."
        )


def command(
    job: Job, launcher: str, python: str, program: str, environ: Mapping[str, str], root: bool = False
) -> tuple[list[str], dict[str, str]]:
    """The words that start a job, and the environment variables to set besides.

    Args:
        job: What is to run.
        launcher: "none", or a launcher of `tfdist/cluster/backends.py`.
        python: The interpreter for the script.
        program: The launcher's path. Open MPI finds its own files on the other hosts by it.
        environ: The environment, for what must be carried to other hosts.
        root: Whether the user is root, whom mpirun must be told to allow.

    Example:
        >>> command(Job(2, ("a", "b"), ("train.py",)), "horovodrun", "python", "horovodrun", {})[0]
        ['horovodrun', '--disable-cache', '-np', '2', '-H', 'a:1,b:1', 'python', 'train.py']
    """
    script, hosts = script_words(job.words, python), ",".join(f"{name}:{slots}" for name, slots in job.slots)
    if launcher == "none":
        return script, {}
    if launcher == "tensorflow":
        elastic = {"--min-np": job.min_processes, "--max-np": job.max_processes, "--drop-slow-s": job.patience_s}
        options = {"-np": job.size, **elastic, "--host-discovery-script": job.host_script, "-H": hosts, "-p": job.ssh_port}
        return [program, "-m", "tfdist.cli.workers", *_given(options), *script], {}
    if launcher == "horovodrun":
        options = {"-np": job.size, "-H": hosts, "--network-interfaces": job.interface, "-p": job.ssh_port}
        return [program, "--disable-cache", *_given(options), *script], {}
    variables = {name: "1" for name in ("OMPI_ALLOW_RUN_AS_ROOT", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM") if root}
    variables |= {MIN_RANKS: str(job.min_processes)} if job.min_processes else {}
    # Open MPI ties a process to one core where there are few of them, and TensorFlow's threads would share it.
    options = {"--with-ft": job.min_processes and "ulfm", "-np": job.size, "--map-by": ":OVERSUBSCRIBE", "--bind-to": "none"}
    return [program, *_given(options), *(_mpi_hosts(job, hosts, {**environ, **variables}) if hosts else []), *script], variables


def _mpi_hosts(job: Job, hosts: str, environ: Mapping[str, str]) -> list[str]:
    words = ["--host", hosts]
    if job.interface:
        words += ["--mca", "btl_tcp_if_include", job.interface, "--prtemca", "prte_if_include", job.interface]
    if job.ssh_port:
        words += ["--prtemca", "plm_ssh_args", f"-p {job.ssh_port}"]
    # Their values go by Open MPI's own connections, and so stand in no command that others on a host could read.
    return [*words, *(word for name in [*carried(environ), *({KEY} & environ.keys())] for word in ("-x", name))]


def _given(options: Mapping[str, object]) -> list[str]:
    """The words of those options that have a value."""
    return [word for name, value in options.items() if value for word in (name, str(value))]


def script_words(words: Sequence[str], python: str) -> list[str]:
    """The script as a command: `x.py` and `-m module` by this Python, anything else as it is."""
    return [python, *words] if words[0].endswith(".py") or words[0] in ("-m", "-c") else list(words)


def carried(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables that a script may need on other hosts, by name."""
    return {name: environ[name] for name in sorted(environ) if name.startswith(_CARRIED) and name != KEY}
