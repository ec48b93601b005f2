"""A layer that `fit` builds gets the batch size that its step will see."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.steps import BATCH, replicas, X, Y
from tests.support.training import dense


class StoresBatchSize(keras.layers.Layer):
    def build(self, input_shape):
        self.size = input_shape[0]

    def call(self, x):
        return tf.reshape(x, (self.size, 4))


class ForOneProcess(keras.Model):
    def __init__(self):
        super().__init__()
        self.reshape = StoresBatchSize()
        self.head = dense(2, 1)

    def call(self, x):
        return self.head(self.reshape(x))


def descend(model, data, divisor):
    x, y = data
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean((model(x) - y) ** 2) / divisor
    weights = model.trainable_weights
    model.optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
    return {}


class ForReplicas(ForOneProcess):
    def train_step(self, data):
        return descend(self, data, replicas())


class HasLocalConstant(ForOneProcess):
    def train_step(self, data):
        x, y = data
        return descend(self, (x, y + tf.zeros((BATCH // 2, 2))), 1)


def train(model_class, from_arrays=False):
    model = model_class()
    model.compile("sgd", "mse")
    if from_arrays:
        model.fit(X[: 2 * BATCH], Y[: 2 * BATCH], BATCH, shuffle=False, verbose=0)
    else:
        batches = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH, drop_remainder=True)
        model.fit(batches, shuffle=False, verbose=0)
    return model.reshape.size, model.get_weights()[0]


def check(model_class, expected_size, from_arrays=False, **options):
    _, expected = plain_reference("a stored batch size", lambda: train(ForOneProcess))
    with tfdist.HierarchicalStrategy(**options).scope():
        size, kernel = train(model_class, from_arrays)
    assert size == expected_size
    np.testing.assert_allclose(kernel, expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_the_size_is_that_of_the_global_batch_or_of_a_shard():
    check(ForOneProcess, BATCH)
    check(ForOneProcess, BATCH, from_arrays=True)
    check(ForReplicas, BATCH)
    check(ForOneProcess, BATCH // 2, partition_steps=False)
    check(ForReplicas, BATCH // 2, loss_reduction="sum")
    check(HasLocalConstant, BATCH // 2, loss_reduction="mean")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_local_steps_get_the_size_of_a_shard():
    check(ForOneProcess, BATCH // 2, sync=tfdist.sync.LocalSGD(1))
    check(
        ForOneProcess, BATCH // 2, sync=tfdist.sync.LocalSGD(1, start_step=1), loss_reduction="mean"
    )
