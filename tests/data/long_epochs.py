"""`make soak KIND=epochs`: 5,000 short epochs with validation end their iterators and leak nothing.

The file's name keeps it out of the other test runs.
"""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.cli.selftest.growth import measure_growth
from tfdist.cli.selftest.resources import count_resources, counting

EPOCHS = 5_000
EPOCHS_PER_COUNT = 50
STEPS = 2


@pytest.mark.timeout(1_900)
@on_ranks(Layout(2, 1, "tensorflow"), timeout_s=1_800)
def test_many_short_epochs():
    tfdist.distribute()
    x = np.random.default_rng(0).normal(size=(32, 4)).astype("float32")
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    samples = []

    def count(epoch, logs):
        model.history.history.clear()  # Keras's own record of each epoch
        if (epoch + 1) % EPOCHS_PER_COUNT == 0:
            samples.append(count_resources([]))

    with counting():
        model.fit(
            x,
            x[:, :1],
            batch_size=16,
            epochs=EPOCHS,
            validation_split=0.25,
            callbacks=[keras.callbacks.LambdaCallback(on_epoch_end=count)],
            verbose=0,
        )
    assert int(model.optimizer.iterations.numpy()) == EPOCHS * STEPS
    growths = measure_growth(samples, EPOCHS_PER_COUNT * STEPS)
    assert [str(growth) for growth in growths if not growth.is_level] == []
