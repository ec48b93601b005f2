"""A step for replicas gives the result of one process, however its loss reduces the batch."""

import logging

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.per_replica.losses import contrastive, mixed_in_a_branch, Towers
from tests.support.per_replica.per_replica import logged, train_heads
from tests.support.steps import (
    assert_as_one_process,
    BATCH,
    CHANGES,
    errors,
    GRAPH_LOSSES,
    LOSSES,
    replicas,
    X,
    Y,
)
from tests.support.training import dense
from tfdist.errors import InvalidArgumentError, UnsupportedStepError


@pytest.mark.slow
@on_ranks(Layout(1, 3), Layout(2, 2, "mpi"))
def test_losses_of_all_conventions_in_one_step():
    strategy = tfdist.HierarchicalStrategy()
    losses = LOSSES | GRAPH_LOSSES | dict.fromkeys(CHANGES, LOSSES["mean"])
    losses["over_count"] = losses["summed_by_hand"] = LOSSES["sum"]
    with logged() as warnings:
        assert_as_one_process(strategy, "conventions", lambda: train_heads(losses, CHANGES))
        del losses["nested_function"]
        # Eagerly, each step is analyzed anew: a full batch, and one of one sample.
        assert_as_one_process(
            strategy,
            "eager conventions",
            lambda: train_heads(losses, CHANGES, BATCH + 1, run_eagerly=True),
        )
    assert not warnings


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_the_number_of_replicas_is_recognized_wherever_it_was_read():
    strategy = tfdist.HierarchicalStrategy()

    def train():
        early = replicas()
        per_replica = BATCH // replicas()

        def described(y, p, layer):
            assert f"{replicas()} replicas"
            return 0.5 * tf.reduce_mean(errors(y, p))

        losses = {
            "read_before": lambda y, p, layer: tf.reduce_mean(errors(y, p)) / early,
            "per_replica_batch": lambda y, p, layer: tf.reduce_sum(errors(y, p)) / per_replica,
            "read_for_a_message": described,
        }
        if hasattr(keras, "ops"):
            losses["keras_ops"] = lambda y, p, layer: keras.ops.divide(
                keras.ops.mean(errors(y, p)), early
            )
        return train_heads(losses)

    with logged() as warnings, logged(logging.INFO) as decisions:
        assert_as_one_process(strategy, "replicas", train)
    assert not warnings
    assert len(decisions) == len(set(decisions)) == 3


def check_an_undecidable_loss_keeps_its_scale_and_warns():
    strategy = tfdist.HierarchicalStrategy()
    undecidable = {
        "python_quotient": lambda y, p, layer: tf.reduce_mean(errors(y, p)) * (1.0 / replicas()),
        "static_size": lambda y, p, layer: (
            tf.reduce_sum(errors(y, p)) / float(y.shape[0] or len(y))
        ),
        "python_function": lambda y, p, layer: tf.ensure_shape(
            tf.py_function(tf.reduce_mean, [errors(y, p)], tf.float32), []
        ),
    }
    if not hasattr(keras, "ops"):
        del undecidable["static_size"]  # Keras 2 does not know the size in one process either
    for name, loss in undecidable.items():
        with logged() as warnings:
            assert_as_one_process(strategy, name, lambda: train_heads({name: loss}, samples=20))
        assert len(warnings) == 1, name
        assert "loss_reduction" in warnings[0]


def check_a_division_by_the_length_of_one_sample():
    losses = {"by_length": lambda y, p, layer: tf.reduce_sum(errors(y, p)) / len(y)}
    assert_as_one_process(
        tfdist.HierarchicalStrategy(),
        "length",
        lambda: train_heads(losses, samples=3, run_eagerly=True),
    )


def check_a_loss_that_no_scale_corrects_is_refused():
    for loss, compiled in (
        (contrastive, {}),
        (contrastive, {"run_eagerly": True}),
        (mixed_in_a_branch, {}),
    ):
        with (
            tfdist.HierarchicalStrategy().scope(),
            pytest.raises(UnsupportedStepError, match="loss_reduction"),
        ):
            train_heads({"refused": loss}, **compiled)

    def gathered(y, p, layer):
        return contrastive(tf.distribute.get_replica_context().all_gather(p, 0), p, layer)

    assert_as_one_process(
        tfdist.HierarchicalStrategy(),
        "gathered",
        lambda: train_heads({"gathered": gathered}, batch_size=7),
    )


def check_the_argument_overrides_the_analysis():
    def step(reduction, name):
        with tfdist.HierarchicalStrategy(loss_reduction=reduction).scope():
            return train_heads({name: LOSSES[name]}, samples=BATCH)[name]

    start = dense(2, 1)
    start.build((None, 4))
    start = np.concatenate([weight.ravel() for weight in start.get_weights()])
    right, summed, averaged = (
        step(reduction, "sum_over_constant") for reduction in ("auto", "sum", "mean")
    )
    np.testing.assert_allclose(summed, right, atol=1e-5)
    np.testing.assert_allclose(2 * (averaged[:-1] - start), right[:-1] - start, atol=1e-5)
    with refused(InvalidArgumentError, loss_reduction="average"):
        tfdist.HierarchicalStrategy(loss_reduction="average")


@on_ranks(Layout(1, 2))
def test_the_limits_of_the_analysis():
    check_an_undecidable_loss_keeps_its_scale_and_warns()
    check_a_division_by_the_length_of_one_sample()
    check_a_loss_that_no_scale_corrects_is_refused()
    check_the_argument_overrides_the_analysis()


class Penalized(keras.layers.Layer):
    def call(self, x):
        self.add_loss(0.01 * tf.reduce_sum(x**2))
        self.add_loss(0.1 * tf.reduce_sum(tf.abs(x)) / tf.cast(tf.shape(x)[0], tf.float32))
        return x - 0.5 * tf.reduce_mean(x, 0)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_layers_that_look_across_the_batch():
    def train(layer, **compiled):
        model = keras.Sequential(
            [keras.Input((4,)), dense(2, 1, activity_regularizer="l2"), layer()]
        )
        model.compile(keras.optimizers.SGD(0.1), "mse", metrics=["mae"], **compiled)
        history = model.fit(X, Y, batch_size=BATCH, shuffle=False, verbose=0).history
        return history | {
            "kernel": model.get_weights()[0],
            "predictions": model.predict(X, batch_size=BATCH, verbose=0),
        }

    strategy = tfdist.HierarchicalStrategy()
    with logged() as warnings:
        for compiled in ({}, {"run_eagerly": True}):
            assert_as_one_process(strategy, "penalized", lambda: train(Penalized, **compiled))
    assert not warnings
    assert_as_one_process(strategy, "towers", lambda: train(Towers))
