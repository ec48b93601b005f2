"""Trains on MNIST digits with mixed precision, LARS and warm-up, and saves each rank's results.

python mnist_recipe.py FOLDER [--one-device]

FOLDER has the digits, as digits.npz.
"""

import pathlib
import sys

import keras
import numpy as np

import tfdist

folder = pathlib.Path(sys.argv[1])
name = "one_device"
path = ""
if "--one-device" not in sys.argv:
    strategy = tfdist.distribute(algorithm="hierarchical")
    name = f"rank{strategy.rank}"
    path = strategy.gradient_path

keras.utils.set_random_seed(0)
keras.mixed_precision.set_global_policy("mixed_float16")
digits = np.load(folder / "digits.npz")
model = keras.Sequential(
    [
        keras.Input((784,)),
        keras.layers.Dense(16, "tanh"),
        keras.layers.Dense(10, "softmax", dtype="float32"),
    ]
)
initial = np.concatenate([weight.ravel() for weight in model.get_weights()])
model.compile(
    tfdist.optimizers.LARS(0.1, trust_coefficient=0.3),
    "sparse_categorical_crossentropy",
    metrics=["accuracy"],
)
warmup = tfdist.callbacks.LearningRateWarmup(epochs=1, start=0.25)
history = model.fit(
    digits["x"], digits["y"], batch_size=64, epochs=3, shuffle=False, verbose=0, callbacks=[warmup]
).history
_, accuracy = model.evaluate(digits["test_x"], digits["test_y"], batch_size=64, verbose=0)
change = np.concatenate([weight.ravel() for weight in model.get_weights()]) - initial
np.savez(folder / f"{name}.npz", change=change, loss=history["loss"], accuracy=accuracy, path=path)
