"""Random values that a step writes to a trainable weight must not make its copies diverge."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_equal_on_all_ranks
from tfdist import HierarchicalStrategy
from tfdist.integration.variables import _is_random


class Noisy(keras.layers.Dense):
    def call(self, inputs, training=None):
        if training:
            self.kernel.assign_add(0.1 * tf.random.normal(self.kernel.shape))
        return super().call(inputs)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_noise_on_a_weight_is_the_same_on_all_ranks():
    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = keras.Sequential([keras.Input((4,)), Noisy(1, kernel_initializer="zeros")])
        model.compile(keras.optimizers.SGD(0.0), "mse")
    model.fit(np.ones((16, 4)), np.ones((16, 1)), batch_size=8, verbose=0)
    assert model.get_weights()[0].all()
    assert_equal_on_all_ranks(strategy, model.get_weights())


def test_constraints_and_gradients_do_not_count_as_random():
    weight = tf.Variable([1.0, 2.0])
    results = []

    @tf.function(autograph=False)
    def step():
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.nn.dropout(weight, 0.5) ** 2)
        update = 0.1 * tape.gradient(loss, weight)
        results.extend(
            map(
                _is_random,
                [0.0, tf.clip_by_norm(weight, 1.0), update, update + tf.random.normal([2])],
            )
        )

    step()
    assert results == [False, False, False, True]
