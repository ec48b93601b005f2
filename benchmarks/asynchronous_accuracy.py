"""Test accuracy on Fashion-MNIST of synchronous and asynchronous training on four ranks.

    python benchmarks/asynchronous_accuracy.py          what the stored results lack
    python benchmarks/asynchronous_accuracy.py delay    the same, for one method

The network, the epochs and the schedule are those of accuracy.py. Each method gets the same search
on a validation split: two trials choose the momentum, and two more the rate. Its best setting is
then trained on all images with five other seeds, and each model is tested once. Writes
results/asynchronous_accuracy.json after each training.
"""

import argparse
import json
import math
import os
import pathlib
import statistics
import subprocess
import sys
from typing import NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "examples"))

import common
from accuracy_parts.runs import EPOCHS, next_trial, SEEDS

NAME = "asynchronous_accuracy"
METHODS = ("synchronous", "asynchronous", "delay", "rate")
"""The last two are asynchronous, with that `compensation`."""
RANKS = 4
BATCH = 256
MOMENTA = (0.9, 0.5)
FIRST_STEP_SIZE = 0.4
HELD_OUT = 10_000
SMOKE_SAMPLES = 4 * BATCH
ENVIRON = {
    "TF_ENABLE_ONEDNN_OPTS": "1",
    "TF_CPP_MIN_LOG_LEVEL": "2",
    **dict.fromkeys(("TF_NUM_INTRAOP_THREADS", "TF_NUM_INTEROP_THREADS", "OMP_NUM_THREADS"), "1"),
}


class Run(NamedTuple):
    """One training.

    Attributes:
        step_size: The learning rate divided by 1 - momentum, so that it compares between momenta.
        split: "validation" holds out the last 10,000 training images; "test" trains on all.
    """

    method: str
    momentum: float
    step_size: float
    split: str = "validation"
    seed: int = 0


def stored() -> dict[Run, dict]:
    path = common.RESULTS / f"{NAME}.json"
    rows = json.loads(path.read_text())["runs"] if path.exists() else []
    return {Run(*(row[name] for name in Run._fields)): row for row in rows}


def train(run: Run, samples: int | None = None) -> dict[str, float]:
    import fashion_mnist
    import keras

    from tfdist import callbacks

    (x, y), held_out = fashion_mnist.load_data()
    if run.split == "validation":
        (x, y), held_out = (x[:-HELD_OUT], y[:-HELD_OUT]), (x[-HELD_OUT:], y[-HELD_OUT:])
    x, y = x[:samples], y[:samples]
    keras.utils.set_random_seed(run.seed)
    updates = EPOCHS * math.ceil(len(x) / BATCH)
    model = fashion_mnist.residual_network(fashion_mnist.batch_norm_momentum(updates))
    model.compile(
        keras.optimizers.SGD(run.step_size * (1 - run.momentum), run.momentum),
        "sparse_categorical_crossentropy",
        metrics=["accuracy"],
    )

    stalenesses = []
    sync = model.distribute_strategy.extended.runner.sync
    record = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda *_: stalenesses.append(sync.counters().get("staleness", 0))
    )
    schedule = [callbacks.LearningRateWarmup(EPOCHS / 5), callbacks.CosineAnnealing(EPOCHS)]
    model.fit(x, y, BATCH, EPOCHS, verbose=0, callbacks=[*schedule, record])
    return {
        "accuracy": round(100 * model.evaluate(*held_out, batch_size=1000, verbose=0)[1], 2),
        "updates": int(model.optimizer.iterations.numpy()),
        "staleness": round(statistics.mean(stalenesses), 2),
    }


def run_rank(method: str, *, is_smoke_test: bool) -> None:
    """Tunes and tests a method. All ranks get the same accuracies, and so make the same choices."""
    import tfdist

    sync = None
    if method != "synchronous":
        sync = tfdist.sync.Asynchronous(compensation=None if method == "asynchronous" else method)
    strategy = tfdist.distribute(sync=sync)
    rows = {} if is_smoke_test else stored()

    def accuracy(run: Run) -> float:
        if run not in rows:
            rows[run] = run._asdict() | train(run, SMOKE_SAMPLES if is_smoke_test else None)
            if strategy.is_chief:
                common.print_result(rows[run])
                if not is_smoke_test:
                    common.write(NAME, {"runs": list(rows.values())}, threads="1")
        return rows[run]["accuracy"]

    if is_smoke_test:
        accuracy(Run(method, MOMENTA[-1], FIRST_STEP_SIZE))
        return
    first = max((Run(method, momentum, FIRST_STEP_SIZE) for momentum in MOMENTA), key=accuracy)
    sizes = [FIRST_STEP_SIZE, 2 * FIRST_STEP_SIZE]
    sizes.append(next_trial({size: accuracy(first._replace(step_size=size)) for size in sizes}))
    best = max((first._replace(step_size=size) for size in sizes), key=accuracy)
    for seed in SEEDS:
        accuracy(best._replace(split="test", seed=seed))


def tested(method: str) -> list[dict]:
    return [row for run, row in stored().items() if (run.method, run.split) == (method, "test")]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("methods", nargs="*", default=METHODS[:3], help=", ".join(METHODS))
    parser.add_argument("--smoke", action="store_true", help="one short run, which is not stored")
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.methods) - set(METHODS):
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.as_rank:
        run_rank(options.methods[0], is_smoke_test=options.smoke)
        return

    # Unlike MPI's, these ranks sleep while they wait, so that they can share cores.
    command = [pathlib.Path(sys.executable).with_name("tfdist"), "run", "--launcher", "tensorflow"]
    command += ["-np", str(RANKS), __file__, "--as-rank", *(["--smoke"] if options.smoke else [])]
    for method in options.methods:
        if options.smoke or len(tested(method)) < len(SEEDS):
            subprocess.run([*command, method], env=os.environ | ENVIRON, check=True)
    for method in METHODS:
        rows = tested(method)
        if len(rows) == len(SEEDS):
            accuracies = [row["accuracy"] for row in rows]
            print(
                f"{method:13}{statistics.mean(accuracies):.2f} ± {statistics.stdev(accuracies):.2f}"
                f"  momentum {rows[0]['momentum']}, step size {rows[0]['step_size']}, mean "
                f"staleness {statistics.mean(row['staleness'] for row in rows):.1f}"
            )


if __name__ == "__main__":
    main()
