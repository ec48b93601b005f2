"""Throughput of three ranks that sleep for 50, 50 and 200 ms per batch, on a model of 1M weights.

    python benchmarks/asynchronous_throughput.py           what the stored results lack
    python benchmarks/asynchronous_throughput.py mpirun    the same, for one launcher

Each round times these sides in turn, in updates per second over the second epoch of a `fit`:

    alone           each rank trains by itself, all at once; the sum of their rates
    asynchronous    `Asynchronous()`, with the meeting at the end of the epoch
    synchronous     an all-reduce in each step; a rank sleeps for a third as long, since it has a
                    third of the batch
    same sleeps     the same, but it sleeps as long as for a whole batch

Writes results/asynchronous_throughput.json after each round.
"""

import argparse
import functools
import json
import os
import pathlib
import statistics
import subprocess
import sys
import time

import common

NAME = "asynchronous_throughput"
LAUNCHERS = ("mpirun", "tensorflow")
SLEEPS_S = (0.05, 0.05, 0.2)
WIDTH = 1000
BATCH = 6
# The steps of an epoch, and the factor of the sleeps.
SIDES = {
    "alone": (20, 1),
    "asynchronous": (300, 1),
    "synchronous": (20, 1 / 3),
    "same sleeps": (10, 1),
}


def build_model(sleep_s: float):
    import keras
    import tensorflow as tf

    def sleep(x):
        time.sleep(sleep_s)
        return x

    def slow(x):
        return tf.ensure_shape(tf.numpy_function(sleep, [x], x.dtype), x.shape)

    layers = [keras.layers.Lambda(slow, output_shape=(WIDTH,)), keras.layers.Dense(WIDTH)]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(keras.optimizers.SGD(0.01, momentum=0.5), "mse", jit_compile=False)
    return model


def updates_per_s(model, steps: int) -> float:
    import keras
    import numpy as np

    x = np.random.default_rng(0).normal(size=(steps * BATCH, WIDTH)).astype("float32")
    ends_s = []
    timer = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, logs: ends_s.append(time.perf_counter())
    )
    model.fit(x, x, BATCH, epochs=2, shuffle=False, verbose=0, callbacks=[timer])
    return steps / (ends_s[1] - ends_s[0])


def run_rank(rounds: int) -> None:
    import numpy as np

    import tfdist

    # Without `loss_reduction`, a step would be analyzed for its Python layer, and gather its batch.
    create = functools.partial(tfdist.HierarchicalStrategy, loss_reduction="mean")
    together = create()
    strategies = {
        "alone": create(communicator="local"),
        "asynchronous": create(sync=tfdist.sync.Asynchronous()),
    }
    models = {}
    for side, (_, factor) in SIDES.items():
        with strategies.get(side, together).scope():
            models[side] = build_model(factor * SLEEPS_S[together.rank])

    for _ in range(rounds):
        row = {}
        for side, (steps, _) in SIDES.items():
            own = np.array(updates_per_s(models[side], steps))
            rates = together.extended.group.all_gather_stacked(own)
            row[side] = round(float(rates.sum() if side == "alone" else rates.min()), 2)
        if together.is_chief:
            common.print_result(row)


def measure(launcher: str, rounds: int, results: dict[str, list[dict]]) -> None:
    rows = results.setdefault(launcher, [])
    if len(rows) >= rounds:
        return
    command = [pathlib.Path(sys.executable).with_name("tfdist"), "run", "--launcher", launcher]
    command += ["-np", str(len(SLEEPS_S)), __file__, "--as-rank", f"--rounds={rounds - len(rows)}"]
    environ = os.environ | {"TF_CPP_MIN_LOG_LEVEL": "2"}
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as job:
        for line in job.stdout:
            print(line, end="", flush=True)
            if "RESULT " in line:
                rows.append(common.parse_result(line))
                common.write(NAME, {"rounds": results})
    if job.returncode:
        raise subprocess.CalledProcessError(job.returncode, command)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("launchers", nargs="*", default=LAUNCHERS, help=", ".join(LAUNCHERS))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.as_rank:
        run_rank(options.rounds)
        return

    stored = common.RESULTS / f"{NAME}.json"
    results = json.loads(stored.read_text())["rounds"] if stored.exists() else {}
    for launcher in options.launchers:
        measure(launcher, options.rounds, results)
    for launcher, rows in results.items():
        for side in SIDES:
            rate = statistics.median(row[side] for row in rows)
            ratios = [row[side] / row["alone"] for row in rows]
            print(
                f"{launcher:11}{side:13}{rate:5.1f} updates/s, {statistics.median(ratios):.2f} of "
                f"the sum alone ({min(ratios):.2f} to {max(ratios):.2f} in {len(rows)} rounds)"
            )


if __name__ == "__main__":
    main()
