"""Times the calls around `fit` under `tfdist run -np 2`, over plain Keras on a rank's share.

    python benchmarks/calls.py                                    about 6 minutes
    python benchmarks/calls.py --cases small --calls predict      only these; not stored

Two plain processes run at once, with the threads and the allocator that tfdist gives a rank. Each
takes half of every batch, and saves and loads the whole model. The sides take turns, and the slower
process of a side counts. Writes benchmarks/results/calls.json.
"""

import argparse
import contextlib
import os
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Client, Connection
from typing import NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common
import numpy as np
import psutil
from scaling_sides.workloads import RANKS, samples, WORKLOADS

from tools.figures.everyday import call_ratios
from tools.figures.tables import with_range


class Case(NamedTuple):
    """A model, the batches that it evaluates and predicts, and the samples that layers adapt to."""

    model: str
    batches: int
    rows: int
    texts: int


CASES = {"small": Case("mlp", 8, 2_000, 1_000), "large": Case("resnet50", 12, 500_000, 20_000)}
CALLS = {
    "evaluate": "`evaluate`, arrays",
    "evaluate_dataset": "`evaluate`, a dataset",
    "predict": "`predict`",
    "train_on_batch": "`train_on_batch`",
    "adapt_numbers": "`Normalization.adapt`",
    "adapt_texts": "`TextVectorization.adapt`",
    "save": "`save`",
    "load_model": "`load_model`",
    "save_weights": "`save_weights`",
    "load_weights": "`load_weights`",
}
SIDES = ("plain", "tfdist")
TURN_S = 0.3
# The processes start a turn at an agreed time, so that none waits for another to wake up.
WAKE_UP_S = 0.01
TIMEOUT_S = 300


def main() -> None:
    parser = argparse.ArgumentParser(description="Times the calls around `fit`.")
    parser.add_argument("--cases", nargs="+", choices=CASES, help="only these; not stored")
    parser.add_argument("--calls", nargs="+", choices=CALLS, help="only these; not stored")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(*options.worker)
        return

    times_s: dict[str, dict[str, dict[str, list[float]]]] = {}
    for case in options.cases or CASES:
        with started("plain", case) as plain, started("tfdist", case) as ours:
            for call in options.calls or CALLS:
                wall_s, cpu_s = alternate({"plain": plain, "tfdist": ours}, call, options.rounds)
                times_s.setdefault(CALLS[call], {})[case] = wall_s
                plain_ms, our_ms = (1000 * statistics.median(wall_s[side]) for side in SIDES)
                print(
                    f"{case:6}{call:17}{with_range(call_ratios(wall_s))}, {our_ms:.1f} ms against "
                    f"{plain_ms:.1f}; CPU time {with_range(call_ratios(cpu_s))}",
                    flush=True,
                )
    if not options.cases and not options.calls:
        common.write("calls", {"times_s": times_s}, threads="those of `tfdist run`")


class Side:
    """The processes of one side, which are suspended between their turns."""

    def __init__(self, connections: list[Connection]) -> None:
        self._connections = connections
        self.workers = [psutil.Process(pid) for pid in self._answers()]

    def take_turn(self, call: str, repeats: int) -> tuple[float, float]:
        """Returns the slower process's time for one call, and the processes' mean CPU time."""
        start_s = time.monotonic() + WAKE_UP_S
        for worker, connection in zip(self.workers, self._connections, strict=True):
            connection.send((call, repeats, start_s))
            worker.resume()
        wall_s, cpu_s = zip(*self._answers(), strict=True)
        for worker in self.workers:
            worker.suspend()  # background threads would take CPU time from the other side
        return max(wall_s) / repeats, statistics.mean(cpu_s) / repeats

    def _answers(self) -> Iterator:
        for connection in self._connections:
            if not connection.poll(TIMEOUT_S):
                raise TimeoutError("A worker hangs.")
            yield connection.recv()


def alternate(
    sides: dict[str, Side], call: str, rounds: int
) -> tuple[dict[str, list[float]], dict[str, list[float]]]:
    """Returns each side's time for a call in each round, and a process's CPU time for it."""
    for side in sides.values():
        side.take_turn(call, 1)
    repeats = max(1, round(TURN_S / sides["plain"].take_turn(call, 1)[0]))
    wall_s: dict[str, list[float]] = {name: [] for name in sides}
    cpu_s: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(rounds):
        for name in sorted(sides, reverse=number % 2):
            wall, cpu = sides[name].take_turn(call, repeats)
            wall_s[name].append(round(wall, 6))
            cpu_s[name].append(cpu)
    return wall_s, cpu_s


