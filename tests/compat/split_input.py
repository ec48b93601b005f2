"""A training under `shard_input` that release 1.3.0 has interrupted within an epoch.

With that release first on the path, this has written fixtures/split_input/1.3.0-keras3.zip:

    mpirun -np 2 python -m tests.compat.split_input EMPTY_FOLDER
"""

import contextlib
import sys

import keras
import tensorflow as tf

import tfdist
from tests.compat.write_fixtures import store
from tests.support.data.counting import counting_model, features, fit, Interrupt, Interrupted

SAMPLES = 48


def train(folder, stop=99, **options):
    keras.utils.set_random_seed(1)
    data = tf.data.Dataset.range(SAMPLES).shuffle(SAMPLES).map(features).batch(6)
    callbacks = [
        tfdist.callbacks.CheckpointAndResume(folder, every_steps=3, **options),
        Interrupt(stop),
    ]
    model = counting_model()
    return model, fit(model, data, callbacks, epochs=2)


if __name__ == "__main__":
    strategy = tfdist.distribute(shard_input=True)
    with contextlib.suppress(Interrupted):
        train(sys.argv[1], stop=4)
    strategy.barrier()
    if strategy.is_chief:
        store(sys.argv[1], f"split_input/{tfdist.__version__}")
