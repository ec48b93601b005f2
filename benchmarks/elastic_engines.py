"""How long does training stand still when a rank is killed: tfdist by each engine, and Horovod
elastic?

    python benchmarks/elastic_engines.py               about 20 minutes
    python benchmarks/elastic_engines.py --repeats 1   to see that it works

Three ranks train the same model of 102 MB by SGD. One is killed by SIGKILL between two steps; told
are the seconds until the other two have finished their next step. The sides take turns.

Horovod elastic works with Keras 2 only: it runs in the environment of `make .venv-addons/tested`,
and is left out without it. It commits its state after each step, so that none is lost, and has a
host name for each rank, since it leaves a host on which one has failed. It finds out when Gloo has
waited for HOROVOD_GLOO_TIMEOUT_SECONDS: 30 by default, and 5 on the last side.

Writes benchmarks/results/elastic_engines.json and .png.
"""

import argparse
import contextlib
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import types

import common
import numpy as np

ADDONS = pathlib.Path(__file__).parent.parent / ".venv-addons" / "bin"
FEATURES = 1000
WIDTHS = (5000, 4000)
BATCH = 16
ENVIRON = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1", "TF_CPP_MIN_LOG_LEVEL": "2",
    "TF_NUM_INTRAOP_THREADS": "1", "TF_NUM_INTEROP_THREADS": "2",
}  # fmt: skip
OURS = {"tensorflow": "tfdist over TCP", "horovod": "tfdist over Horovod", "mpi": "tfdist over MPI"}
PEERS = {"Horovod elastic": {}, "Horovod elastic, 5 s": {"HOROVOD_GLOO_TIMEOUT_SECONDS": "5"}}
KILLED_AFTER = 6
STEPS_AFTER = 3
PATIENCE_S = 180


def main() -> None:
    parser = argparse.ArgumentParser(description="Kills a rank of three, by each engine.")
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        folder = pathlib.Path(options.folder)
        return (
            train_by_horovod(folder) if options.worker in PEERS else train(options.worker, folder)
        )
    sides = [*OURS, *(PEERS if ADDONS.exists() else [])]
    pauses: dict[str, list[float]] = {side: [] for side in sides}
    for repeat in range(options.repeats):
        for side in sides if repeat % 2 else reversed(sides):
            pauses[side].append(measure(side))
            print(f"{side:22}{pauses[side][-1]:8.2f} s", flush=True)
    medians = {side: statistics.median(found) for side, found in pauses.items()}
    plans_ms = {ranks: time_plan_ms(ranks) for ranks in (1024, 1023)}
    path = common.write(
        "elastic_engines",
        {"pause_s": medians, "pauses_s": pauses, "plan_ms": plans_ms},
        "one a rank",
    )
    named = {OURS.get(side, side): median_s for side, median_s in medians.items()}
    common.draw_bars(
        path,
        "Of three ranks, one is killed",
        "seconds until the next step is done",
        {"model of 102 MB": named},
    )
    for side, median_s in medians.items():
        ratio = (
            f"{medians['Horovod elastic'] / median_s:6.1f} x as fast"
            if "Horovod elastic" in medians
            else ""
        )
        print(f"{side:22}{median_s:8.2f} s{ratio}")
    for ranks, plan_ms in plans_ms.items():
        print(f"binary blocks for {ranks} ranks are planned in {plan_ms:.1f} ms")


def time_plan_ms(ranks: int) -> float:
    """How long one rank needs to know what it does in an all-reduce by binary blocks."""
    from tfdist.comm.backends.p2p.plan_runner import PlanRunner
    from tfdist.plans.binary_blocks import binary_blocks

    runner = PlanRunner(types.SimpleNamespace(rank=5, size=ranks))
    times = []
    for _ in range(21):
        begun_s = time.perf_counter()
        runner.compile(binary_blocks(ranks, 25_000_000), 4)
        times.append(1000 * (time.perf_counter() - begun_s))
    return statistics.median(times)


def measure(side: str) -> float:
    """Starts three ranks, of which one kills itself; returns the seconds until the others go on."""
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        environ = {**os.environ, **ENVIRON}
        environ |= PEERS.get(side, {})
        environ["PATH"] = os.pathsep.join(
            [str(ADDONS if side in PEERS else sys.prefix + "/bin"), environ["PATH"]]
        )
        with open(folder / "output", "w") as output:
            process = subprocess.Popen(
                command(side, folder),
                env=environ,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            try:
                return wait_for_pause(folder, process)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)
                process.wait()


