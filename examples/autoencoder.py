"""Compares K-FAC with momentum SGD over 1,000 updates of an autoencoder that is hard to train.

    python examples/autoencoder.py
        five seeds: about 30 minutes on two cores
    python examples/autoencoder.py --seeds 1 --updates 100
        to see that it works
    python examples/autoencoder.py --search
        four settings of each, for 200 updates

Images of digits go through layers of 1000, 500, 250 and 30 units, and back. Prints the loss over
4,000 training images, in nats an image: the cross-entropy of the pixels, less that of the images
with themselves, which no model can save. Writes autoencoder.png.
"""

import argparse
import pathlib
import statistics

import keras
import numpy as np
import tensorflow as tf
from digits import load_images
from matplotlib.figure import Figure

import tfdist

BATCH = 200
WIDTHS = (1000, 500, 250, 30, 250, 500, 1000)
SIZES = {"SGD": 0.003, "K-FAC": 0.1}
"""Of a step: SGD's learning rate, and the `kl_clip` of K-FAC."""
TRIED = {"SGD": (0.01, 0.003, 0.001, 0.0003), "K-FAC": (1.0, 0.1, 0.01, 0.001)}


def main() -> None:
    options = read_options()
    (images, _), _ = load_images()
    if options.search:
        for name, sizes in TRIED.items():
            for size in sizes:
                print(
                    f"{name:6} {size:7} {train(name, size, images, 200, seed=100)[-1]:7.1f}",
                    flush=True,
                )
        return
    results: dict[str, list[list[float]]] = {}
    for name, size in SIZES.items():
        for seed in range(options.seeds):
            results.setdefault(name, []).append(train(name, size, images, options.updates, seed))
            print(f"{name}, seed {seed}: {results[name][-1][-1]:.1f}", flush=True)
    report(results, options)


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Trains an autoencoder by K-FAC and by SGD.")
    parser.add_argument(
        "--out", type=pathlib.Path, default=pathlib.Path("results"), help="folder for the plot"
    )
    parser.add_argument("--search", action="store_true", help="try sizes of a step")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--updates", type=int, default=1000)
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    return options


def train(name: str, size: float, images: np.ndarray, updates: int, seed: int) -> list[float]:
    """The mean loss of each epoch."""
    keras.utils.set_random_seed(seed)
    hidden = [
        keras.layers.Dense(width, None if width == min(WIDTHS) else "tanh") for width in WIDTHS
    ]
    model = keras.Sequential([keras.Input((784,)), *hidden, keras.layers.Dense(784)])
    if name == "SGD":
        optimizer = keras.optimizers.SGD(size, momentum=0.9, nesterov=True)
    else:
        optimizer = tfdist.optimizers.KFAC(
            0.1, damping=0.1, kl_clip=size, factor_update_steps=10, inverse_update_steps=40
        )
    model.compile(optimizer, nats, jit_compile=False)
    epochs = -(-updates * BATCH // len(images))
    return list(
        model.fit(images, images, batch_size=BATCH, epochs=epochs, verbose=0).history["loss"]
    )


def nats(images, logits):
    own = -tf.math.xlogy(images, images) - tf.math.xlogy(1 - images, 1 - images)
    return tf.reduce_sum(tf.nn.sigmoid_cross_entropy_with_logits(images, logits) - own, -1)


def report(results: dict[str, list[list[float]]], options: argparse.Namespace) -> None:
    figure = Figure(figsize=(6, 4), layout="constrained")
    panel = figure.subplots()
    means = {}
    for name, curves in results.items():
        last = [curve[-1] for curve in curves]
        means[name] = statistics.mean(last)
        print(
            f"{name:6} {means[name]:6.1f} nats +- {statistics.pstdev(last):.1f} after "
            f"{options.updates} updates"
        )
        steps = np.linspace(0, options.updates, len(curves[0]) + 1)[1:]
        panel.plot(steps, np.mean(curves, 0), label=name)
        panel.fill_between(steps, np.min(curves, 0), np.max(curves, 0), alpha=0.2)
    print(f"K-FAC / SGD: {means['K-FAC'] / means['SGD']:.2f}")
    panel.set(
        xlabel="updates",
        ylabel="loss of the training images, nats",
        yscale="log",
        title="784-1000-500-250-30 and back",
    )
    panel.legend()
    figure.savefig(options.out / "autoencoder.png", dpi=120)


if __name__ == "__main__":
    main()
