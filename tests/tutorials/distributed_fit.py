"""`fit` with callbacks, the best weights loaded again (tensorflow.org, "Distributed training with
Keras").
"""

import os

import keras
import numpy as np
import tensorflow as tf


def train(strategy):
    rng = np.random.default_rng(1)
    x = rng.normal(size=(70, 6)).astype("float32")
    y = (x[:, 0] + x[:, 1] ** 2 > 0.5).astype("int64")
    batch_size = 4 * strategy.num_replicas_in_sync
    # The tutorial's grows; one process is to see the same batches.
    batch_size = 16 if batch_size <= 16 else batch_size
    data = tf.data.Dataset.from_tensor_slices((x, y))
    train_data = data.take(50).cache().shuffle(50, seed=3).batch(batch_size)
    test_data = data.skip(50).batch(batch_size)
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((6,)),
                keras.layers.Dense(
                    12, activation="tanh", kernel_initializer=keras.initializers.GlorotUniform(1)
                ),
                keras.layers.Dense(2, kernel_initializer=keras.initializers.GlorotUniform(2)),
            ]
        )
        model.compile(
            loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True),
            optimizer=keras.optimizers.Adam(0.02),
            metrics=["accuracy"],
        )
    path = os.path.join(os.getcwd(), "best.weights.h5")
    callbacks = [
        keras.callbacks.ModelCheckpoint(
            path, save_weights_only=True, save_best_only=True, monitor="val_loss"
        ),
        keras.callbacks.ModelCheckpoint("best.keras", save_best_only=True, monitor="val_accuracy"),
        keras.callbacks.LearningRateScheduler(lambda epoch: 0.02 if epoch < 2 else 0.002),
        keras.callbacks.EarlyStopping("val_loss", patience=2),
    ]
    history = model.fit(
        train_data, epochs=5, validation_data=test_data, callbacks=callbacks, verbose=0
    ).history
    model.load_weights(path)
    return [
        history["loss"],
        history["val_loss"],
        history["accuracy"],
        model.evaluate(test_data, verbose=0),
        model.predict(x, verbose=0),
    ]
