"""Models of built-in layers whose losses or metrics only look as if they were per-sample."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.steps import assert_as_one_process, KERAS_3, X, Y
from tests.support.training import dense


class Centered(keras.losses.Loss):
    def call(self, y_true, y_pred):
        return tf.reduce_sum((y_pred - tf.reduce_mean(y_pred, 0) - y_true) ** 2, 1)


class RowNorms(keras.regularizers.Regularizer):
    def __call__(self, kernel):
        return tf.reduce_sum(tf.square(kernel), 1)


def train(loss, regularizer=None, **compiled):
    layer = dense(2, 1, kernel_regularizer=regularizer)
    model = keras.Sequential([keras.Input((4,)), layer, keras.layers.Activation("sigmoid")])
    model.compile(keras.optimizers.SGD(0.1), loss, **compiled)
    logs = model.fit(X[:16], abs(Y[:16]), batch_size=8, shuffle=False, verbose=0).history
    return [*layer.get_weights()[0].flat, *logs.get("dice", [])]


def train_all():
    return {
        "unreduced": train(Centered(reduction=None)),
        # It has as many values as a shard has samples.
        "regularizer": train("mse", RowNorms(), run_eagerly=True),
        "metric": train("mse", metrics=[keras.losses.dice]),
    }


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no Dice loss, and needs scalar penalties")
@on_ranks(Layout(1, 2))
def test_equal_to_one_process():
    assert_as_one_process(tfdist.HierarchicalStrategy(), "seemingly per-sample", train_all)
