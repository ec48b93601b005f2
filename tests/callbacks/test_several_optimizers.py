"""A model with optimizers of its own, as a GAN has two: checkpoints and rollbacks must cover all of
them.
"""

import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.callbacks import CheckpointAndResume, RollbackOnDivergence
from tfdist.errors import UnsupportedError
from tfdist.optimizers import GlobalClip

X = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
Y = X.sum(1, keepdims=True)


class Pair(keras.Model):
    """Each half has an optimizer: one is an attribute, one in a list.

    The second one takes its weights in another order.
    """

    def __init__(self):
        super().__init__()
        self.halves = [
            keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)]) for _ in range(2)
        ]
        self.first = keras.optimizers.Adam(0.05)
        self.others = [keras.optimizers.Adagrad(0.1)]
        self(X)
        self.compile(self.compiled_with())

    def compiled_with(self):
        return "rmsprop"  # which no step uses

    def call(self, x):
        return self.halves[0](x) + self.halves[1](x)

    def trained(self):
        return self.halves[0].trainable_weights, self.halves[1].trainable_weights[::-1]

    def train_step(self, data):
        for weights, optimizer in zip(self.trained(), (self.first, *self.others), strict=True):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(self(data[0]) - data[1]))
            optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
        return {"loss": loss}


def train(strategy, *callbacks, x=X, y=Y, epochs=1, kind=Pair):
    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = kind()
    model.fit(
        x, y, batch_size=4, epochs=epochs, shuffle=False, verbose=0, callbacks=list(callbacks)
    )
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_all_resume_from_a_checkpoint():
    strategy = tfdist.HierarchicalStrategy()
    with tempfile.TemporaryDirectory() as folder:  # rank 0's is the one that is used
        uninterrupted = train(strategy, CheckpointAndResume(f"{folder}/whole"), epochs=2)
        train(strategy, CheckpointAndResume(f"{folder}/halves"))
        np.testing.assert_array_equal(
            train(strategy, CheckpointAndResume(f"{folder}/halves"), epochs=2), uninterrupted
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap",
    [lambda inner: inner, lambda inner: GlobalClip(inner, clipnorm=1.0)],
    ids=["plain", "wrapped"],
)
def test_the_compiled_one_may_train_a_part(wrap, tmp_path):
    class Partly(Pair):
        def compiled_with(self):
            self.first = wrap(self.first)
            return self.first

    strategy = tfdist.HierarchicalStrategy()
    train(strategy, CheckpointAndResume(tmp_path), kind=Partly)
    resumed = train(strategy, CheckpointAndResume(tmp_path), kind=Partly, epochs=2)
    np.testing.assert_array_equal(resumed, train(strategy, kind=Partly, epochs=2))


@pytest.mark.slow
def test_one_may_scale_the_loss(tmp_path):
    class Scaled(Pair):
        def compiled_with(self):
            self.first = keras.mixed_precision.LossScaleOptimizer(self.first, initial_scale=1.0)
            return "rmsprop"

    strategy = tfdist.HierarchicalStrategy()
    train(strategy, CheckpointAndResume(tmp_path), kind=Scaled)
    resumed = train(strategy, CheckpointAndResume(tmp_path), kind=Scaled, epochs=2)
    np.testing.assert_array_equal(resumed, train(strategy, kind=Scaled, epochs=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("every_steps", "good_samples"), [(1, 4), (100, 0)], ids=["built", "not yet built"]
)
def test_all_roll_back(every_steps, good_samples):
    strategy = tfdist.HierarchicalStrategy()
    broken = X.copy()
    broken[8] = np.nan
    actual = train(strategy, RollbackOnDivergence(every_steps=every_steps), x=broken)
    indices = [*range(good_samples), *range(12, 16)]
    np.testing.assert_allclose(actual, train(strategy, x=X[indices], y=Y[indices]), atol=1e-6)


@pytest.mark.slow
def test_an_optimizer_of_an_excluded_variable_is_refused(tmp_path):
    outside = tf.Variable(1.0, name="temperature")

    class Tempered(Pair):
        def call(self, x):
            return super().call(x) * outside

        def trained(self):
            return self.halves[0].trainable_weights, [outside]

    with refused(UnsupportedError, optimizer="Adagrad"):
        train(
            tf.distribute.get_strategy(),
            CheckpointAndResume(tmp_path, exclude=outside),
            kind=Tempered,
        )
