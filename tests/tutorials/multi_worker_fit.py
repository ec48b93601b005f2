"""Workers that go on after a stop, with steps of an endless dataset (tensorflow.org, "Multi-worker
training with Keras").
"""

import os
import tempfile

import keras
import numpy as np
import tensorflow as tf


def train(strategy):
    folder = os.path.join(tempfile.mkdtemp(), "backup")

    def start(epochs):
        rng = np.random.default_rng(2)
        x = rng.uniform(size=(40, 6, 6, 1)).astype("float32")
        y = x.mean((1, 2)) * 3
        dataset = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(40, seed=5).repeat().batch(8)
        with strategy.scope():
            model = keras.Sequential(
                [
                    keras.Input((6, 6, 1)),
                    keras.layers.Conv2D(
                        3,
                        3,
                        activation="relu",
                        kernel_initializer=keras.initializers.GlorotUniform(1),
                    ),
                    keras.layers.Flatten(),
                    keras.layers.Dense(1, kernel_initializer=keras.initializers.GlorotUniform(2)),
                ]
            )
            model.compile(keras.optimizers.SGD(0.01), "mse")
        backup = keras.callbacks.BackupAndRestore(folder, delete_checkpoint=False)
        return model.fit(
            dataset, epochs=epochs, steps_per_epoch=5, callbacks=[backup], verbose=0
        ), model

    first, _ = start(2)
    second, model = start(4)
    return [
        first.history["loss"],
        second.epoch,
        len(second.history["loss"]),
        model.optimizer.iterations.numpy(),
    ]
