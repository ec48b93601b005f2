"""The accuracy of batch normalization on four replicas by default, beside plain Keras.

    python benchmarks/batch_norm_accuracy.py

A dense and a convolutional network learn 4,000 MNIST images at 1 to 32 samples per replica. Batches
are random, and either left so or sorted by class, which gives each replica classes of its own.
Results go to results/batch_norm_accuracy.json.
"""

import argparse
import itertools
import json
import math
import pathlib
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "examples"))

import common
import digits
import keras
import numpy as np
import tensorflow as tf
from keras import layers

REPLICAS = 4
SAMPLES_PER_REPLICA = (1, 2, 8, 16, 32)
ORDERS = ("shuffled", "grouped")
MIN_STEPS = 150
MOMENTUM = 0.9  # so that the moving statistics converge in these short runs


def normalized(layer: keras.Layer) -> list[keras.Layer]:
    return [layer, layers.BatchNormalization(momentum=MOMENTUM), layers.ReLU()]


def dense() -> list[keras.Layer]:
    hidden = [layers.Dense(64, use_bias=False) for _ in range(2)]
    return [layer for one in hidden for layer in normalized(one)]


def convolutional() -> list[keras.Layer]:
    hidden = [layers.Conv2D(filters, 5, 2, use_bias=False) for filters in (8, 16)]
    stack = [layer for one in hidden for layer in normalized(one)]
    return [layers.Reshape((28, 28, 1)), *stack, layers.Flatten()]


NETWORKS = {"dense": dense, "convolutional": convolutional}


def sample_order(labels: np.ndarray, batch_size: int, order: str, seed: int) -> np.ndarray:
    """Returns the indices of all batches of whole epochs."""
    random = np.random.default_rng(seed)
    steps = len(labels) // batch_size
    epochs = [random.permutation(len(labels)) for _ in range(math.ceil(MIN_STEPS / steps))]
    batches = np.concatenate([epoch[: steps * batch_size] for epoch in epochs])
    batches = batches.reshape(-1, batch_size)
    if order == "grouped":
        batches = np.take_along_axis(batches, labels[batches].argsort(1, kind="stable"), 1)
    return batches.ravel()


def initialize(model: keras.Model, variables: list[np.ndarray], seed: int) -> None:
    """Starts a model anew without tracing it again."""
    for variable, value in zip(
        [*model.weights, *model.optimizer.variables], variables, strict=True
    ):
        variable.assign(value)
    for number, layer in enumerate(model.layers):
        if hasattr(layer, "kernel"):
            initializer = keras.initializers.GlorotUniform(100 * seed + number)
            layer.kernel.assign(initializer(layer.kernel.shape))


def accuracies(network: str, samples: int, order: str, seeds: int, data: tuple) -> list[float]:
    (images, labels), (test_images, test_labels) = data
    batch_size = REPLICAS * samples
    steps = len(sample_order(labels, batch_size, order, 0)) // batch_size
    rate = keras.optimizers.schedules.CosineDecay(0.01 * math.sqrt(batch_size), steps)
    model = keras.Sequential([keras.Input((784,)), *NETWORKS[network](), layers.Dense(10)])
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(rate, momentum=0.5), loss)
    model.optimizer.build(model.trainable_weights)
    start = [variable.numpy() for variable in (*model.weights, *model.optimizer.variables)]

    results = []
    for seed in range(seeds):
        initialize(model, start, seed)
        indices = sample_order(labels, batch_size, order, seed)
        model.fit(images[indices], labels[indices], batch_size, shuffle=False, verbose=0)
        results.append(float(np.mean(np.argmax(model(test_images), 1) == test_labels)))
    return results


def run_side(side: str, file: pathlib.Path, seeds: int) -> None:
    if side == "tfdist":
        import tfdist

        (cpu,) = tf.config.list_physical_devices("CPU")
        devices = [tf.config.LogicalDeviceConfiguration()] * REPLICAS
        tf.config.set_logical_device_configuration(cpu, devices)
        tfdist.distribute([f"CPU:{index}" for index in range(REPLICAS)])
    data = digits.load_images()
    results = {}
    for network, samples, order in itertools.product(NETWORKS, SAMPLES_PER_REPLICA, ORDERS):
        name = f"{network} {samples} {order}"
        results[name] = accuracies(network, samples, order, seeds, data)
        print(f"{side}, {name}: {100 * np.mean(results[name]):.1f}", flush=True)
    file.write_text(json.dumps(results))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--side", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        run_side(options.side[0], pathlib.Path(options.side[1]), options.seeds)
        return

    results = {}
    with tempfile.TemporaryDirectory() as folder:
        for side in ("plain", "tfdist"):
            file = pathlib.Path(folder, side)
            arguments = [f"--seeds={options.seeds}", "--side", side, str(file)]
            subprocess.run([sys.executable, __file__, *arguments], check=True)
            results[side] = json.loads(file.read_text())
    common.write("batch_norm_accuracy", {"accuracies": results})


if __name__ == "__main__":
    main()
