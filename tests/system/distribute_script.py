"""Trains with an installed tfdist, for enough epochs to show faults in ending their iterators."""

import sys

import keras
import numpy as np

import tfdist

strategy = tfdist.distribute()
assert tfdist.__file__.startswith(sys.prefix)
assert strategy.size == 2

x = np.random.default_rng(0).normal(size=(64, 4)).astype("float32")
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile(keras.optimizers.SGD(0.1), "mse")
model.fit(
    x, x.sum(1), verbose=0, callbacks=[tfdist.callbacks.CheckpointAndResume(f"{sys.prefix}/run")]
)
for _ in range(5):
    history = model.fit(x, x.sum(1), batch_size=16, epochs=30, validation_split=0.25, verbose=0)
assert history.history["val_loss"][-1] < 1e-3
strategy.print(f"tfdist {tfdist.__version__} trained on {strategy.size} ranks")
