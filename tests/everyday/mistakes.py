"""Ten common mistakes. Each function raises in plain Keras."""

import traceback

import keras
import numpy as np
import tensorflow as tf

X = np.ones((8, 4), "float32")
Y = np.ones((8, 1), "float32")


def fit(*layers, data=(X, Y), loss="mse", cls=keras.Sequential, **options):
    model = cls([keras.Input((4,)), *layers, keras.layers.Dense(1)])
    model.compile("sgd", loss)
    model.fit(*data, shuffle=False, verbose=0, **options)


class Misspelt(keras.Sequential):
    def train_step(self, data):
        return {"loss": self.compute_los(data)}


class Lookup(keras.layers.Layer):
    def call(self, x):
        return x * tf.gather([1.0, 2.0], tf.cast(x, "int32") + 5)


class Unbuilt(keras.Model):
    def __init__(self, layers):
        super().__init__()

    def call(self, x):
        return self.missing(x)


def typo_in_step():
    fit(cls=Misspelt)


def typo_in_call():
    fit(cls=Unbuilt)


def typo_in_loss():
    fit(loss=lambda y, p: tf.squre(y - p))


def typo_in_callback():
    fit(callbacks=[keras.callbacks.LambdaCallback(on_epoch_end=lambda _, logs: logs["val_loss"])])


def typo_in_argument():
    fit(epoch=2)


def wrong_input_shape():
    fit(data=(X[:, :3], Y))


def wrong_label_shape():
    fit(data=(X, X), loss="binary_crossentropy")


def label_out_of_range():
    fit(data=(X, 7 * Y), loss="sparse_categorical_crossentropy")


def index_out_of_range():
    fit(Lookup())


def missing_file():
    def load(name):
        return tf.reshape(tf.io.decode_raw(tf.io.read_file(name), tf.float32), [4]), Y[0]

    fit(data=[tf.data.Dataset.from_tensor_slices(["missing"] * 8).map(load).batch(4)])


MISTAKES = [
    typo_in_step,
    typo_in_call,
    typo_in_loss,
    typo_in_callback,
    typo_in_argument,
    wrong_input_shape,
    wrong_label_shape,
    label_out_of_range,
    index_out_of_range,
    missing_file,
]


def error_of(mistake):
    """Returns the name of the exception, and all that Python would print."""
    try:
        mistake()
    except Exception as error:
        return type(error).__name__, traceback.format_exc()
    raise AssertionError(f"{mistake.__name__} has not failed.")
