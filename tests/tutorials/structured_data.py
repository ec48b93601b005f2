"""Columns of words and numbers, by layers that learn their tables first (keras.io, "Structured data
classification").
"""

import keras
import numpy as np
import tensorflow as tf


def train(strategy):
    rng = np.random.default_rng(8)
    columns = {
        "age": rng.uniform(20, 80, (40, 1)).astype("float32"),
        "kind": rng.choice(["fixed", "normal", "reversible"], (40, 1)),
        "level": rng.integers(0, 4, (40, 1)),
    }
    labels = (columns["age"] > 50).astype("float32")
    dataset = tf.data.Dataset.from_tensor_slices((columns, labels)).shuffle(40, seed=2).batch(8)
    with strategy.scope():
        normalization = keras.layers.Normalization()
        normalization.adapt(columns["age"])
        lookup = keras.layers.StringLookup(output_mode="one_hot")
        lookup.adapt(columns["kind"])
        category = keras.layers.CategoryEncoding(num_tokens=4, output_mode="one_hot")
        inputs = {
            "age": keras.Input((1,), name="age"),
            "kind": keras.Input((1,), name="kind", dtype="string"),
            "level": keras.Input((1,), name="level", dtype="int64"),
        }
        x = keras.layers.Concatenate()(
            [normalization(inputs["age"]), lookup(inputs["kind"]), category(inputs["level"])]
        )
        x = keras.layers.Dense(
            6, activation="relu", kernel_initializer=keras.initializers.GlorotUniform(1)
        )(x)
        outputs = keras.layers.Dense(
            1, activation="sigmoid", kernel_initializer=keras.initializers.GlorotUniform(2)
        )(x)
        model = keras.Model(inputs, outputs)
        model.compile(
            keras.optimizers.Adam(0.01), "binary_crossentropy", metrics=[keras.metrics.AUC()]
        )
    history = model.fit(dataset, epochs=3, class_weight={0: 1.0, 1: 3.0}, verbose=0).history
    return [history["loss"], model.predict(dataset.take(1), verbose=0).sum()]
