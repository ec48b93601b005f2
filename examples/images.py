"""Trains a small convolutional network on a folder of images, in which each class has a folder.

    tfdist run -np 2 examples/images.py photos
    tfdist run -np 2 examples/images.py
        draws 2,100 circles, squares and triangles first; about a minute on two cores

Each rank decodes its own part of each batch. Prints the images a second, and what share of a step
was spent waiting for them.
"""

import argparse
import contextlib
import os
import pathlib
import tempfile
from collections.abc import Callable

import keras
import numpy as np

import tfdist
from tfdist.callbacks import TrainingReport

SHAPES = {
    "circle": lambda x, y: np.hypot(x, y) < 1,
    "square": lambda x, y: np.maximum(abs(x), abs(y)) < 1,
    "triangle": lambda x, y: (2 * abs(x) < y + 1) & (y < 1),
}
SIZE = (64, 64)
IMAGES = 700  # of each shape


def main() -> None:
    options = read_options()
    strategy = tfdist.distribute()  # tfdist: above the dataset and the model
    train, test = keras.utils.image_dataset_from_directory(
        options.folder or draw_shapes(options.out),
        validation_split=0.2,
        subset="both",
        seed=1,
        image_size=SIZE,
    )
    model = build_model(len(train.class_names))
    report = TrainingReport(options.out)
    # `train` is shuffled.
    model.fit(train, epochs=options.epochs, validation_data=test, shuffle=False, callbacks=[report])
    if strategy.is_chief:
        last = report.get_state()["rows"][-1]
        print(
            f"{last['batch_size'] / last['step_s']:.0f} images a second, "
            f"{last['input_s'] / last['step_s']:.0%} of a step waiting"
        )
        print(f"test accuracy: {last['val_accuracy']:.4f}")


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Trains a small network on a folder of images.")
    parser.add_argument("folder", nargs="?", help="a folder with a folder for each class")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument(
        "--out", type=pathlib.Path, default=pathlib.Path("results"), help="folder for the report"
    )
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    return options


def build_model(classes: int) -> keras.Model:
    layers = keras.layers
    model = keras.Sequential(
        [
            keras.Input((*SIZE, 3)),
            layers.Rescaling(1 / 255),
            layers.Conv2D(16, 5, strides=2, activation="relu"),
            layers.Conv2D(32, 3, strides=2, activation="relu"),
            layers.Conv2D(64, 3, strides=2, activation="relu"),
            layers.GlobalMaxPooling2D(),
            layers.Dense(classes, activation="softmax"),
        ]
    )
    model.compile(
        keras.optimizers.Adam(0.003), "sparse_categorical_crossentropy", metrics=["accuracy"]
    )
    return model


def draw_shapes(out: pathlib.Path) -> pathlib.Path:
    """Makes a folder of images.

    All ranks draw the same, and use what the first of them has drawn.
    """
    with tempfile.TemporaryDirectory(dir=out) as folder:
        random = np.random.default_rng(0)
        for name, is_inside in SHAPES.items():
            os.makedirs(f"{folder}/shapes/{name}")
            for number in range(IMAGES):
                keras.utils.save_img(
                    f"{folder}/shapes/{name}/{number}.jpg", draw(is_inside, random), scale=False
                )
        with contextlib.suppress(OSError):  # it is there
            os.rename(f"{folder}/shapes", out / "shapes")
    return out / "shapes"


def draw(
    is_inside: Callable[[np.ndarray, np.ndarray], np.ndarray], random: np.random.Generator
) -> np.ndarray:
    """A light shape of any size, somewhere on dark and noisy paper."""
    y, x = np.mgrid[: SIZE[0], : SIZE[1]]
    left, top, radius = random.uniform((20, 20, 10), (44, 44, 20))
    paper = random.uniform(0, 110, 3)
    ink = random.uniform(145, 255, 3)
    inside = is_inside((x - left) / radius, (y - top) / radius)
    return (np.where(inside[..., None], ink, paper) + random.normal(0, 10, (*SIZE, 3))).clip(0, 255)


if __name__ == "__main__":
    main()
