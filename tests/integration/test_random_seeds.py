"""Each replica draws random numbers of its own, as the samples of one batch do in one process."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_equal_on_all_ranks

KERAS_3 = not keras.__version__.startswith("2.")


class Noisy(keras.Model):
    """Notes what its steps draw."""

    def train_step(self, data):
        drawn = keras.random.normal((1, 8)) if KERAS_3 else tf.random.normal((1, 8))
        self.drawn.assign(tf.distribute.get_replica_context().all_gather(drawn, axis=0))
        return super().train_step(data)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_each_replica_draws_other_numbers():
    keras.utils.set_random_seed(1)
    strategy = tfdist.HierarchicalStrategy(loss_reduction="mean")
    with strategy.scope():
        dropout = keras.layers.Dropout(0.5)
        noise = keras.layers.GaussianNoise(1.0, seed=3)

    def draw():
        ones = tf.ones((1, 64))
        shape = (1, 64)
        return (
            dropout(ones, training=True),
            noise(ones, training=True),
            tf.random.normal(shape),
            tf.random.normal(shape, seed=3),
        )

    for run in (tf.function(lambda: strategy.run(draw)), lambda: strategy.run(draw)):
        for first, second in zip(run(), run(), strict=True):
            drawn = np.concatenate(
                [strategy.gather(tensor, axis=0).numpy() for tensor in (first, second)]
            )
            assert len(np.unique(drawn, axis=0)) == 2 * strategy.num_replicas_in_sync
    with strategy.scope():
        inputs = keras.Input((4,))
        model = Noisy(inputs, keras.layers.Dense(1)(keras.layers.Dropout(0.5)(inputs)))
        first = tf.VariableAggregation.ONLY_FIRST_REPLICA
        model.drawn = tf.Variable(
            tf.zeros((strategy.num_replicas_in_sync, 8)), trainable=False, aggregation=first
        )
        model.compile("sgd", "mse")
    model.fit(np.ones((8, 4)), np.ones((8, 1)), batch_size=4, verbose=0)
    assert len(np.unique(model.drawn.numpy(), axis=0)) == strategy.num_replicas_in_sync
    assert_equal_on_all_ranks(strategy, model.get_weights())


class Features(keras.layers.Layer):
    """Random features: constants, which nobody would compare or broadcast."""

    def build(self, shape):
        with tf.init_scope():
            self.of_build = tf.random.normal((1, 8))
            self.of_call = None

    def call(self, x):
        if self.of_call is None and not tf.executing_eagerly():
            with tf.init_scope():
                self.of_call = tf.random.normal((1, 8))
        return x


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_what_a_layer_draws_once_is_the_same_on_all_ranks():
    strategy = tfdist.HierarchicalStrategy()
    eager = Features()
    traced = Features()
    strategy.run(lambda: eager(tf.ones((1, 8))))
    tf.function(lambda: strategy.run(lambda: traced(tf.ones((1, 8)))))()
    assert_equal_on_all_ranks(
        strategy, [tensor.numpy() for tensor in (eager.of_build, traced.of_build, traced.of_call)]
    )
