"""How fast and how exactly does a job recover that uses sharding, accumulation, mixed precision and
XLA at once?

    python benchmarks/elastic_sharding.py              about 5 minutes
    python benchmarks/elastic_sharding.py --repeats 1

Four elastic ranks train a perceptron twice, with a sharded Adam and two batches per update. In the
second run rank 1 is killed by SIGKILL between two batches of an update. Reported are the seconds
from the kill to the end of the next step, and the distance between the two runs' weights, relative
to how far training has moved them. Half precision rounds each rank's gradient, so it depends on how
a batch is divided; float32 without XLA is the control for that.

Writes benchmarks/results/elastic_sharding.json.
"""

import argparse
import json
import multiprocessing
import os
import pathlib
import signal
import statistics
import tempfile
import time

import common
import keras
import numpy as np
import tensorflow as tf

import tfdist
from tfdist.cli.start import Job
from tfdist.cli.workers import rank_command
from tfdist.comm.backends.tcp.ports import free_ports

RANKS = 4
LAYERS = 8
BATCH = 48
STEPS = 10
KILLED_BEFORE = 5
CASES = {"mixed_float16, XLA": ("mixed_float16", True), "float32": ("float32", False)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Kills one of four ranks that shard their optimizer."
    )
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--width", type=int, default=512, help="of each layer")
    options = parser.parse_args()
    results = {}
    for case in CASES:
        runs = [launch(case, options.width) for _ in range(options.repeats)]
        medians = {name: statistics.median(run[name] for run in runs) for name in runs[0]}
        print(
            f"{case}: " + ", ".join(f"{name} {value:.3g}" for name, value in medians.items()),
            flush=True,
        )
        results[case] = {**medians, "runs": runs}
    common.write("elastic_sharding", results, "one a rank")


def launch(case: str, width: int) -> dict[str, float]:
    """Forks the ranks, so that TensorFlow is imported once."""
    job = Job(RANKS, (), ("python",))
    ports = free_ports(RANKS)
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder:
        environs = [
            rank_command(job, ["localhost"] * RANKS, ports, rank)[1] for rank in range(RANKS)
        ]
        ranks = [
            context.Process(
                target=work, args=(case, width, pathlib.Path(folder), each), daemon=True
            )
            for each in environs
        ]
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join()
        return json.loads(pathlib.Path(folder, "result").read_text())


def work(case: str, width: int, folder: pathlib.Path, environ: dict[str, str]) -> None:
    os.environ.update(environ)
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(2)
    strategy = tfdist.distribute(elastic=True, shard_optimizer=True)
    policy, compiles = CASES[case]
    keras.mixed_precision.set_global_policy(policy)
    x = np.random.default_rng(0).normal(size=(BATCH * STEPS, width)).astype("float32")

    def train(*, is_killed: bool) -> tuple[np.ndarray, list[float]]:
        """How the weights have changed, and when each step ended."""

        def kill(batch: int, logs: object) -> None:
            if is_killed and batch == KILLED_BEFORE:
                (folder / "killed").write_text(str(time.time()))
                os.kill(os.getpid(), signal.SIGKILL)

        keras.utils.set_random_seed(0)
        hidden = [keras.layers.Dense(width, "tanh") for _ in range(LAYERS)]
        ends_s = []
        model = keras.Sequential(
            [keras.Input((width,)), *hidden, keras.layers.Dense(10, dtype="float32")]
        )
        model.compile(
            tfdist.optimizers.GradientAccumulation(keras.optimizers.Adam(1e-4), 2),
            "mse",
            jit_compile=compiles,
        )
        initial = model.get_weights()
        hooks = {
            "on_train_batch_begin": kill,
            "on_train_batch_end": lambda batch, logs: ends_s.append(time.time()),
        }
        model.fit(
            x,
            x[:, :10],
            batch_size=BATCH,
            shuffle=False,
            verbose=0,
            callbacks=[keras.callbacks.LambdaCallback(**hooks)],
        )
        return np.concatenate(
            [(new - old).ravel() for old, new in zip(initial, model.get_weights(), strict=True)]
        ), ends_s

    undisturbed, _ = train(is_killed=False)
    disturbed, ends_s = train(is_killed=strategy.rank == 1)
    if strategy.is_chief:
        result = {
            "model_mb": disturbed.nbytes / 1e6,
            "next_step_s": ends_s[KILLED_BEFORE] - float((folder / "killed").read_text()),
            "slowest_later_step_s": float(np.diff(ends_s[KILLED_BEFORE:]).max()),
            "usual_step_s": ends_s[-1] - ends_s[-2],
            "retraces": strategy.extended.runner.recovery.num_retraces,
            "relative_distance": float(
                np.linalg.norm(disturbed - undisturbed) / np.linalg.norm(undisturbed)
            ),
            "largest_difference": float(abs(disturbed - undisturbed).max()),
        }
        (folder / "result").write_text(json.dumps(result))
    strategy.extended.runner.recovery.leave()  # a forked process runs no exit handlers


if __name__ == "__main__":
    main()
