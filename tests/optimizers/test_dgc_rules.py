"""DGC with flushed momentum, and with the trust ratios of LARS."""

import os
import socket
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.optimizers.common import apply, some_gradients, some_variables
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.optimizers.dgc import gradients_of, make, SHAPE, state_of, step_under
from tests.support.training import (
    assert_equal_on_all_ranks,
    assert_same_training,
    mlp,
    some_data,
    train_ours,
)
from tfdist import callbacks, HierarchicalStrategy
from tfdist._compat.variables import copies
from tfdist.errors import CheckpointError, UnsupportedError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, LARS
from tfdist.optimizers.sketch import count_sketch

RATES = keras.optimizers.schedules.ExponentialDecay(0.5, 1, 0.8)
# The sample is all 600 elements, so the selection is exact.
SPARSITY = 0.9375
SENT = 38
DENSE_STEPS = 2
WITH_LARS = {"trust_coefficient": 0.2, "weight_decay": 0.1}


def twin(steps, nesterov, flush_momentum=False, trust_coefficient=None, weight_decay=0.0, m=0.9):
    """The weights after two dense steps and some sparse ones, given the gradients by step, rank and
    element.
    """
    w = np.ones(steps.shape[2])
    shared = 0.0
    u = np.zeros(steps.shape[1:])
    v = np.zeros(steps.shape[1:])
    for number, g in enumerate(steps):
        rate = float(RATES(number))
        is_dense = number < DENSE_STEPS
        total = g.sum(0)
        if trust_coefficient:
            norm = np.linalg.norm(
                total if is_dense or len(g) == 1 else count_sketch(tf.constant(total))
            )
            rate *= trust_coefficient / (norm / np.linalg.norm(w) + weight_decay)
            known = rate * (is_dense * total + weight_decay * w)
            shared = m * shared + known
            w -= known + m * shared if nesterov else shared
            g = (not is_dense) * rate * g
            rate = 1.0
        u = m * u + g
        v += rate * (g + m * u if nesterov else u)
        is_sent = abs(v) >= np.sort(abs(v))[:, 0 if is_dense else -SENT, None]
        if not is_dense:
            v += flush_momentum * is_sent * rate * u * m ** (1 + nesterov) / (1 - m)
            u[is_sent] = 0
        w -= (is_sent * v).sum(0)
        v[is_sent] = 0
    return w.reshape(SHAPE)


def ramped(first, **rule):
    return make(
        learning_rate=RATES, sparsity=SPARSITY, rampup=(first,), rampup_steps=DENSE_STEPS, **rule
    )


@pytest.mark.essential
@pytest.mark.parametrize("nesterov", [False, True])
@pytest.mark.parametrize(
    "rule", [{"flush_momentum": True}, WITH_LARS, {"flush_momentum": True, **WITH_LARS}]
)
def test_equals_its_twin(rule, nesterov):
    w = tf.Variable(tf.ones(SHAPE))
    optimizer = ramped(0.0, nesterov=nesterov, **rule)
    steps = gradients_of(0, 7)
    for gradient in steps:
        apply(optimizer, [gradient], [w])
    np.testing.assert_allclose(
        w.numpy(), twin(np.reshape(steps, (7, 1, -1)), nesterov, **rule), atol=2e-5
    )


@pytest.mark.slow
@pytest.mark.parametrize(("nesterov", "values"), [(False, "float32"), (True, "float16")])
def test_each_gradient_moves_the_weights_as_far_as_with_momentum_sgd(nesterov, values):
    w = tf.Variable(tf.zeros(SHAPE))
    steps = gradients_of(1, 5)
    optimizer = make(
        learning_rate=0.1,
        momentum=0.8,
        sparsity=0.75,
        nesterov=nesterov,
        values=values,
        flush_momentum=True,
    )
    for gradient in [*steps, *[tf.zeros(SHAPE)] * 12]:
        apply(optimizer, [gradient], [w])
    np.testing.assert_allclose(w.numpy(), -0.1 * np.sum(steps, 0) / (1 - 0.8), atol=1e-5)


@pytest.mark.slow
def test_a_long_run_converges_and_leaves_no_residual():
    w = tf.Variable(tf.zeros(SHAPE))
    (target,) = gradients_of(2, 1)
    optimizer = make(learning_rate=0.001, sparsity=0.99, flush_momentum=True)
    optimizer.build([w])
    step = tf.function(lambda: apply(optimizer, [w - target], [w])).get_concrete_function()
    for _ in range(2000):
        step()
    np.testing.assert_allclose(w.numpy(), target, atol=1e-4)
    np.testing.assert_allclose(state_of(optimizer, w), 0, atol=1e-4)


@pytest.mark.slow(except_for=["settings1-stages0", "settings1-stages2"])
@pytest.mark.parametrize(
    "stages", [{"sparsity": 0.0}, {"rampup": (0.0,), "flush_momentum": True}, {"dense_below": 100}]
)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {
            "nesterov": True,
            "epsilon": 0.1,
            "exclude_from_layer_adaptation": ["head"],
            "weight_decay_multipliers": {"bias": 9.0},
        },
    ],
)
def test_with_nothing_held_back_it_is_lars_bit_for_bit(stages, settings):
    settings = {"learning_rate": RATES, "trust_coefficient": 0.1, **settings}
    ours = some_variables()
    theirs = some_variables()
    dgc = make(**stages, **settings)
    lars = LARS(**settings)
    dgc = DGC.from_config(dgc.get_config())
    for step in range(4):
        apply(dgc, some_gradients(ours, step), ours)
        apply(lars, some_gradients(theirs, step), theirs)
    for mine, other in zip(ours, theirs, strict=True):
        np.testing.assert_array_equal(mine.numpy(), other.numpy())


