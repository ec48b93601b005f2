"""Trains the example on two Slurm nodes, and checks that a requeued job resumes after the loss of
one.

    sudo apt-get install slurm-wlm
    sudo .venv/bin/python tests/system/run_slurm.py

The nodes are test hosts on this machine, each with Slurm's daemon. `docker/slurm.sbatch` is
submitted as a user does it, with two tasks a node, and must reach the accuracy of `make train`.
Then a node is killed in the middle of a job, which Slurm starts again, and which must resume from a
checkpoint. Ends with code 1, and shows what a job wrote, if anything is wrong; says why and skips
where there is no Slurm, or no test host can be made. About 5 minutes.
"""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from tests.support.netlab import Lab, why_not  # noqa: E402

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")
ACCURACY = 0.97
TIMEOUT_S = 600
CONFIGURATION = """
ClusterName=test
SlurmctldHost={hosts[0]}
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/%n.log
ProctrackType=proctrack/pgid
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdTimeout=10
ReturnToService=2
NodeName={names} CPUs=2
PartitionName=test Nodes=ALL Default=YES
"""
LONG = """
import sys, time
import keras, numpy as np
import tfdist
from tfdist.callbacks import CheckpointAndResume

tfdist.distribute()
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
slow = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: time.sleep(1))
x = np.ones((64, 4), "float32")
callbacks = [CheckpointAndResume(sys.argv[1]), slow]
model.fit(x, x[:, :1], batch_size=32, epochs=30, verbose=0, callbacks=callbacks)
print("trained to the end")
"""


def main() -> None:
    missing = [program for program in PROGRAMS if shutil.which(program) is None]
    reason = why_not() or (
        f"{', '.join(missing)} not found: apt-get install slurm-wlm" if missing else None
    )
    if reason:
        print(f"slurm-test: skipped, since {reason}")
        return
    with Lab(2) as lab:
        cluster = Cluster(lab)
        job = cluster.submit(
            "--ntasks-per-node=2",
            "docker/slurm.sbatch",
            "examples/mnist.py",
            "--out",
            cluster.folder,
        )
        log = cluster.wait(job)
        accuracy = float(re.findall(r"test accuracy: (\S+)", log)[0])
        print(f"slurm-test: 2 nodes x 2 tasks reach a test accuracy of {accuracy}", flush=True)
        if accuracy < ACCURACY:
            sys.exit(f"At least {ACCURACY} is wanted.")
        print(
            f"slurm-test: `tfdist run` in a batch script says: {run_in_allocation(cluster)}",
            flush=True,
        )
        print(f"slurm-test: srun without a key says: {run_without_key(cluster)}", flush=True)
        print(f"slurm-test: a node was killed, and the job said: {start_again(cluster)}")


def run_in_allocation(cluster: "Cluster") -> str:
    """Has `tfdist run` find the nodes; returns what the job's strategy says."""
    script = "import tfdist; print(tfdist.distribute())"
    command = f"{sys.prefix}/bin/tfdist run --launcher mpirun -c '{script}'"
    log = cluster.wait(cluster.submit("--nodes=2", "--ntasks-per-node=2", "--wrap", command))
    return next(line for line in log.splitlines() if "2 hosts x 2 processes" in line)


def run_without_key(cluster: "Cluster") -> str:
    """Has plain srun start tasks that share the key file; returns what their strategy says."""
    command = f"srun {sys.executable} -c 'import tfdist; print(tfdist.distribute())'"
    log = cluster.wait(cluster.submit("--nodes=2", "--ntasks-per-node=2", "--wrap", command))
    if not (cluster.folder / "tfdist" / "key").exists():
        sys.exit(f"The tasks must have created a key file.\n{log}")
    return next(line for line in log.splitlines() if "2 hosts x 2 processes" in line)


