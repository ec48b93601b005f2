"""An optimizer that is applied inside `tf.cond`."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.steps import assert_as_one_process, errors, logged, X, Y
from tests.support.training import dense
from tfdist.errors import UnsupportedStepError


class Sometimes(keras.Sequential):
    """Accumulates gradients by hand, and applies them when `is_due` says so."""

    def __init__(self, is_due):
        super().__init__([keras.Input((4,)), dense(2, 1)])
        steps = tf.Variable(0, trainable=False)
        sums = [
            tf.Variable(tf.zeros(weight.shape), trainable=False)
            for weight in self.trainable_weights
        ]
        self.parts = lambda: (is_due, steps, sums)

    def train_step(self, data):
        is_due, steps, sums = self.parts()
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(errors(data[1], self(data[0])))
        for total, gradient in zip(sums, tape.gradient(loss, self.trainable_weights), strict=True):
            total.assign_add(gradient)

        def update():
            self.optimizer.apply_gradients(
                zip([total.read_value() for total in sums], self.trainable_weights, strict=True)
            )
            for total in sums:
                total.assign(tf.zeros_like(total))
            return 1.0

        state = {
            "step": steps.assign_add(1),
            "loss": loss,
            "samples": tf.shape(data[0])[0],
            "gradient": gradient,
        }
        return {"cost": loss, "updated": tf.cond(is_due(**state), update, lambda: 0.0)}


def train(is_due):
    model = Sometimes(is_due)
    model.compile(keras.optimizers.Adam(0.1))
    history = model.fit(X, Y, batch_size=5, epochs=2, shuffle=False, verbose=0).history
    assert 0 < int(model.optimizer.iterations.numpy()) < 10
    return history | {"kernel": model.get_weights()[0]}


def every_other(step, **_):
    return step % 2 == 0


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_with_one_device_in_each_process():
    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "every other step", lambda: train(every_other))

    def by_the_batch(step, loss, samples, gradient):
        return (loss > 3.0) & (samples > 3) & tf.reduce_all(tf.math.is_finite(gradient))

    with logged() as warnings:
        assert_as_one_process(strategy, "by the batch", lambda: train(by_the_batch))
    assert not warnings
    strategy = tfdist.HierarchicalStrategy(loss_reduction="mean")
    with strategy.scope(), pytest.raises(tf.errors.InvalidArgumentError, match="same branch"):
        train(lambda step, **_: step % 2 == strategy.rank)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_with_several_devices():
    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "every other step", lambda: train(every_other))

    # A step that is written for replicas cannot, and the error names the remedy.
    strategy = tfdist.HierarchicalStrategy(loss_reduction="mean")
    with strategy.scope(), pytest.raises(UnsupportedStepError, match="GradientAccumulation"):
        train(lambda step, **_: step % 2 == strategy.rank)
