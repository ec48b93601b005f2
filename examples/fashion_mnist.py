"""Fashion-MNIST, by Zalando Research, and two networks that are small enough for a CPU."""

import gzip
import pathlib

import keras
import numpy as np
from keras import layers

Split = tuple[np.ndarray, np.ndarray]
DEBIAN_FOLDER = pathlib.Path("/usr/share/datasets/fashion-mnist")


def load_data() -> tuple[Split, Split]:
    """Returns the training and test sets, from the package dataset-fashion-mnist or by download."""
    if not DEBIAN_FOLDER.exists():
        return keras.datasets.fashion_mnist.load_data()

    def read(name: str, header_bytes: int) -> np.ndarray:
        data = gzip.decompress((DEBIAN_FOLDER / f"{name}-ubyte.gz").read_bytes())
        return np.frombuffer(data, np.uint8, offset=header_bytes)

    return tuple(
        (read(f"{part}-images-idx3", 16).reshape(-1, 28, 28), read(f"{part}-labels-idx1", 8))
        for part in ("train", "t10k")
    )


def batch_norm_momentum(updates: int) -> float:
    """Averages the statistics over at most a fiftieth of the run, so that they do not lag."""
    return min(0.99, max(0.5, 1 - 50 / updates))


def residual_network(momentum: float) -> keras.Model:
    def convolve(x, *arguments):
        x = layers.Conv2D(32, *arguments, use_bias=False)(x)
        return layers.BatchNormalization(momentum=momentum)(x)

    images = keras.Input((28, 28), dtype="uint8")
    x = layers.Reshape((28, 28, 1))(layers.Rescaling(1 / 255)(images))
    x = layers.ReLU()(convolve(x, 12, 8))
    branch = layers.ReLU()(convolve(x, 2, 1, "same"))
    x = layers.ReLU()(layers.Add()([x, convolve(branch, 1)]))
    x = layers.Dense(64, "relu")(layers.Flatten()(x))
    return keras.Model(images, layers.Dense(10, "softmax", dtype="float32")(x))


def plain_network(momentum: float) -> keras.Model:
    """Has no skip connection, fewer channels and a wider, normalized head."""
    stack = [keras.Input((28, 28), dtype="uint8"), layers.Rescaling(1 / 255)]
    stack += [layers.Reshape((28, 28, 1)), layers.Conv2D(16, 8, 5, activation="relu")]
    stack += [layers.Flatten()]
    for width in (128, 64):
        stack += [layers.Dense(width, use_bias=False), layers.BatchNormalization(momentum=momentum)]
        stack += [layers.ReLU()]
    return keras.Sequential([*stack, layers.Dense(10, "softmax", dtype="float32")])
