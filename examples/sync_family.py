"""Compares the accuracy of several sync policies, on two models with the same batches.

    tfdist run -np 4 python examples/sync_family.py
        five seeds: about 40 minutes on two cores
    tfdist run -np 4 python examples/sync_family.py --seeds 1

One model classifies 4,000 MNIST images. The other one predicts what follows ten letters of Python's
own documentation: a vowel, a consonant, a space or something else. Each policy gets the same
batches. Prints mean and spread of the test accuracy, and the difference to synchronous training.
Writes sync_family.png.
"""

import argparse
import pathlib
import statistics
from typing import Any

import numpy as np
from digits import load_images
from matplotlib.figure import Figure

BATCH = 80
LETTERS = 10
KINDS = ("aeiouy", "bcdfghjklmnpqrstvwxz", " \n")


def main() -> None:
    from tfdist.sync import BoundedStaleness, DiLoCo, LocalSGD

    variants = {
        "every step": None,
        "LocalSGD(8)": LocalSGD(8),
        "DiLoCo(50)": DiLoCo(50),
        "BoundedStaleness(3, 'delay')": BoundedStaleness(3, "delay"),
        "BoundedStaleness(8)": BoundedStaleness(8),
        "BoundedStaleness(8, 'delay')": BoundedStaleness(8, "delay"),
        "BoundedStaleness(8, 'rate')": BoundedStaleness(8, "rate"),
    }
    compare({name: {"sync": sync} for name, sync in variants.items()}, "sync_family")


def compare(variants: dict[str, dict[str, Any]], name: str) -> None:
    """Trains both models with each of some settings of the strategy, and writes NAME.png."""
    import keras

    import tfdist

    options = read_options()
    tasks = {
        "images": (load_images(), digits_model, 15, 0.02),
        "text": (load_text(), text_model, 10, 0.05),
    }
    results: dict[tuple[str, str], list[float]] = {}
    for task in options.tasks:
        (train, test), build, epochs, first_rate = tasks[task]
        steps = epochs * len(train[0]) // BATCH
        for variant, settings in variants.items():
            strategy = tfdist.distribute(**settings)
            for seed in range(options.seeds):
                keras.utils.set_random_seed(seed)
                model = build(keras)
                rate = keras.optimizers.schedules.CosineDecay(first_rate, steps)
                model.compile(
                    keras.optimizers.SGD(rate, momentum=0.9),
                    "sparse_categorical_crossentropy",
                    metrics=["accuracy"],
                )
                model.fit(*train, batch_size=BATCH, epochs=epochs, verbose=0)
                accuracy = 100 * model.evaluate(*test, batch_size=1000, verbose=0)[1]
                results.setdefault((task, variant), []).append(accuracy)
            if strategy.is_chief:
                rounded = [round(value, 2) for value in results[task, variant]]
                print(f"{task:7} {variant:30} {rounded}", flush=True)
    if strategy.is_chief:
        report(results, list(variants), options, name)


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description="Compares settings of the strategy by what they cost in accuracy."
    )
    parser.add_argument(
        "--out", type=pathlib.Path, default=pathlib.Path("results"), help="folder for the plot"
    )
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument(
        "--tasks", nargs="+", choices=["images", "text"], default=["images", "text"]
    )
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    return options


def digits_model(keras):
    return keras.Sequential(
        [
            keras.Input((784,)),
            keras.layers.Dense(128, activation="relu"),
            keras.layers.Dense(10, activation="softmax"),
        ]
    )


def text_model(keras):
    return keras.Sequential(
        [
            keras.Input((LETTERS,)),
            keras.layers.Embedding(128, 8),
            keras.layers.Flatten(),
            keras.layers.Dense(64, activation="relu"),
            keras.layers.Dense(len(KINDS) + 1, activation="softmax"),
        ]
    )


def load_text() -> tuple[tuple[np.ndarray, np.ndarray], tuple[np.ndarray, np.ndarray]]:
    """16,000 training and 8,000 test samples: ten characters, and the class of the next one."""
    from pydoc_data.topics import topics

    text = "\n".join(topics[name] for name in sorted(topics)).encode("ascii", "replace")
    letters = np.frombuffer(text, np.uint8)
    kinds = np.array(
        [
            next((kind for kind, those in enumerate(KINDS) if chr(c).lower() in those), len(KINDS))
            for c in range(128)
        ]
    )
    offsets = np.random.default_rng(0).choice(len(letters) - LETTERS, 24_000, replace=False)
    windows = letters[offsets[:, None] + np.arange(LETTERS + 1)].astype("int32")
    x = windows[:, :-1]
    y = kinds[windows[:, -1]]
    return (x[:16_000], y[:16_000]), (x[16_000:], y[16_000:])


def report(
    results: dict[tuple[str, str], list[float]],
    variants: list[str],
    options: argparse.Namespace,
    name: str,
) -> None:
    figure = Figure(figsize=(10, 3.5), layout="constrained")
    panels = figure.subplots(1, len(options.tasks), sharey=True, squeeze=False)
    for task, panel in zip(options.tasks, panels[0], strict=True):
        base = statistics.mean(results[task, variants[0]])
        print(f"{task}: test accuracy over {options.seeds} seeds")
        for position, variant in enumerate(variants):
            mean = statistics.mean(results[task, variant])
            spread = statistics.pstdev(results[task, variant])
            print(f"  {variant:30} {mean:6.2f} % +- {spread:.2f}   {mean - base:+.2f} points")
            panel.errorbar(
                [mean - base], [position], xerr=[spread], marker="o", capsize=3, color="C0"
            )
        panel.axvline(-0.3, color="black", linestyle="--")
        panel.set(xlabel=f"points of test accuracy against {variants[0]}", title=task)
        panel.set_yticks(range(len(variants)), variants)
    panels[0, 0].invert_yaxis()
    figure.savefig(options.out / f"{name}.png", dpi=120)


if __name__ == "__main__":
    main()
