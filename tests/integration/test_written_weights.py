"""Weights that a step writes without an optimizer must not diverge silently between ranks."""

import logging
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import assert_equal_on_all_ranks
from tfdist import HierarchicalStrategy
from tfdist._compat.variables import unwrap
from tfdist.step import execution

X = np.random.default_rng(0).normal(size=(19, 4)).astype("float32")
Y = X.sum(1, keepdims=True)


class ByHand(keras.Sequential):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(data[0]) - data[1]))
        for weight, gradient in zip(
            self.trainable_weights, tape.gradient(loss, self.trainable_weights), strict=True
        ):
            weight.assign_sub(0.1 * gradient)
        return {"loss": loss}


class Masked(keras.layers.Layer):
    def build(self, shape):
        self.mask = self.add_weight(
            name="mask", shape=(64,), dtype="int32", initializer="ones", trainable=False
        )

    def call(self, x, training=None):
        if training:
            self.mask.assign(tf.random.uniform((64,), maxval=2, dtype=tf.int32))
        return x


def train(strategy, kind, *layers, **compiled):
    with strategy.scope():
        model = kind(
            [
                keras.Input((4,)),
                keras.layers.Dense(1, kernel_initializer="ones", bias_initializer="ones"),
                *layers,
            ]
        )
        model.compile("sgd", "mse", **compiled)
    model.fit(X, Y, batch_size=9, shuffle=False, verbose=0)  # unequal shards, then an empty one
    return model.get_weights()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_a_gradient_step_by_hand_is_that_of_one_process():
    expected = plain_reference("step by hand", lambda: train(tf.distribute.get_strategy(), ByHand))
    for compiled in ({}, {"run_eagerly": True}):
        for actual, other in zip(
            train(HierarchicalStrategy(), ByHand, **compiled), expected, strict=True
        ):
            np.testing.assert_allclose(actual, other, atol=1e-5)


class Perturbed(keras.Sequential):
    """Steps away along its gradient and back, as sharpness-aware minimization does, and then by its
    optimizer.
    """

    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(data[0]) - data[1]))
        pairs = list(
            zip(tape.gradient(loss, self.trainable_weights), self.trainable_weights, strict=True)
        )
        for gradient, weight in pairs:
            weight.assign_add(gradient)
            weight.assign_sub(gradient)
        self.optimizer.apply_gradients(pairs)
        return {"loss": loss}


@on_ranks(Layout(1, 2))
def test_weights_that_an_optimizer_updates_are_not_reduced_again():
    sent = []
    publish_variables = execution.publish_variables

    def noting(step, *args):
        publish_variables(step, *args)
        sent.append(
            (
                len(step.assigned_weights),
                sum(variable.trainable for variable in step.written.values()),
            )
        )

    with mock.patch.object(execution, "publish_variables", noting):
        train(HierarchicalStrategy(loss_reduction="mean"), Perturbed)
    assert max(sent) == (2, 0)


class Rows(keras.Sequential):
    def train_step(self, data):
        table = unwrap(self.trainable_weights[0])
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(data)))
        slices = tape.gradient(loss, table)
        table.scatter_sub(tf.IndexedSlices(0.1 * slices.values, slices.indices))
        return {"loss": loss}


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_manual_sparse_update_is_that_of_one_process():
    with HierarchicalStrategy().scope():
        model = Rows(
            [
                keras.Input((), dtype="int32"),
                keras.layers.Embedding(5, 1, embeddings_initializer="ones"),
            ]
        )
        model.compile("sgd")
    model.fit(tf.data.Dataset.range(4, output_type=tf.int32).batch(4), shuffle=False, verbose=0)
    np.testing.assert_allclose(model.get_weights()[0].ravel(), [0.95] * 4 + [1], atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_weights_that_diverge_in_the_last_epoch_are_restored_and_logged():
    records = []
    handler = logging.Handler()
    handler.emit = records.append
    logging.getLogger("tfdist").addHandler(handler)
    logging.getLogger("tfdist").setLevel(logging.INFO)
    # Partitioning gives all replicas one draw; without it, each keeps its own integers.
    for reduction, differs in (("auto", False), ("mean", True)):
        strategy = HierarchicalStrategy(loss_reduction=reduction)
        assert_equal_on_all_ranks(strategy, train(strategy, keras.Sequential, Masked()))
        assert any("rank 0's weights" in record.getMessage() for record in records) == (
            differs and strategy.is_chief
        )
