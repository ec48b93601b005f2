"""Local variables where Horovod's own results would let the ranks diverge."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist.horovod.tensorflow as hvd
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.errors import UnsupportedError

TWO = Layout(2, 1, "tensorflow")


@on_ranks(TWO)
def test_ranks_may_have_different_numbers_of_local_variables():
    hvd.init()
    local = [tf.Variable(tf.zeros(3)) for _ in range(2 * hvd.rank())]
    shared = tf.Variable(0.0)
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0))
    for variable in local:
        optimizer.register_local_var(variable)
    gradients = [*map(tf.ones_like, local), tf.constant(1.0 + hvd.rank())]
    tf.function(lambda: optimizer.apply_gradients(zip(gradients, [*local, shared])))()
    assert shared.numpy() == -1.5
    assert [variable.numpy().tolist() for variable in local] == [[-0.5] * 3] * len(local)


@on_ranks(TWO)
def test_an_optimizer_neither_reduces_nor_scales_what_a_tape_has_kept_local():
    hvd.init()
    for registers_twice in (False, True):
        own, shared = tf.Variable(0.0), tf.Variable(0.0)
        with hvd.DistributedGradientTape(tf.GradientTape()) as tape:
            loss = -(hvd.rank() + 1) * (own + shared)
        tape.register_local_source(own)
        gradients = [2 * gradient for gradient in tape.gradient(loss, [own, shared])]
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0))
        if registers_twice:
            optimizer.register_local_var(own)
        optimizer.apply_gradients(zip(gradients, [own, shared]))
        assert (own.numpy(), shared.numpy()) == (hvd.rank() + 1, 3)


@pytest.mark.every_stack
@on_ranks(TWO)
def test_all_ranks_skip_a_step_in_which_a_local_gradient_overflows():
    hvd.init()
    own, shared = tf.Variable(0.0), tf.Variable(0.0)
    inner = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0))
    inner.register_local_var(own)
    optimizer = keras.mixed_precision.LossScaleOptimizer(inner)
    for slope, is_skipped in (((1.0, np.inf)[hvd.rank()], True), (1.0, False)):
        optimizer.apply_gradients([(tf.constant(slope), own), (tf.constant(1.0), shared)])
        assert (own.numpy() == 0) == (shared.numpy() == 0) == is_skipped


@on_ranks(TWO)
def test_a_local_variable_does_not_hide_a_second_sum():
    hvd.init()
    own, shared = tf.Variable(tf.zeros(3)), tf.Variable(0.0)
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), op=hvd.Sum)
    optimizer.register_local_var(own)
    clipped = tf.minimum(hvd.allreduce(1.0, op=hvd.Sum), 9.0)
    with refused(UnsupportedError, op="Sum"):
        optimizer.apply_gradients([(tf.ones(3), own), (clipped, shared)])