def command(side: str, folder: pathlib.Path) -> list[str]:
    worker = ["python", __file__, "--worker", side, "--folder", str(folder)]
    if side in PEERS:
        script = folder / "hosts.sh"
        script.write_text(
            f"#!/bin/sh\nprintf 'localhost:1\\n127.0.0.1:1\\n{os.uname().nodename}:1\\n'\n"
        )
        script.chmod(0o755)
        words = [
            "--min-np",
            "2",
            "--max-np",
            "3",
            "--host-discovery-script",
            str(script),
            "--network-interfaces",
            "lo",
        ]
        return ["horovodrun", "-np", "3", *words, *worker]
    if side == "mpi":
        return [
            "mpirun",
            "--with-ft",
            "ulfm",
            "--map-by",
            ":OVERSUBSCRIBE",
            "--bind-to",
            "none",
            "-np",
            "3",
            *worker,
        ]
    return [sys.executable, "-m", "tfdist.cli.workers", "-np", "3", "--min-np", "1", *worker]


def wait_for_pause(folder: pathlib.Path, process: subprocess.Popen) -> float:
    end_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < end_s and process.poll() is None:
        time.sleep(0.05)
        lines = [
            line.split()
            for file in folder.glob("*.steps")
            for line in file.read_text().splitlines()
        ]
        after = sorted(float(moment) for moment, ranks in lines if ranks == "2")
        if len(after) > 2 * STEPS_AFTER:
            return after[0] - float((folder / "killed").read_text())
    raise RuntimeError(f"No step after the kill. {(folder / 'output').read_text()[-3000:]}")


class Steps:
    """Notes when each step ends, and among how many ranks; ends this process where it should."""

    def __init__(self, folder: pathlib.Path, dies: bool) -> None:
        self.folder = folder
        self.dies = dies
        self.count = 0
        self.log = open(folder / f"{os.getpid()}.steps", "w", buffering=1)

    def note(self, ranks: int) -> None:
        print(time.time(), ranks, file=self.log)
        self.count += 1
        if self.dies and self.count == KILLED_AFTER:
            (self.folder / "killed").write_text(str(time.time()))
            os.kill(os.getpid(), signal.SIGKILL)


def make_model():
    import keras

    hidden = [keras.layers.Dense(width, "relu") for width in WIDTHS]
    model = keras.Sequential([keras.layers.Input((FEATURES,)), *hidden, keras.layers.Dense(10)])
    x = np.random.default_rng(0).normal(size=(BATCH * 4, FEATURES)).astype("float32")
    return model, x, (x[:, :10].argmax(1)).astype("int32")


def train(engine: str, folder: pathlib.Path) -> None:
    """What each rank does by tfdist."""
    import keras

    import tfdist

    strategy = tfdist.distribute(
        communicator={"mpi": "auto", "tensorflow": "tcp"}.get(engine, engine), elastic=True
    )
    steps = Steps(folder, dies=strategy.rank == 2)
    model, x, y = make_model()
    model.compile(
        keras.optimizers.SGD(0.001), keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    )
    note = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: steps.note(strategy.size)
    )
    model.fit(x, y, batch_size=BATCH, epochs=1000, verbose=0, callbacks=[note])


def train_by_horovod(folder: pathlib.Path) -> None:
    """The same by `hvd.elastic`, as Horovod's documentation has it: each rank has its third of a
    batch.
    """
    import horovod.tensorflow.keras as hvd
    import keras

    hvd.init()
    steps = Steps(folder, dies=hvd.rank() == 2)
    model, x, y = make_model()
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(hvd.DistributedOptimizer(keras.optimizers.legacy.SGD(0.001)), loss)
    model.fit(x[:6], y[:6], batch_size=6, verbose=0)  # makes the optimizer's variables
    state = hvd.elastic.KerasState(model, batch=0, epoch=0)

    @hvd.elastic.run
    def run(state):
        note = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs: steps.note(hvd.size())
        )
        model.fit(
            x,
            y,
            batch_size=BATCH // hvd.size(),
            epochs=1000,
            verbose=0,
            callbacks=[hvd.elastic.CommitStateCallback(state), note],
        )

    run(state)


if __name__ == "__main__":
    main()
