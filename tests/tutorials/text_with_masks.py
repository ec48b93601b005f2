"""Words, padded and masked, through a recurrent network (tensorflow.org, "Text classification with
an RNN").
"""

import keras
import numpy as np
import tensorflow as tf

WORDS = "good bad fine poor nice awful film plot".split()


def train(strategy):
    rng = np.random.default_rng(6)
    lengths = rng.integers(1, 7, 44)
    texts = np.array([" ".join(rng.choice(WORDS, length)) for length in lengths])
    labels = np.array([[float("good" in text or "nice" in text)] for text in texts], "float32")
    dataset = tf.data.Dataset.from_tensor_slices((texts[:, None], labels)).batch(8)
    with strategy.scope():
        encoder = keras.layers.TextVectorization(max_tokens=12, output_sequence_length=6)
        encoder.adapt(texts)
        inputs = keras.Input((1,), dtype="string")
        x = keras.layers.Embedding(
            12, 5, mask_zero=True, embeddings_initializer=keras.initializers.RandomUniform(seed=1)
        )(encoder(inputs))
        x = keras.layers.Bidirectional(
            keras.layers.LSTM(
                4,
                kernel_initializer=keras.initializers.GlorotUniform(2),
                recurrent_initializer=keras.initializers.Orthogonal(seed=3),
            )
        )(x)
        model = keras.Model(
            inputs, keras.layers.Dense(1, kernel_initializer=keras.initializers.GlorotUniform(4))(x)
        )
        model.compile(
            keras.optimizers.SGD(0.1),
            keras.losses.BinaryCrossentropy(from_logits=True),
            metrics=["accuracy"],
        )
    history = model.fit(dataset, epochs=2, verbose=0).history
    return [history["loss"], history["accuracy"], model.get_weights()[1:]]
