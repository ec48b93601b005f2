"""A model whose weight is the sum of the learning rates that its steps have used."""

import keras
import numpy as np
import tensorflow as tf

X = np.ones((16, 1), "float32")


def push(targets, outputs):
    """A loss whose gradient is always -1."""
    return -outputs[:, 0]


def build(optimizer=None, **arguments):
    layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((1,)), layer])
    model.compile(optimizer or keras.optimizers.SGD(1.0), push, **arguments)
    return model


def weight(model):
    return float(model.get_weights()[0][0, 0])


def samples(count=16):
    return tf.data.Dataset.from_tensor_slices((X[:count], X[:count]))


def fit(model, callbacks, data=None, **arguments):
    """Returns the history; by default an epoch has two batches of 8."""
    data = samples().batch(8) if data is None else data
    return model.fit(data, shuffle=False, verbose=0, callbacks=callbacks, **arguments).history


class Moves(keras.callbacks.Callback):
    """Records how far each step moves the weight."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def on_train_batch_begin(self, batch, logs=None):
        self._before = weight(self.model)

    def on_train_batch_end(self, batch, logs=None):
        self.seen.append(weight(self.model) - self._before)

    def get_state(self):
        return {}

    def set_state(self, state):
        pass


def moves(model, callbacks, data=None, **arguments):
    recorded = Moves()
    fit(model, [*callbacks, recorded], data, **arguments)
    return recorded.seen


class Interrupted(Exception):
    pass


def interrupt(*arguments, **keywords):
    raise Interrupted


def interrupt_at(model, updates):
    """Returns a callback that raises after the step that makes this many updates."""

    def check(batch, logs):
        if int(model.optimizer.iterations.numpy()) == updates:
            raise Interrupted

    return keras.callbacks.LambdaCallback(on_train_batch_end=check)
