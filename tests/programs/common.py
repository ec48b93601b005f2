"""Synthetic data, building blocks and the training call that the programs share."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers

BATCH = 8
# Three steps, of which the last has a short batch that two ranks split unevenly.
SAMPLES = 2 * BATCH + 5
# Three steps for programs that need a constant batch size.
FULL_SAMPLES = 3 * BATCH
CLASSES = 3
IMAGE = (8, 8, 2)


def normal(*shape):
    """Draws floats from NumPy's global generator, which the test seeds."""
    return np.random.normal(size=shape).astype("float32")


def integers(limit, *shape):
    """Draws integers below `limit` from NumPy's global generator, which the test seeds."""
    return np.random.randint(limit, size=shape, dtype="int32")


def padded_tokens(vocabulary_size, length):
    """Draws sequences of at least two tokens, padded with zeros."""
    tokens = 1 + integers(vocabulary_size - 1, SAMPLES, length)
    lengths = 2 + integers(length - 1, SAMPLES, 1)
    return np.where(np.arange(length) < lengths, tokens, 0)


def batches(arrays, size=BATCH, drop_remainder=False):
    return tf.data.Dataset.from_tensor_slices(arrays).batch(size, drop_remainder=drop_remainder)


def labeled_images():
    return batches((normal(SAMPLES, *IMAGE), integers(CLASSES, SAMPLES)))


def crossentropy(labels, logits):
    return keras.losses.sparse_categorical_crossentropy(labels, logits, from_logits=True)


def conv_encoder(outputs, shape=IMAGE, batch_norm=False, use_bias=True):
    """Creates a small image encoder; `use_bias` applies to its output layer."""
    inputs = keras.Input(shape)
    x = layers.Conv2D(4, 3, strides=2, use_bias=False)(inputs)
    if batch_norm:
        x = layers.BatchNormalization()(x)
    x = layers.Flatten()(layers.LeakyReLU(0.2)(x))
    return keras.Model(inputs, layers.Dense(outputs, use_bias=use_bias)(x))


def mlp(inputs, outputs, activation=None):
    return keras.Sequential(
        [keras.Input((inputs,)), layers.Dense(8, "tanh"), layers.Dense(outputs, activation)]
    )


def transformer_block(x, causal=False):
    attention = layers.MultiHeadAttention(2, 4, dropout=0.1, use_bias=False)
    x = layers.Add()([x, attention(x, x, use_causal_mask=causal)])
    x = layers.LayerNormalization(epsilon=1e-6)(x)
    return layers.Add()([x, layers.Dense(x.shape[-1], "gelu")(x)])


class AddPositions(layers.Layer):
    """A position embedding that is looked up once for all samples."""

    def build(self, shape):
        self.embedding = layers.Embedding(shape[1], shape[2])
        self.embedding.build()

    def call(self, x):
        return x + self.embedding(keras.ops.arange(keras.ops.shape(x)[1]))


class Trainer(keras.Model):
    """A base for models that have a `train_step`, a tracker for each loss, and no `call`."""

    def __init__(self, *loss_names):
        super().__init__()
        self.trackers = [keras.metrics.Mean(name=name) for name in loss_names]

    @property
    def metrics(self):
        return self.trackers

    def track(self, *losses):
        """Updates the trackers, in the order of their names, and returns the step's logs."""
        for tracker, loss in zip(self.trackers, losses):
            tracker.update_state(loss)
        return {tracker.name: tracker.result() for tracker in self.trackers}


def minimize(optimizer, tape, loss, weights):
    optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights))


def fit(model, *data, loss=None, metrics=None, **fit_kwargs):
    """Trains for one epoch with Adam, and returns history, weights and optimizer state by name."""
    model.compile(optimizer=keras.optimizers.Adam(), loss=loss, metrics=metrics)
    history = model.fit(*data, shuffle=False, verbose=0, **fit_kwargs).history
    optimizers = [model.optimizer, *getattr(model, "other_optimizers", [])]
    return training_result(history, model.weights, optimizers)


def training_result(history, weights, optimizers):
    """Returns arrays by names that do not depend on the layers that a process created earlier."""
    result = {f"history {name}": np.array(values) for name, values in history.items()}
    for index, weight in enumerate(weights):
        result[f"weight {index} {weight.name}"] = weight.numpy()
    for number, optimizer in enumerate(optimizers):
        result[f"optimizer {number} iterations"] = optimizer.iterations.numpy()
        # Under any strategy Keras builds the compiled optimizer for all weights, and in one process
        # only for those that it updates. State that does not exist counts as zero.
        for index, weight in enumerate(weights):
            position = optimizer._trainable_variables_indices.get(optimizer._var_key(weight))
            for name in ("_momentums", "_velocities"):
                state = np.zeros(weight.shape)
                if position is not None:
                    state = getattr(optimizer, name)[position].numpy()
                result[f"optimizer {number} {name} of weight {index}"] = state
    return result
