"""An optimizer that overrides the method by which gradients are applied."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.steps import KERAS_3, X, Y
from tests.support.training import dense


class Normalizing(keras.optimizers.SGD):
    """Is not linear in the gradients, so it must see those of the global batch."""

    if KERAS_3:

        def apply(self, grads, variables=None):
            return super().apply(tf.clip_by_global_norm(grads, 0.01)[0], variables)

    else:

        def apply_gradients(self, grads_and_vars, **kwargs):
            grads, variables = zip(*grads_and_vars, strict=True)
            clipped = tf.clip_by_global_norm(grads, 0.01)[0]
            return super().apply_gradients(zip(clipped, variables, strict=True), **kwargs)


class Custom(keras.Sequential):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(x) - y))
        gradients = tape.gradient(loss, self.weights)
        if KERAS_3:
            self.optimizer.apply(gradients, variables=self.weights)
        else:
            self.optimizer.apply_gradients(zip(gradients, self.weights, strict=True))
        return {"loss": loss}


def train():
    model = Custom([keras.Input((4,)), dense(2, 1)])
    model.compile(Normalizing(1.0))
    model.fit(X[:10], Y[:10], batch_size=8, shuffle=False, verbose=0)
    return model.get_weights()[0]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_override_sees_the_gradients_of_the_global_batch():
    tfdist.distribute()
    np.testing.assert_allclose(train(), plain_reference("normalizing", train), atol=1e-6)
