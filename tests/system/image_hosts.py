"""Trains on containers of an image as hosts, with the commands of docker/compose.yaml and
docker/mpijob.yaml.

    python tests/system/image_hosts.py localhost/tfdist

Each container is in a network namespace of its own, with the name that Docker or Kubernetes would
give it, and for the MPIJob with the hostfile and the variables that its operator sets. Needs root
and buildah; says why and skips elsewhere. Ends with code 1 if training fails.
"""

import contextlib
import pathlib
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence

import yaml

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from tests.support.netlab import Lab, why_not
from tests.support.rank import ROOT

ACCURACY = 0.97
HOSTFILE = "/etc/mpi/hostfile"
DISCOVERY = "/etc/mpi/discover_hosts.sh"
# As the operator sets them in the launcher's pod.
OF_OPERATOR = {
    "K_MPI_JOB_ROLE": "launcher",
    "OMPI_MCA_orte_keep_fqdn_hostnames": "true",
    "OMPI_MCA_orte_default_hostfile": HOSTFILE,
    "OMPI_MCA_plm_rsh_args": "-o ConnectionAttempts=10",
}


def main() -> None:
    reason = why_not()
    if reason is not None:
        print(f"containers as hosts skipped: {reason}", file=sys.stderr)
        return
    image = sys.argv[1]
    with Lab(hosts=3) as lab:
        train_by_compose(lab, image)
        train_by_mpijob(lab, image)


def train_by_compose(lab: Lab, image: str) -> None:
    """Trains on two services, runs `tfdist check` on them, and trains again with Horovod."""
    services = _load("compose.yaml")["services"]
    with containers(lab, image, ["a", "b"]) as (a, b), b.serving(services["b"]["command"], a):
        check(a.run(services["a"]["command"]), "2 hosts x 1 process x 2 devices", "compose")
        print(a.run(["tfdist", "check", "-H", "a,b"]))
        argv = [
            "tfdist",
            "run",
            "--launcher",
            "horovodrun",
            "-H",
            "a,b",
            "examples/mnist.py",
            "--epochs",
            "1",
        ]
        check(a.run(argv), "2 hosts x 1 process x 1 device", "horovodrun", accuracy=0.5)


def train_by_mpijob(lab: Lab, image: str) -> None:
    """Trains on two workers from a separate launcher, then elastically with the loss of one."""
    job = _load("mpijob.yaml")
    name = job["metadata"]["name"]
    replicas = job["spec"]["mpiReplicaSpecs"]
    start, serve = (
        replicas[kind]["template"]["spec"]["containers"][0]["command"]
        for kind in ("Launcher", "Worker")
    )
    workers = [
        f"{name}-worker-{number}.{name}.default.svc"
        for number in range(replicas["Worker"]["replicas"])
    ]
    hostfile = "".join(f"{worker} slots={job['spec']['slotsPerWorker']}\n" for worker in workers)
    with containers(lab, image, [f"{name}-launcher", *workers]) as (launcher, first, second):
        launcher.write(HOSTFILE, hostfile)
        with first.serving(serve, launcher), second.serving(serve, launcher):
            variables = ["env", *(f"{name}={value}" for name, value in OF_OPERATOR.items())]
            check(launcher.run([*variables, *start]), "2 hosts x 1 process x 1 device", "mpijob")
            # Here the operator names those that run, and one is lost in the second epoch.
            launcher.write(
                DISCOVERY,
                "#!/bin/sh\n" + "".join(f"echo {worker}\n" for worker in workers),
                mode="555",
            )
            output = launcher.run(
                [*variables, *elastic_command(), "--epochs", "4"],
                lambda line: "Epoch 2/" in line and lab.cut(2),
            )
            lab.reconnect(2)
            check(output, "2 hosts x 1 process x 1 device", "elastic mpijob", accuracy=0.9)


def elastic_command() -> list[str]:
    """The launcher's command that the manifest has in a comment."""
    lines = (ROOT / "docker" / "mpijob.yaml").read_text().splitlines()
    return yaml.safe_load(next(line.lstrip("# ") for line in lines if "--min-np" in line))[
        "command"
    ]


def check(output: str, layout: str, name: str, accuracy: float = ACCURACY) -> None:
    matches = re.findall(r"test accuracy: (\S+)", output)
    if layout not in output or not matches or float(matches[0]) < accuracy:
        raise RuntimeError(f"{name} did not train on {layout}:\n{output}")
    print(f"{name}: {layout}, test accuracy {matches[0]}", flush=True)


class Container:
    """A container on a test host, by the name that the others know.

    Args:
        lab: The test hosts.
        image: What it is made of.
        names: The names of all hosts, in order.
        index: Its index in `names`.
    """

    def __init__(self, lab: Lab, image: str, names: Sequence[str], index: int) -> None:
        self._lab = lab
        self.name = names[index]
        self._index = index
        addresses = [
            f"--add-host={name}:{lab.address(host)}"
            for name, host in zip(names, lab.hosts, strict=False)
        ]
        self.id = _output("buildah", "from", *addresses, image)
        _output("buildah", "config", "--hostname", self.name.partition(".")[0], self.id)

    def run(
        self, argv: Sequence[str], watch: Callable[[str], object] = len, timeout_s: float = 400
    ) -> str:
        """Runs a command in the container and returns its output; `watch` is called with each line
        as it arrives.
        """
        lines = []
        with subprocess.Popen(
            self._command(argv), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            timer = threading.Timer(timeout_s, process.kill)
            timer.start()
            for line in process.stdout:
                lines.append(line)
                watch(line)
            timer.cancel()
        output = "".join(lines)
        if process.returncode:
            raise RuntimeError(f"{' '.join(argv)} ended with code {process.returncode}:\n{output}")
        return output

    @contextlib.contextmanager
    def serving(self, argv: Sequence[str], client: "Container") -> Iterator[None]:
        """Runs sshd for the duration of the block, which starts once `client` can log in."""
        with subprocess.Popen(self._command(argv), stderr=subprocess.DEVNULL):
            try:
                client.run(
                    ["sh", "-c", f"until ssh {self.name} true; do sleep 0.5; done"], timeout_s=60
                )
                yield
            finally:
                self._lab.end_processes()

    def write(self, path: str, text: str, mode: str = "444") -> None:
        """Writes a file into the container."""
        with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
            file.write(text)
            file.flush()
            _output("buildah", "copy", "--chmod", mode, self.id, file.name, path)

    def _command(self, argv: Sequence[str]) -> list[str]:
        return self._lab.command(
            ["buildah", "run", "--isolation", "chroot", self.id, "--", *argv], self._index
        )


@contextlib.contextmanager
def containers(lab: Lab, image: str, names: Sequence[str]) -> Iterator[list[Container]]:
    """Containers that share a key, which the command of docker/compose.yaml makes."""
    made = [Container(lab, image, names, index) for index in range(len(names))]
    try:
        shell, option, text = _load("compose.yaml")["services"]["b"]["command"]
        made[0].run([shell, option, text.partition("; exec ")[0]])
        for container in made[1:]:
            _output(
                "buildah",
                "copy",
                "--from",
                made[0].id,
                "--chown",
                "1000:1000",
                container.id,
                "/home/trainer/.ssh",
                "/home/trainer/.ssh",
            )
        yield made
    finally:
        _output("buildah", "rm", *(container.id for container in made))


def _load(name: str) -> dict:
    return yaml.safe_load((ROOT / "docker" / name).read_text())


def _output(*argv: str) -> str:
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout.strip()


if __name__ == "__main__":
    main()
