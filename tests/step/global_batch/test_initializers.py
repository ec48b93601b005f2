"""A variable that a step creates gets its initial value, or an error names its line."""

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.step.global_batch.initializers import check_created_variable, fit_step
from tests.support.steps import KERAS_3, Y
from tfdist.errors import UnsupportedStepError


@pytest.mark.slow(except_for=["none-1x2"])
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no static batch size for arrays")
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_the_initial_value_survives_a_discarded_trace():
    check_created_variable()


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_initial_values_may_come_from_constants_and_from_the_batch():
    totals = []

    def step(model, x, y):
        if not totals:
            totals.extend([tf.Variable(tf.ones(())), tf.Variable(tf.reduce_sum(y))])
        for total in totals:
            total.assign_add(tf.reduce_sum(y))

    tfdist.distribute()
    fit_step(step)
    expected = Y[:16].sum() + np.array([1, Y[:8].sum()])
    np.testing.assert_allclose([total.numpy() for total in totals], expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no static batch size for arrays")
@on_ranks(Layout(1, 2))
def test_a_lost_initial_value_is_refused():
    latest = []

    def step(model, x, y):
        if not latest:
            latest.append(tf.Variable(tf.reduce_sum(y)))
        latest[0].assign(tf.reduce_sum(latest[0]) / y.shape[0])  # the sum would be of nothing

    tfdist.distribute()
    with pytest.raises(UnsupportedStepError, match="test_initializers.py"):
        fit_step(step)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_draw_stays_shared_and_an_unknown_shape_stays_open():
    created = []

    def step(model, x, y):
        if not created:
            draw = tf.random.normal([3])
            distinct = tf.unique(tf.ones(3)).y
            created.extend([tf.Variable(draw), tf.Variable(2 * draw), tf.Variable(distinct)])
        created[2].assign(tf.ones(5))

    tfdist.distribute()
    tf.random.set_seed(None)
    fit_step(step)
    drawn, doubled, resized = (variable.numpy() for variable in created)
    assert drawn.shape == (3,)
    assert resized.shape == (5,)
    np.testing.assert_array_equal(doubled, 2 * drawn)
