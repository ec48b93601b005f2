"""Runs examples/imagenet.py with one more callback, and writes each rank's counts to rankN.json."""

import json
import pathlib

import keras
import tensorflow as tf
from tensorflow.python.eager import context

from examples import imagenet
from tests.gpu.endurance import count_all
from tfdist.cli.selftest.resources import counting


def fit_and_count(model, *arguments, callbacks, **options):
    samples = []
    counter = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, logs: samples.append(count_all())
    )
    with counting():
        history = keras.Model.fit(model, *arguments, callbacks=[*callbacks, counter], **options)
    strategy = model.distribute_strategy
    result = {
        "samples": samples,
        "history": history.history,
        "steps": history.params["steps"] * len(history.epoch),
        "path": strategy.gradient_path,
    }
    pathlib.Path(f"rank{strategy.rank}.json").write_text(json.dumps(result, default=float))
    return history


def count_gpu_bytes_exactly():
    """TensorFlow's allocator would give a tensor any free block of up to twice its size, and count
    the whole block.
    """
    config = tf.compat.v1.ConfigProto()
    config.gpu_options.experimental.internal_fragmentation_fraction = 1e-9
    context.context()._config = config


if __name__ == "__main__":
    count_gpu_bytes_exactly()
    keras.Sequential.fit = fit_and_count
    imagenet.main()