@contextlib.contextmanager
def started(side: str, case: str) -> Iterator[Side]:
    """Starts the processes of a side, and ends them afterwards."""
    with (
        tempfile.TemporaryDirectory(prefix="tfdist-bench-") as folder,
        socket.create_server(f"{folder}/socket", family=socket.AF_UNIX) as server,
        open(f"{folder}/log", "w") as log,
    ):
        worker = [sys.executable, __file__, "--worker", case, folder]
        launcher = pathlib.Path(sys.executable).with_name("tfdist")
        commands = [[*worker, str(share)] for share in range(RANKS)]
        if side == "tfdist":
            commands = [[launcher, "run", "-np", str(RANKS), *worker]]
        environ = os.environ | {"CUDA_VISIBLE_DEVICES": "-1"}
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        # Linux divides busy cores among process sessions, and each rank has its own.
        processes = [
            subprocess.Popen(command, env=environ, start_new_session=True, **streams)
            for command in commands
        ]
        server.settimeout(TIMEOUT_S)
        workers = []
        try:
            job = Side([Connection(server.accept()[0].detach()) for _ in range(RANKS)])
            workers = job.workers
            yield job
        except (EOFError, OSError):
            time.sleep(1)  # for the launcher to forward the traceback
            print(f"{side}:\n{pathlib.Path(log.name).read_text()[-4000:]}", file=sys.stderr)
            raise
        finally:
            for process in workers or processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            for process in processes:
                process.wait()


def work(case: str, folder: str, share: str | None = None) -> None:
    """Runs a rank, or with `share` a plain process."""
    connection = Client(f"{folder}/socket")
    connection.send(os.getpid())
    connection.poll(None)  # until the first turn, so that the sides start one after the other
    if share is None:
        import tfdist

        tfdist.distribute()
        calls = calls_of(CASES[case], f"{folder}/model", None)
    else:
        configure_like_rank()
        calls = calls_of(CASES[case], f"{folder}/model-{share}", int(share))
        if "tfdist" in sys.modules:
            raise RuntimeError("A plain process has imported tfdist.")
    while True:
        name, repeats, start_s = connection.recv()
        time.sleep(max(0, start_s - time.monotonic()))
        cpu_s = time.process_time()
        for _ in range(repeats):
            calls[name]()
        connection.send((time.monotonic() - start_s, time.process_time() - cpu_s))


def configure_like_rank() -> None:
    """Keeps two plain processes from competing for the cores, which would flatter tfdist."""
    os.environ.setdefault("TF_CPU_ALLOCATOR_USE_BFC", "true")
    import tensorflow as tf
    from tensorflow.python.eager import context

    config = context.context()._config = tf.compat.v1.ConfigProto()
    config.experimental.disable_thread_spinning = True
    tf.config.threading.set_intra_op_parallelism_threads(max(os.cpu_count() // RANKS, 1))


def calls_of(case: Case, path: str, share: int | None) -> dict[str, Callable[[], object]]:
    """Returns the calls on all data, or on one share of it."""
    import keras
    import tensorflow as tf
    from scaling_sides import keras_models

    model = keras_models.build(case.model)
    model.compile(keras_models.adam(), keras_models.loss_function(), metrics=["accuracy"])
    x, y = samples(case.model, share, case.batches)
    size = WORKLOADS[case.model].batch_size // (1 if share is None else RANKS)
    dataset = tf.data.Dataset.from_tensor_slices((x, y)).batch(size)

    rng = np.random.default_rng(0)
    own = slice(None) if share is None else slice(share, None, RANKS)
    rows = rng.random((case.rows, 128), np.float32)[own].copy()
    words = rng.zipf(1.3, (case.texts, 30))[own]
    texts = tf.data.Dataset.from_tensor_slices([" ".join(map(str, text)) for text in words])

    calls = {
        "evaluate": lambda: model.evaluate(x, y, batch_size=size, verbose=0),
        "evaluate_dataset": lambda: model.evaluate(dataset, verbose=0),
        "predict": lambda: model.predict(x, batch_size=size, verbose=0),
        "train_on_batch": lambda: model.train_on_batch(x[:size], y[:size]),
        "adapt_numbers": lambda: keras.layers.Normalization().adapt(rows),
        "adapt_texts": lambda: keras.layers.TextVectorization(10_000).adapt(texts.batch(128)),
        "save": lambda: model.save(f"{path}.keras"),
        "load_model": lambda: keras.saving.load_model(f"{path}.keras"),
        "save_weights": lambda: model.save_weights(f"{path}.weights.h5"),
        "load_weights": lambda: model.load_weights(f"{path}.weights.h5"),
    }
    for name in ("train_on_batch", "save", "save_weights"):  # the files hold Adam's state too
        calls[name]()
    return calls


if __name__ == "__main__":
    main()
