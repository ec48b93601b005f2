"""Training whose ranks are killed, held up, cut off and joined at random, compared with training
that is left alone.

make soak-elastic
python tests/elastic/soak.py --events 60 --seed 0
python tests/elastic/soak.py --events 60 --seed 0 --engine horovod

As root, ranks run on three test hosts, and over TCP cables are pulled too:
Horovod needs 10 s to notice that.
"""

import argparse
import contextlib
import csv
import faulthandler
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import tempfile
import time

import psutil

ROOT = pathlib.Path(__file__).parent.parent.parent
sys.path.insert(0, str(ROOT))

from tests.support.netlab import Lab, why_not  # noqa: E402
from tests.support.preloaded import PYTHONPATH  # noqa: E402

STARTS_WITHIN_S = 180.0
HANGS_AFTER_S = 30.0
NOTICED_AFTER_S = 4.0
RECENT_S = 2.0
SLOTS = (1, 1, 2)  # of the test hosts; the first has the launcher, so it is not cut off
# Horovod ends all processes when one is lost while it starts: ranks get the time to reconfigure.
PAUSES_S = {"auto": 0.0, "horovod": 4.0}
EPOCHS = 60
STEPS = 8
BATCH = 24


def train(folder: str) -> None:
    """What each rank does; it notes each step, and leaves its weights."""
    import keras
    import numpy as np

    import callbacks
    import tfdist

    strategy = tfdist.distribute(communicator=os.environ.get("SOAK_ENGINE", "auto"))
    number = json.loads(os.environ.get("TF_CONFIG", '{"task": {"index": -1}}'))["task"]["index"]
    log = open(pathlib.Path(folder, f"{number}.log"), "w", buffering=1)
    print(os.getpid(), file=log)
    faulthandler.register(signal.SIGUSR2)

    replace = os.replace

    def replace_slowly(source, target):
        """Gives others the time to kill this rank, which has written half of what it saves."""
        if str(target).endswith(".tfdist"):
            log.write("saves\n")  # from another thread than the steps, so each line is one write
            time.sleep(0.05)
        replace(source, target)

    os.replace = replace_slowly

    class LogSteps(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            self.model.optimizer.learning_rate = float(self.model.optimizer.learning_rate) * 0.98

        def on_train_batch_end(self, batch, logs=None):
            log.write(f"step {strategy.size}\n")
            time.sleep(0.02 if number >= 0 else 0)

    keras.utils.set_random_seed(3)
    x = np.random.default_rng(0).normal(size=(STEPS * BATCH, 8)).astype("float32")
    y = (x.sum(1, keepdims=True) > 0).astype("float32")
    model = keras.Sequential(
        [keras.Input((8,)), keras.layers.Dense(16, "tanh"), keras.layers.Dense(1, "sigmoid")]
    )
    model.compile(keras.optimizers.Adam(0.003), "binary_crossentropy", metrics=["accuracy", "AUC"])
    files = [
        callbacks.CheckpointAndResume(pathlib.Path(folder, "checkpoints")),
        keras.callbacks.ModelCheckpoint(str(pathlib.Path(folder, "model.keras"))),
        keras.callbacks.CSVLogger(str(pathlib.Path(folder, "log.csv"))),
    ]
    model.fit(
        x,
        y,
        batch_size=BATCH,
        epochs=EPOCHS,
        verbose=0,
        validation_data=(x[:50], y[:50]),
        callbacks=[LogSteps(), *files],
    )
    np.savez(pathlib.Path(folder, f"weights{number}.npz"), *model.get_weights())


def launch(folder: str, hosts: str) -> int:
    """The launcher, which lets hosts rest shortly."""
    from tfdist.cli import host_pool, workers

    host_pool.COOLDOWN_S = 0.05
    where = ["-H", hosts] if hosts else []
    sys.argv[1:] = [
        "-np",
        "3",
        "--min-np",
        "1",
        "--max-np",
        "4",
        *where,
        sys.executable,
        __file__,
        "--train",
        folder,
    ]
    return workers.main()


def kill(pid: int) -> None:
    """Ends a process; when it returns, nobody takes it for living."""
    with contextlib.suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        process.kill()
        while process.status() != psutil.STATUS_ZOMBIE:
            time.sleep(0.001)


class Job:
    """A job of which the ranks are disturbed."""

    def __init__(self, folder: pathlib.Path, draw: random.Random, lab: Lab | None) -> None:
        self.folder = folder
        self._draw = draw
        self.events = []
        self._lab = lab
        self._output = open(folder / "output.txt", "w")
        environ = {
            **os.environ,
            **(lab.environ() if lab else {}),
            "TF_CPP_MIN_LOG_LEVEL": "2",
            "PYTHONPATH": PYTHONPATH,
        }
        environ |= {"TF_NUM_INTRAOP_THREADS": "1", "TFDIST_SILENCE_S": "3"}
        command = [sys.executable, __file__, "--launch", str(folder)]
        if lab:
            hosts = ",".join(
                f"{host}:{slots}" for host, slots in zip(lab.hosts, SLOTS, strict=True)
            )
            command = lab.command([*command, "--hosts", hosts])
        self.process = subprocess.Popen(
            command, stdout=self._output, stderr=self._output, env=environ
        )

    def ranks(self) -> dict[int, int]:
        """How many steps each living rank has done, by its process."""
        steps_by_pid = {}
        for log in self.folder.glob("*.log"):
            pid, *steps = log.read_text().split("\n")
            if (
                pid
                and psutil.pid_exists(int(pid))
                and psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE
            ):
                steps_by_pid[int(pid)] = len(steps) - 1 - steps.count("saves")
        return steps_by_pid

    def trained(self) -> list[int]:
        """Those of them that have just done a step: one that was left out lives on until it has
        ended.
        """
        since_s = time.time() - RECENT_S
        recent = {
            log.read_text().split("\n")[0]
            for log in self.folder.glob("*.log")
            if log.stat().st_mtime > since_s
        }
        return [pid for pid, steps in self.ranks().items() if steps and str(pid) in recent]

    def disturb(self) -> None:
        """Does something to some ranks, of which one that has trained is left."""
        ranks = self.ranks()
        trained = self.trained()
        young = [pid for pid, steps in ranks.items() if not steps]
        kinds = {
            "kill one": trained[1:],
            "kill two": trained[2:],
            "kill one that joins": young if trained and len(ranks) > 2 else [],
            "hold up": trained[1:],
            "kill the first": trained[1:],
            "kill who saves": trained[1:],
            "cut off": [self._lab]
            if self._lab and trained[1:] and os.environ["SOAK_ENGINE"] == "auto"
            else [],
        }
        possible = [name for name, ranks in kinds.items() if ranks]
        if not possible:
            return
        kind = self._draw.choice(possible)
        if kind == "kill who saves":
            self._kill_who_saves()
        elif kind == "cut off":
            host = self._draw.randrange(1, len(SLOTS))
            self._lab.cut(host)
            time.sleep(self._draw.uniform(0, 8))
            self._lab.reconnect(host)
            # Who leaves, since others are out of reach, cannot know that these are killed next.
            time.sleep(NOTICED_AFTER_S)
        elif kind == "hold up":
            (pid,) = self._draw.sample(trained, 1)
            os.kill(pid, signal.SIGSTOP)
            time.sleep(self._draw.uniform(0, 2))
            with contextlib.suppress(ProcessLookupError):  # its job has ended
                os.kill(pid, signal.SIGCONT)
        else:
            chosen = {"kill one that joins": young, "kill the first": sorted(trained)[:1]}.get(
                kind, trained
            )
            for pid in self._draw.sample(chosen, 2 if kind == "kill two" else 1):
                kill(pid)
        self.events.append(kind)

    def _kill_who_saves(self) -> None:
        """Waits until a rank is about to finish a checkpoint."""
        begun = {log: log.stat().st_size for log in self.folder.glob("*.log")}
        end_s = time.monotonic() + 5
        while time.monotonic() < end_s and self.process.poll() is None:
            for log, size in begun.items():
                if "saves\n" in log.read_text()[size:]:  # steps go on meanwhile
                    if self.trained()[1:]:
                        kill(int(log.read_text().split("\n")[0]))
                    return
            time.sleep(0.002)

    def run(self, events: int) -> None:
        """Disturbs it until it ends.

        Raises:
            TimeoutError: If no rank gets on.
        """
        last = -1
        since_s = time.monotonic()
        next_s = since_s + 8
        while self.process.poll() is None:
            time.sleep(0.05)
            now = sum(log.stat().st_size for log in self.folder.glob("*.log"))
            if now != last:
                last = now
                since_s = time.monotonic()
            limit_s = HANGS_AFTER_S if now else STARTS_WITHIN_S
            if time.monotonic() - since_s > limit_s:
                for pid in self.ranks():  # output.txt will say where they hang
                    os.kill(pid, signal.SIGUSR2)
                time.sleep(1)
                raise TimeoutError(f"No step for {limit_s:g} s after {self.events[-5:]}")
            if now and time.monotonic() > next_s and len(self.events) < events:
                self.disturb()
                next_s = (
                    time.monotonic()
                    + PAUSES_S[os.environ.get("SOAK_ENGINE", "auto")]
                    + self._draw.expovariate(1 / 1.0)
                )

    def faults(self, expected: list) -> list[str]:
        """What is not as if it had been left alone."""
        import numpy as np

        from tests.support.state.stored import load

        weights = [np.load(file) for file in self.folder.glob("weights*.npz")]
        lines = list(csv.DictReader(open(self.folder / "log.csv")))
        problems = [] if weights else ["no rank came to the end"]
        for rank_weights in weights:
            difference = max(
                abs(rank_weights[name] - theirs).max()
                for name, theirs in zip(rank_weights.files, expected, strict=True)
            )
            problems += [f"weights differ by {difference:.1e}"] if difference > 1e-5 else []
        problems += (
            []
            if [int(line["epoch"]) for line in lines] == list(range(EPOCHS))
            else [f"log.csv has {len(lines)} epochs"]
        )
        problems += [] if load(self.folder / "checkpoints") else ["no checkpoint"]
        return problems + (
            [] if self.process.returncode == 0 else [f"exit code {self.process.returncode}"]
        )


def main() -> int:
    parser = argparse.ArgumentParser(
        description="Disturbs the ranks of jobs, and looks whether anything comes of it."
    )
    parser.add_argument("--events", type=int, default=60)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--engine", choices=PAUSES_S, default="auto")
    parser.add_argument("--train", help=argparse.SUPPRESS)
    parser.add_argument("--launch", help=argparse.SUPPRESS)
    parser.add_argument("--hosts", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.train or options.launch:
        return train(options.train) or 0 if options.train else launch(options.launch, options.hosts)
    import numpy as np

    os.environ["SOAK_ENGINE"] = options.engine
    draw = random.Random(options.seed)
    events = 0
    failed = 0
    with tempfile.TemporaryDirectory() as name:
        subprocess.run([sys.executable, __file__, "--train", name], check=True)
        with np.load(pathlib.Path(name, "weights-1.npz")) as file:
            expected = [file[name] for name in file.files]
    print(why_not() or "On three test hosts.", flush=True)
    with contextlib.nullcontext() if why_not() else Lab(len(SLOTS)) as lab:
        while events < options.events:
            job, wrong = soak(draw, lab, options.events - events, expected)
            events = events + len(job.events)
            failed = failed + bool(wrong)
            print(f"{len(job.events)} events: {wrong or 'as if left alone'}", flush=True)
            if wrong:
                print(f"    {job.folder}: {job.events}", flush=True)
    return failed


def soak(
    draw: random.Random, lab: Lab | None, events: int, expected: list
) -> tuple[Job, list[str]]:
    """A job that was disturbed, and what is wrong with what came out."""
    job = Job(pathlib.Path(tempfile.mkdtemp(prefix="tfdist-soak-")), draw, lab)
    try:
        job.run(events)
        return job, job.faults(expected)
    except TimeoutError as error:
        job.process.terminate()
        job.process.wait()
        return job, [str(error)]


if __name__ == "__main__":
    sys.exit(main())
