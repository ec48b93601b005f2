"""Steps that depend on the global batch give one process's values on GPUs."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.gpu.cases import CASES
from tests.gpu.launch import on_gpus
from tests.gpu.training import distribute
from tests.programs.small_steps import check_small_steps, EXPECTED
from tests.support.gpu.features import layout_of
from tests.support.step.global_batch.custom_steps import check_masked_dataset
from tests.support.step.global_batch.data_parallel import decorate, train
from tests.support.step.global_batch.initializers import check_created_variable
from tests.support.steps import assert_as_one_process, reports_of, X
from tests.support.training import dense


def check_on_rank(layout, skipped_half):
    distribute(CASES["plain"], layout)
    check_small_steps(skip=list(EXPECTED)[skipped_half::2], jit_compile=False)


# All programs in one job would take about as long as its timeout.
@pytest.mark.parametrize("skipped_half", [0, 1])
@pytest.mark.parametrize("layout", [layout_of("2x1"), layout_of("2x2")], ids=str)
def test_small_steps_equal_one_process(layout, skipped_half):
    on_gpus(layout, check_on_rank, layout, skipped_half)


def test_masks_stay_on_shards():
    on_gpus(layout_of("2x2"), check_masked_dataset)


def test_a_step_may_create_a_variable():
    on_gpus(layout_of("2x2"), check_created_variable)


def fit_with_short_last_batch():
    """The shards of the full batch are equal, so that their statistics are the global ones."""
    x = np.random.default_rng(0).normal(size=(35, 3, 2)).astype("float32")
    x = np.concatenate([x[:32], x])
    layers = [dense(2, 1), keras.layers.BatchNormalization(momentum=0.5), dense(2, 2)]
    model = keras.Sequential([keras.Input((3, 2)), *layers])
    model.compile(keras.optimizers.SGD(0.05), "mse")
    model.fit(x, x, 64, epochs=2, shuffle=False, verbose=0)
    return dict(enumerate(model.get_weights()))


def check_short_last_batch():
    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "short last batch on GPUs", fit_with_short_last_batch)


@pytest.mark.parametrize("layout", [layout_of("1x2"), layout_of("2x1")], ids=str)
def test_batch_normalization_of_a_short_last_batch(layout):
    on_gpus(layout, check_short_last_batch)


def descend_through_python():
    def scale(rows, factors):
        scaled = tf.py_function(lambda x, w: tf.tanh(x * w), [rows, factors], rows.dtype)
        return tf.ensure_shape(scaled, rows.shape)

    function = tfdist.per_sample(scale) if tf.distribute.has_strategy() else scale
    weights = tf.Variable([1.0, 2.0, 3.0, 4.0])

    @decorate
    def step(x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(function(x, weights))
        weights.assign_sub(tape.gradient(loss, weights))
        return loss

    losses = [step(tf.constant(X[:size])) for size in (7, 3)]
    return {"losses": np.array(losses), "weights": weights.numpy()}


def check_decorators():
    strategy = tfdist.HierarchicalStrategy()
    assert "(NCCL)" in strategy.gradient_path
    assert_as_one_process(strategy, "per sample on GPUs", descend_through_python)
    assert {(report.mode, *report.gathers) for report in reports_of(strategy)} == {("partitioned",)}
    assert_as_one_process(strategy, "compiled", lambda: train(jit=True))


def test_data_parallel_and_per_sample():
    on_gpus(layout_of("2x2"), check_decorators)