def start_again(cluster: "Cluster") -> str:
    """Kills a node while a job trains; returns the log line with which it resumes."""
    script = cluster.folder / "long.py"
    files = cluster.folder / "files"
    script.write_text(LONG)
    job = cluster.submit("docker/slurm.sbatch", script, files)
    cluster.until(lambda: len(list(files.glob("epoch-*"))) > 1)
    cluster.kill_node()
    cluster.until(lambda: "Restarts=1" in cluster.about(job))
    cluster.start_node(1)
    log = cluster.wait(job)
    return next(line for line in log.splitlines() if "Training resumes" in line)


class Cluster:
    """Slurm's daemons on test hosts; they end with these.

    Args:
        lab: Two hosts.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.folder = pathlib.Path(lab.environ()["TMPDIR"])
        self._environ = {
            **os.environ,
            "SLURM_CONF": str(self.folder / "slurm.conf"),
            "TFDIST_ENVIRONMENT": sys.prefix,
            "XDG_STATE_HOME": str(self.folder),  # for the key file
        }
        for name in ("state", *lab.hosts):
            (self.folder / name).mkdir()
        names = re.sub(r"0$", "[0-1]", lab.hosts[0])
        (self.folder / "slurm.conf").write_text(
            CONFIGURATION.format(hosts=lab.hosts, folder=self.folder, names=names)
        )
        # Else slurmd looks for what is mounted, which a network namespace does not show.
        (self.folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        key = self.folder / "munge.key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o600)
        files = {"key-file": key} | {
            f"{name}-file": self.folder / f"munge.{name}" for name in ("pid", "seed", "log")
        }
        options = [f"--{name}={path}" for name, path in files.items()]
        self._start(
            ["munged", "--foreground", "--force", f"--socket={self.folder}/munge.socket", *options]
        )
        self.until((self.folder / "munge.socket").exists)
        self._start(["slurmctld", "-D"])
        for node in range(2):
            self.start_node(node)
        self.until(
            lambda: self._ask("sinfo", "--noheader", "--states=idle", "--format=%D").strip() == "2"
        )

    def start_node(self, node: int) -> None:
        """Starts the daemon of a node."""
        self._start(["slurmd", "-D"], node)

    def kill_node(self) -> None:
        """Ends all that runs on the second node, at once."""
        pids = subprocess.run(
            ["ip", "netns", "pids", self._lab.hosts[1]], capture_output=True, text=True, check=True
        ).stdout
        for pid in pids.split():
            os.kill(int(pid), signal.SIGKILL)

    def submit(self, *argv: object) -> str:
        """Submits a job; returns its number."""
        return self._ask(
            "sbatch", "--parsable", f"--output={self.folder}/%j.log", *map(str, argv)
        ).strip()

    def wait(self, job: str) -> str:
        """Waits until a job is over; returns what it wrote."""
        self.until(
            lambda: (
                not re.search("JobState=(PENDING|RUNNING|COMPLETING|CONFIGURING)", self.about(job))
            )
        )
        # Srun cuts through progress bars.
        log = (self.folder / f"{job}.log").read_text(errors="replace")
        if "JobState=COMPLETED" not in self.about(job):
            sys.exit(f"{log}\n{self.about(job)}")
        return log

    def about(self, job: str) -> str:
        """What Slurm knows of a job."""
        return self._ask("scontrol", "show", "job", job)

    def until(self, is_done) -> None:
        """Waits; shows what the daemons have written if it takes too long."""
        end_s = time.monotonic() + TIMEOUT_S
        while not is_done():
            if time.monotonic() > end_s:
                sys.exit("\n".join(path.read_text()[-3000:] for path in self.folder.glob("*.log")))
            time.sleep(0.5)

    def _start(self, argv: list[str], node: int = 0) -> None:
        subprocess.Popen(
            self._lab.command(argv, node), env=self._environ, stderr=subprocess.DEVNULL
        )

    def _ask(self, *argv: str) -> str:
        done = subprocess.run(
            self._lab.command(argv),
            env=self._environ,
            capture_output=True,
            text=True,
            cwd=ROOT,
            check=False,
        )
        return done.stdout


if __name__ == "__main__":
    main()
