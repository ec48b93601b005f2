"""Counts what a compiled training step asks of a GPU. Imports no tfdist."""

from typing import NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tests.gpu import tracing

WIDTH = 32
LOCAL_BATCH = 8
NUM_STEPS = 9
FUSION_BYTES = 10 * 2**10  # two layers
NUM_BUCKETS = {"mlp": 1, "batch norm": 3, "custom step": 1}


class Counts(NamedTuple):
    """The calls of one step on one GPU."""

    launches: int
    copied_bytes: int  # within the GPU, outside of kernels
    nccl_calls: int
    copies_to_host: int
    host_waits: int


class CustomStep(keras.Sequential):
    """The step of Keras's guide to customizing `fit`."""

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            predictions = self(x, training=True)
            loss = self.compute_loss(y=y, y_pred=predictions)
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        for metric in self.metrics:
            if metric.name == "loss":
                metric.update_state(loss)
            else:
                metric.update_state(y, predictions)
        return self.get_metrics_result()


def build_model(name):
    rng = np.random.default_rng(0)

    def dense(activation=None):
        def initializer(shape, dtype):
            return rng.normal(0, 0.2, shape).astype(dtype)

        return keras.layers.Dense(WIDTH, activation, kernel_initializer=initializer)

    layers = [dense("relu")]
    if name == "batch norm":
        for _ in range(4):
            layers += [dense("relu"), keras.layers.BatchNormalization()]
    kind = CustomStep if name == "custom step" else keras.Sequential
    model = kind([keras.Input((WIDTH,)), *layers, dense()])
    model.compile(keras.optimizers.SGD(momentum=0.9), "mse", metrics=["mae"])
    return model


def train(name, num_ranks):
    """Returns the counts of a step, and the weights and logs.

    All ranks get the same samples, so that batch normalization agrees with one process.
    """
    x = np.random.default_rng(1).normal(size=(NUM_STEPS, LOCAL_BATCH, WIDTH)).astype("float32")
    x = np.tile(x, [1, num_ranks, 1]).reshape(-1, WIDTH)
    model = build_model(name)
    callback = keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda epoch, logs: tracing.begin_epoch(),
        on_train_batch_begin=lambda batch, logs: tracing.begin_step(),
        on_train_batch_end=lambda batch, logs: None,  # makes Keras read the logs within the step
    )
    history = model.fit(
        x, x, LOCAL_BATCH * num_ranks, shuffle=False, verbose=0, callbacks=[callback]
    )
    steps = tracing.last_epoch()[1:-1]
    step = sorted(steps, key=count)[len(steps) // 2]
    counts = count(step)
    return counts, [*model.get_weights(), *history.history.values()]


def train_all(num_ranks):
    return {name: train(name, num_ranks) for name in NUM_BUCKETS}


def count(step):
    kinds = [event.kind for event in step]
    num_inputs = tracing.sizes(step, "h2d").count(4 * LOCAL_BATCH * WIDTH)
    return Counts(
        launches=kinds.count("launch") + kinds.count("memset"),
        copied_bytes=sum(tracing.sizes(step, "d2d")),
        nccl_calls=kinds.count("nccl"),
        copies_to_host=kinds.count("d2h"),
        # A prefetched batch may count towards any step, so its copies are left out.
        host_waits=kinds.count("poll") + kinds.count("sync") - num_inputs,
    )
