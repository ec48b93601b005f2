"""Ablations of DGC and SpecTrain, on character recognition and on next-character prediction.

    python examples/ablations.py
        two tasks, five seeds: under an hour on two cores
    python examples/ablations.py --tasks text --methods DGC --seeds 1

Each method is trained beside itself without the part that its paper adds. Prints mean and spread of
the test accuracy, and what is lost. Writes ablations.json, which keeps the results of earlier runs,
and ablations.png.
"""

import argparse
import itertools
import json
import pathlib
import statistics
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf
from characters import load_images, load_text
from matplotlib.figure import Figure

from tfdist import callbacks
from tfdist.optimizers import DGC
from tfdist.pipeline import PipelineModel

EPOCHS = 6
BATCH = 256
LAYERS = 8


class Task(NamedTuple):
    """A dataset."""

    train: tuple[np.ndarray, np.ndarray]
    test: tuple[np.ndarray, np.ndarray]


def main() -> None:
    options = read_options()
    stages = [tf.config.LogicalDeviceConfiguration()] * options.stages
    tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], stages)
    path = options.out / "ablations.json"
    results: dict[str, dict[str, dict[str, list[float]]]] = (
        json.loads(path.read_text()) if path.exists() else {}
    )
    for name in options.tasks:
        task = TASKS[name]()
        for method in options.methods:
            accuracies = {
                variant: []
                for variant in METHODS[method]
                if not options.variants or variant in options.variants
            }
            if not accuracies:
                continue
            for seed, variant in itertools.product(range(options.seeds), accuracies):
                keras.utils.set_random_seed(seed)
                accuracies[variant].append(
                    100
                    * METHODS[method][variant](task).evaluate(
                        *task.test, batch_size=1000, verbose=0
                    )[1]
                )
                print(
                    f"{name:7} {method:10} seed {seed}  {variant:32} "
                    f"{accuracies[variant][-1]:.2f} %",
                    flush=True,
                )
            rows = results.setdefault(name, {}).get(method, {}) | accuracies
            results[name][method] = {
                variant: rows[variant] for variant in METHODS[method] if variant in rows
            }
            path.write_text(json.dumps(results, indent=1) + "\n")
    report(results, options.out)


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description="Trains with two methods, and without what each of them adds."
    )
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--methods", nargs="+", choices=list(METHODS), default=list(METHODS))
    variants = [variant for method in METHODS.values() for variant in method]
    parser.add_argument(
        "--variants",
        nargs="+",
        choices=variants,
        metavar="NAME",
        help="only these rows of the methods",
    )
    parser.add_argument(
        "--out", type=pathlib.Path, default=pathlib.Path("results"), help="folder for the results"
    )
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument(
        "--stages", type=int, choices=[2, 4, 8], default=4, help="of the pipeline, for SpecTrain"
    )
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    return options


def momentum(rate: float) -> Any:
    return keras.optimizers.SGD(rate, momentum=0.9)


def network(task: Task, hidden: int, width: int) -> Any:
    layers = [
        keras.layers.Dense(width, activation="relu", kernel_initializer="he_normal")
        for _ in range(hidden)
    ]
    classes = int(task.train[1].max()) + 1
    return keras.Sequential(
        [
            keras.Input(task.train[0].shape[1:]),
            *layers,
            keras.layers.Dense(classes, activation="softmax"),
        ]
    )


def annealed(task: Task, optimizer: Any, batch: int, *extra: Any, model: Any = None) -> Any:
    """Trains a model with cosine annealing."""
    model = model or network(task, hidden=2, width=256)
    model.compile(
        optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"], jit_compile=False
    )
    model.fit(
        *task.train,
        batch_size=batch,
        epochs=EPOCHS,
        verbose=0,
        callbacks=[callbacks.CosineAnnealing(EPOCHS), *extra],
    )
    return model


def staged(task: Task, schedule: str, *, splits: bool = False) -> Any:
    """Trains a deeper model as a pipeline, with one stage per device."""
    stages = len(tf.config.list_logical_devices("CPU"))
    layers = network(task, LAYERS - 1, width=128)
    balance = [LAYERS // stages] * stages
    model = PipelineModel(
        layers, None, schedule, 1, balance=balance, async_microbatches=stages if splits else 1
    )
    return annealed(task, momentum(0.01), BATCH // 2, model=model)


class DropResiduals(keras.callbacks.Callback):
    """Discards DGC's residuals after each step."""

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        for slot in self.model.optimizer.slots("residual"):
            slot.assign(tf.zeros_like(slot))


def dgc(*, flush_momentum: bool = False, **settings: Any) -> Any:
    """Returns DGC with the paper's rule, unless momentum is flushed."""
    return DGC(0.03, momentum=0.9, rampup_steps=100, flush_momentum=flush_momentum, **settings)


METHODS = {
    "DGC": {
        "DGC, flushed momentum": lambda task: annealed(task, dgc(flush_momentum=True), BATCH),
        "DGC": lambda task: annealed(task, dgc(), BATCH),
        "what is not sent is forgotten": lambda task: annealed(task, dgc(), BATCH, DropResiduals()),
        "without correction and masking": lambda task: annealed(
            task, dgc(momentum_correction=False), BATCH
        ),
        "momentum SGD, all is sent": lambda task: annealed(task, momentum(0.03), BATCH),
    },
    "SpecTrain": {
        "predicted weights": lambda task: staged(task, "spectrain"),
        "predicted weights, micro-batches": lambda task: staged(task, "spectrain", splits=True),
        "stale weights": lambda task: staged(task, "stale"),
        "synchronous": lambda task: staged(task, "gpipe"),
    },
}
"""Each method, followed by its ablations."""
TASKS = {
    "images": lambda: Task(*load_images()),
    "text": lambda: Task(*load_text()),
}


def report(results: dict[str, dict[str, dict[str, list[float]]]], out: pathlib.Path) -> None:
    methods = [
        method for method in METHODS if any(method in by_method for by_method in results.values())
    ]
    size = 7 * len(results), 1.3 * len(methods)
    figure = Figure(figsize=size, layout="constrained")
    panels = figure.subplots(len(methods), len(results), squeeze=False)
    for column, (task, by_method) in enumerate(results.items()):
        for method, panel in zip(methods, panels[:, column], strict=True):
            variants = by_method.get(method, {})
            print(f"{task}: {method}")
            for variant, accuracies in variants.items():
                mean = statistics.mean(accuracies)
                spread = statistics.pstdev(accuracies)
                points = mean - statistics.mean(next(iter(variants.values())))
                print(f"  {variant:34} {mean:6.2f} % +- {spread:.2f}   {points:+.2f} points")
            panel.boxplot(
                list(variants.values())[::-1],
                orientation="horizontal",
                tick_labels=list(variants)[::-1],
            )
            panel.set_title(f"{task}: {method}", fontsize=10)
        panels[-1, column].set_xlabel("test accuracy, %")
    figure.savefig(out / "ablations.png", dpi=120)


if __name__ == "__main__":
    main()
