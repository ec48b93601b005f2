"""A label a word, of which padding counts for nothing (keras.io, "Named entity recognition",
"Masking and padding").
"""

import keras
import numpy as np
import tensorflow as tf


def train(strategy):
    rng = np.random.default_rng(7)
    tokens = np.zeros((30, 6), "int64")
    for row in tokens:
        length = rng.integers(1, 7)
        row[:length] = rng.integers(1, 10, length)
    labels = tokens % 3
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((6,), dtype="int64"),
                keras.layers.Embedding(
                    10,
                    5,
                    mask_zero=True,
                    embeddings_initializer=keras.initializers.RandomUniform(seed=1),
                ),
                keras.layers.Dense(3, kernel_initializer=keras.initializers.GlorotUniform(2)),
            ]
        )
        model.compile(
            keras.optimizers.SGD(0.5),
            keras.losses.SparseCategoricalCrossentropy(from_logits=True),
            weighted_metrics=["accuracy"],
        )
    dataset = tf.data.Dataset.from_tensor_slices((tokens, labels)).batch(8)
    history = model.fit(dataset, epochs=3, verbose=0).history
    return [history["loss"], model.get_weights()]
