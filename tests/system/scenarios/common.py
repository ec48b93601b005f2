"""Arguments, data and results that the scenario scripts share."""

import argparse
import os
import pathlib
import socket

import keras
import numpy as np

parser = argparse.ArgumentParser()
parser.add_argument("output", type=pathlib.Path, help="directory for the results")
parser.add_argument(
    "--plain", action="store_true", help="run as one Keras process, without importing tfdist"
)


def load_data(samples, seed=0):
    x = np.random.default_rng(seed).normal(size=(samples, 16)).astype("float32")
    return x, x[:, :3].argmax(1).astype("int32")


def build_model(width=32, depth=1, model_class=keras.Sequential):
    keras.utils.set_random_seed(1)
    hidden = [keras.layers.Dense(width, "tanh") for _ in range(depth)]
    return model_class([keras.Input((16,)), *hidden, keras.layers.Dense(3, "softmax")])


def report(output, model, **results):
    """Writes one file per process."""
    output.mkdir(exist_ok=True)
    weights = np.concatenate([weight.ravel() for weight in model.get_weights()])
    replicas = model.distribute_strategy.num_replicas_in_sync
    np.savez(
        output / f"{os.getpid()}.npz",
        weights=weights,
        replicas=replicas,
        host=socket.gethostname(),
        **results,
    )
