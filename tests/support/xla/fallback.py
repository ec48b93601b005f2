"""Models that XLA cannot compile, and checks that they fall back."""

import keras
import pytest
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tests.support.pipeline.pipeline_model import assert_close, compiled, fit
from tests.support.references import plain_reference
from tests.support.training import dense, some_data
from tests.support.xla.programs import recording
from tfdist.xla.compiler import run_compiled


def growing_loop(x):
    """Returns `x`, by a loop whose shapes change. XLA has all kernels, and cannot compile it."""
    _, ones = tf.while_loop(
        lambda count, _: count < 2,
        lambda count, ones: (count + 1, tf.concat([ones, ones], 0)),
        (0, tf.ones([1])),
        shape_invariants=(tf.TensorShape([]), tf.TensorShape([None])),
    )
    return x * tf.stop_gradient(tf.reduce_sum(ones)) / 4


class GrowingLayer(keras.layers.Layer):
    def call(self, x):
        return growing_loop(x)


class GrowingConstraint(keras.constraints.Constraint):
    def __call__(self, weight):
        return growing_loop(weight)


def failing_forward():
    return keras.Sequential([keras.Input((6,)), dense(3, 1), GrowingLayer(), dense(1, 2)])


def failing_update():
    return keras.Sequential([keras.Input((6,)), dense(1, 1, kernel_constraint=GrowingConstraint())])


def train(model, **options):
    history = fit(compiled(model, **options), some_data(16))
    return [history["loss"], history["mae"], *model.get_weights()]


def expected(build):
    return plain_reference(build.__name__, lambda: train(build(), jit_compile=False))


def assert_falls_back(model, reference, **options):
    with recording() as traces:
        assert_close(train(model, jit_compile=True, **options), reference)
    assert traces.failures


def check_three_steps(function, device="CPU:0"):
    """Checks that a compiled step changes its variable once in each call."""
    with tf.device(device):
        total = ResourceVariable(tf.zeros([2, 2]))  # no strategy mirrors it

    @tf.function(autograph=False)
    def step(x):
        with tf.device(device):
            return run_compiled(
                lambda: total.assign_add(function(x)) + 1, [device], "auto", pytest.fail
            )

    x = tf.ones([2, 2])
    for count in (1, 2, 3):
        assert_close(step(x), count * function(x) + 1)
