"""The call context of a running `fit`, however it was called."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist import callbacks
from tfdist._compat.keras_version import KERAS_3

X = np.ones((8, 3), "float32")


def build(kind=keras.Sequential):
    model = kind([keras.Input((3,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return model


@pytest.mark.essential
@on_ranks(Layout())
def test_the_first_callback_may_be_created_in_the_call():
    """Python has looked up `fit` by then.

    A process of its own, in which no callback was created before.
    """
    model = build()
    for _ in range(2):
        history = model.fit(
            X, X[:, :1], 4, verbose=0, callbacks=[callbacks.LearningRateScaling(2)]
        ).history
        assert history["learning_rate"] == pytest.approx([0.2])


class CustomFit(keras.Sequential):
    """Has a loop that Keras's `fit` knows nothing of, as some packages' models do."""

    def fit(self, x, y, callbacks):
        steps = len(x) // 4
        dataset = self.distribute_strategy.experimental_distribute_dataset(
            tf.data.Dataset.from_tensor_slices((x, y)).batch(4)
        )
        self.make_train_function()
        listeners = keras.callbacks.CallbackList(callbacks, model=self, epochs=1, steps=steps)
        listeners.on_train_begin()
        listeners.on_epoch_begin(0)
        batches = iter(dataset)
        for step in range(steps):
            listeners.on_train_batch_begin(step)
            self.train_function(batches)
            listeners.on_train_batch_end(step)
        listeners.on_epoch_end(0)
        listeners.on_train_end()


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_model_may_override_fit():
    def train_plain():
        plain = build()
        initial_weights = plain.get_weights()
        plain.optimizer.learning_rate = 0.05
        plain.fit(X, X[:, :1], batch_size=4, shuffle=False, verbose=0)
        return initial_weights, plain.get_weights()

    initial_weights, expected = plain_reference("overridden fit", train_plain)
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        model = build(CustomFit)
    model.set_weights(initial_weights)
    if KERAS_3:
        model.optimizer.build(model.trainable_variables)
    model.fit(X, X[:, :1], callbacks=[callbacks.StepDecay({0: 0.5})])
    for ours, theirs in zip(model.get_weights(), expected, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)


def test_a_model_with_its_own_fit_need_not_be_compiled():
    class Uncompiled(keras.Model):
        def fit(self, dataset):
            return [
                batch.numpy().tolist()
                for batch in self.distribute_strategy.experimental_distribute_dataset(dataset)
            ]

    with tfdist.HierarchicalStrategy(["CPU:0"]).scope():
        model = Uncompiled()
    assert model.fit(tf.data.Dataset.range(4).batch(2)) == [[0, 1], [2, 3]]
