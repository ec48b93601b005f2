"""What the programs share. It gives the same numbers on Keras 2 and 3, and imports no tfdist."""

import os

import keras
import numpy as np
import tensorflow as tf

JIT = "TFDIST_TEST_JIT"
FEATURES = 5
WORDS = 12
# Horovod's callbacks need a momentum that is a variable.
optimizers = keras.optimizers if hasattr(keras, "ops") else keras.optimizers.legacy


def jit():
    return JIT in os.environ


def pin_gpu(hvd):
    gpus = tf.config.list_physical_devices("GPU")
    if gpus:
        tf.config.set_visible_devices(gpus[hvd.local_rank()], "GPU")


def initialize(model, seed):
    random = np.random.default_rng(seed)
    for weight in model.trainable_weights:
        weight.assign(random.normal(0, 0.4, weight.shape).astype("float32"))
    return model


def network(seed, *middle, outputs=2):
    first = [keras.Input((FEATURES,)), keras.layers.Dense(6, "tanh")]
    last = keras.layers.Dense(outputs, dtype="float32")
    return initialize(keras.Sequential([*first, *middle, last]), seed)


def text_network(seed):
    layers = [keras.layers.Embedding(WORDS, 4), keras.layers.Flatten(), keras.layers.Dense(2)]
    return initialize(keras.Sequential([keras.Input((3,), dtype="int32"), *layers]), seed)


def samples(seed, count=16):
    x = np.random.default_rng(100 + seed).normal(size=(count, FEATURES)).astype("float32")
    return x, np.tanh(x[:, :2] - x[:, 2:4])


def texts(seed, count=16):
    words = np.random.default_rng(seed).integers(0, WORDS, (count, 3), np.int32)
    return words, np.cos(words[:, :2], dtype="float32")


def joined(files):
    return tuple(map(np.concatenate, zip(*files)))


def batches(arrays, size=4):
    return tf.data.Dataset.from_tensor_slices(arrays).batch(size)


def state_of(optimizer):
    return optimizer.variables() if callable(optimizer.variables) else optimizer.variables


def weights_of(*models):
    return np.concatenate([np.ravel(array) for model in models for array in model.get_weights()])


class Rates(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.values = []

    def on_train_batch_end(self, batch, logs=None):
        self.values.append(float(self.model.optimizer.learning_rate.numpy()))
