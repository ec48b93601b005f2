"""Federated averaging on non-IID data: twenty clients with two digits each, five of them per round.

    tfdist run -np 2 python examples/federated.py
        five seeds: about 10 minutes on two cores
    tfdist run -np 2 python examples/federated.py --seeds 1

Compares FedAvg with FedProx, whose proximal term keeps clients near the global weights. The server
uses momentum, since a round may miss some digits. Prints the final test accuracy, and the number of
rounds to 90 %. Writes federated.png.
"""

import argparse
import functools
import pathlib
import statistics

import numpy as np
from digits import load_images
from matplotlib.figure import Figure

CLIENTS = 20
TARGET = 0.9


def main() -> None:
    import keras
    import tensorflow as tf

    import tfdist

    options = read_options()
    (x, y), test = load_images()
    parts = np.split(np.argsort(y, kind="stable"), 2 * CLIENTS)  # each of one digit, or two

    def create_clients(indices: list[np.ndarray], seed: int) -> list[tf.data.Dataset]:
        return [
            tf.data.Dataset.from_tensor_slices((x[own], y[own])).shuffle(400, seed=seed).batch(20)
            for own in indices
        ]

    results: dict[str, list[list[float]]] = {}
    for name, proximal in (("FedAvg", 0.0), ("FedProx", options.proximal)):
        for seed in range(options.seeds):
            keras.utils.set_random_seed(seed)
            halves = np.random.default_rng(seed).permutation(2 * CLIENTS).reshape(CLIENTS, 2)
            indices = [np.concatenate([parts[part] for part in of_client]) for of_client in halves]
            # As functions, so that the strategy can assign GPUs before TensorFlow starts.
            clients = functools.partial(create_clients, indices, seed)
            momentum = functools.partial(keras.optimizers.SGD, 0.3, momentum=0.9)
            sync = tfdist.sync.FederatedAveraging(
                local_epochs=2,
                fraction=0.25,
                proximal=proximal,
                outer_optimizer=momentum,
                clients=clients,
                seed=seed,
            )
            strategy = tfdist.distribute(sync=sync)
            model = build_model(keras)
            model.compile(
                keras.optimizers.SGD(0.1),
                "sparse_categorical_crossentropy",
                metrics=["accuracy"],
            )
            history = model.fit(
                epochs=options.rounds, verbose=0, validation_data=test, validation_batch_size=1000
            ).history
            results.setdefault(name, []).append(history["val_accuracy"])
            if strategy.is_chief:
                print(f"{name}, seed {seed}: {100 * history['val_accuracy'][-1]:.1f} %", flush=True)
    if strategy.is_chief:
        report(results, options)


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description="Federated averaging of clients with two digits each."
    )
    parser.add_argument(
        "--out", type=pathlib.Path, default=pathlib.Path("results"), help="folder for the plot"
    )
    parser.add_argument("--proximal", type=float, default=0.01)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--seeds", type=int, default=5)
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    return options


def build_model(keras):
    return keras.Sequential(
        [
            keras.Input((784,)),
            keras.layers.Reshape((28, 28, 1)),
            keras.layers.Conv2D(16, 5, strides=2, activation="relu"),
            keras.layers.Conv2D(32, 3, strides=2, activation="relu"),
            keras.layers.Flatten(),
            keras.layers.Dense(10, activation="softmax"),
        ]
    )


def report(results: dict[str, list[list[float]]], options: argparse.Namespace) -> None:
    figure = Figure(figsize=(6, 4), layout="constrained")
    panel = figure.subplots()
    for name, runs in results.items():
        ends = [100 * statistics.mean(run[-10:]) for run in runs]
        reached = [rounds_to_target(run) for run in runs]
        mean = statistics.mean(ends)
        spread = statistics.pstdev(ends)
        print(
            f"{name:8} {mean:.2f} % +- {spread:.2f} in the last ten rounds; {100 * TARGET:.0f} % "
            f"after {reached} rounds"
        )
        rounds = range(1, options.rounds + 1)
        middle = np.median(runs, 0)
        panel.plot(
            rounds,
            100 * middle,
            label=f"{name}: {100 * TARGET:.0f} % after {np.median(reached):.0f} rounds",
        )
        panel.fill_between(rounds, 100 * np.min(runs, 0), 100 * np.max(runs, 0), alpha=0.2)
    panel.axhline(100 * TARGET, color="black", linestyle="--")
    panel.set(
        xlabel="round",
        ylabel="test accuracy, %",
        ylim=(40, 100),
        title=f"{CLIENTS} clients with two digits each, 5 a round",
    )
    panel.legend()
    figure.savefig(options.out / "federated.png", dpi=120)


def rounds_to_target(accuracies: list[float]) -> float:
    return next(
        (index for index, accuracy in enumerate(accuracies, 1) if accuracy >= TARGET), float("inf")
    )


if __name__ == "__main__":
    main()
