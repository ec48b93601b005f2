"""Operations in which the batch axis is easily lost or mistaken."""

import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.per_replica.operations import (
    ASSUMED,
    DIFFERENT,
    EXACT,
)
from tests.support.per_replica.per_replica import logged, train_heads
from tests.support.steps import assert_as_one_process, BATCH, count, errors


@on_ranks(Layout(1, 2))
def test_what_is_followed_is_exact_and_the_rest_warns():
    strategy = tfdist.HierarchicalStrategy()
    with logged() as warnings:
        assert_as_one_process(strategy, "exact operations", lambda: train_heads(EXACT, samples=7))
    assert not warnings
    for losses in (ASSUMED, DIFFERENT):
        with logged() as warnings, strategy.scope():
            train_heads(losses, samples=8)
        assert len(warnings) == len(losses)
    assert_as_one_process(strategy, "assumed operations", lambda: train_heads(ASSUMED, samples=8))

    # A step that reads its static batch size is traced with it.
    losses = {"static": lambda y, p, layer: tf.reduce_sum(errors(y, p)) / (y.shape[0] or count(y))}
    assert_as_one_process(
        tfdist.HierarchicalStrategy(), "static size", lambda: train_heads(losses, samples=BATCH)
    )


def tanh_in_python(p):
    return tf.ensure_shape(tf.py_function(tf.tanh, [p], p.dtype), p.shape)


def summed(function):
    """Returns a loss that has the wrong scale unless the function's result is per-sample."""
    return lambda y, p, layer: tf.reduce_sum(errors(y, function(p))) / BATCH


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_an_operation_without_a_rule_warns_unless_it_is_declared():
    strategy = tfdist.HierarchicalStrategy(partition_steps=False)
    losses = {
        "python": summed(tanh_in_python),
        "rare": summed(lambda p: tf.math.special.dawsn(p)),
        "mapped": summed(lambda p: tf.map_fn(tf.tanh, p)),
    }
    with logged() as warnings:
        assert_as_one_process(strategy, "no rule", lambda: train_heads(losses))
    assert len(warnings) == 2
    assert all(__file__ in line for line in warnings)

    declared = {"rare": summed(tfdist.per_sample(tf.math.special.dawsn))}
    with logged() as warnings, strategy.scope():
        train_heads(declared)
        train_heads(declared, run_eagerly=True)
    assert not warnings
