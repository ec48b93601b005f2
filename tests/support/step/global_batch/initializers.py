"""A training step that creates a variable when it is first traced."""

import keras
import tensorflow as tf

import tfdist
from tests.support.steps import assert_as_one_process, X, Y
from tests.support.training import dense


def fit_step(step):
    """Fits a model whose step is `step(model, x, y)`, and returns it."""

    class Net(keras.Sequential):
        def train_step(self, data):
            step(self, *data)
            return {"loss": tf.zeros(())}

    model = Net([keras.Input((4,)), dense(2, 1)])
    model.compile("sgd")
    model.fit(X[:16], Y[:16], batch_size=8, shuffle=False, verbose=0)
    return model


def train_with_created_variable():
    totals = []

    def step(model, x, y):
        # One process runs only the second trace of a step that creates a variable.
        if totals:
            totals[0].assign_add(tf.reduce_mean(y, axis=0))
        else:
            totals.append(tf.Variable(tf.random.stateless_normal([2], seed=[1, 2])))
        with tf.GradientTape() as tape:
            # The static size makes tfdist discard its first trace.
            loss = tf.reduce_sum(tf.square(model(x) + totals[0] - y)) / x.shape[0]
        gradients = tape.gradient(loss, model.weights)
        model.optimizer.apply_gradients(zip(gradients, model.weights, strict=True))

    model = fit_step(step)
    return {"total": totals[0].numpy(), "kernel": model.get_weights()[0]}


def check_created_variable():
    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "created variable", train_with_created_variable)