@pytest.mark.slow
def test_a_dense_stage_sends_what_a_sparse_one_has_left():
    w = tf.Variable(tf.zeros((3, 3)))
    (gradient,) = gradients_of(4, 1, (3, 3))
    optimizer = make(
        momentum=0.5, rampup=(0.0,), flush_momentum=True, trust_coefficient=0.1, weight_decay=0.0
    )
    optimizer.iterations.assign(optimizer.rampup_steps)
    apply(optimizer, [gradient], [w])  # the trust ratio of zero weights is 1
    optimizer.iterations.assign(0)
    for _ in range(8):
        apply(optimizer, [0 * gradient], [w])
    np.testing.assert_allclose(w.numpy(), -2 * gradient, rtol=1e-6)


def test_embeddings_have_no_trust_ratio_as_in_lars():
    gradient = tf.IndexedSlices(
        tf.constant([[1.0, 2.0], [3.0, 4.0]]), tf.constant([3, 7]), tf.constant([10, 2])
    )
    ours = tf.Variable(tf.ones((10, 2)))
    theirs = tf.Variable(tf.ones((10, 2)))
    apply(make(sparsity=0.5, **WITH_LARS), [gradient], [ours])
    apply(LARS(1.0, **WITH_LARS), [gradient], [theirs])
    np.testing.assert_array_equal(ours.numpy(), theirs.numpy())


def test_keras_cannot_exclude_variables_from_the_decay_of_lars():
    make(weight_decay=0.1).exclude_from_weight_decay(var_names=["bias"])
    with refused(UnsupportedError, var_names=["bias"]):
        make(**WITH_LARS).exclude_from_weight_decay(var_names=["bias"])


@pytest.mark.slow
def test_a_checkpoint_of_another_rule_is_refused(tmp_path):
    def fit(epochs, **rule):
        model = mlp()
        model.compile(make(**rule), "mse", run_eagerly=True)
        model.fit(
            *some_data(8),
            epochs=epochs,
            shuffle=False,
            verbose=0,
            callbacks=[callbacks.CheckpointAndResume(tmp_path)],
        )

    fit(1, flush_momentum=True)
    for rule in ({}, WITH_LARS):
        with pytest.raises(CheckpointError, match="finished run with other settings"):
            fit(1, **rule)
        with refused(CheckpointError, saved_shape=()):
            fit(2, **rule)


@pytest.mark.parametrize("shape", [(3, 5), (256, 128), (500, 300)])
def test_the_sketch_keeps_the_norm_of_structured_gradients(shape):
    noise = np.random.default_rng(0).normal(size=shape)
    column = noise * (np.arange(shape[1]) == 1)
    row = noise * (np.arange(shape[0]) == 1)[:, None]
    for x in (noise, np.ones(shape), np.outer(noise[:, 0], noise[0]), column, row):
        assert np.linalg.norm(count_sketch(tf.constant(x))) == pytest.approx(
            np.linalg.norm(x), rel=0.25
        )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_on_ranks_it_equals_its_twin():
    check_twin(HierarchicalStrategy(), {"nesterov": True}, {"nesterov": False, **WITH_LARS})


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_compression_leaves_the_sketch_exact():
    with mock.patch.object(socket, "gethostname", return_value=f"host-{os.getpid()}"):
        strategy = HierarchicalStrategy(compression="int8")
    assert strategy.extended.group.compresses
    check_twin(strategy, {"nesterov": True, **WITH_LARS})


def check_twin(strategy, *rules):
    steps = gradients_of(3, 7, (strategy.num_replicas_in_sync, *SHAPE))
    by_rank = np.reshape(steps, (7, strategy.size, -1, np.prod(SHAPE))).sum(2)
    for rule in rules:
        with strategy.scope():  # with two ranks or more, a sparsity of 0.5 is all-reduced densely
            w = tf.Variable(tf.ones(SHAPE))
            optimizer = ramped(0.5, flush_momentum=True, **rule)
            optimizer.build([w])
        step = step_under(strategy, optimizer, w)
        for gradients in steps:
            step(gradients)
        for copy in copies(w):
            np.testing.assert_allclose(
                copy.numpy(), twin(by_rank, flush_momentum=True, **rule), atol=5e-5
            )
            assert_equal_on_all_ranks(strategy, [copy.numpy()])


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_fit_with_schedules_loss_scaling_uneven_batches_and_xla():
    strategy = HierarchicalStrategy(algorithm="binary_blocks")

    def fit(optimizer, jit=False, **settings):
        def scaled():
            return LossScaleOptimizer(optimizer(learning_rate=0.1, **WITH_LARS, **settings))

        arguments = {
            "batch_size": 8,
            "epochs": 2,
            "callbacks": [callbacks.LearningRateWarmup(1), callbacks.CosineAnnealing(2)],
        }
        return train_ours(
            strategy,
            mlp,
            some_data(32),
            fit=arguments,
            optimizer=scaled,
            loss=lambda: "mse",
            jit_compile=lambda: jit,
        )

    assert_same_training([fit(make, sparsity=0.5), fit(LARS)], 1e-6)
    sparse = [
        fit(make, jit, rampup=(0.5,), rampup_steps=2, dense_below=10, flush_momentum=True)
        for jit in (True, False)
    ]
    assert_same_training(sparse)
    assert_equal_on_all_ranks(strategy, sparse[0][0].get_weights())
