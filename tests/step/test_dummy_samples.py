"""A replica without samples computes on a copy of another's, which must count for nothing."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.step import dummy_programs
from tests.step.plain_keras import assert_matches_plain_keras
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference


@pytest.mark.slow
@pytest.mark.every_stack(only=["none-1x2"])
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_fit_evaluate_predict_and_a_custom_step():
    assert_matches_plain_keras(dummy_programs.run, "methods", "custom_step")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_per_rank_data_composite_inputs_and_eager_steps():
    assert_matches_plain_keras(dummy_programs.run, "composite", "eager")
    assert_matches_plain_keras(
        dummy_programs.run, "per_rank", "per_rank_pairs", partition_steps=False
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_pipeline_stage_gets_no_empty_microbatch():
    expected = plain_reference("dummy stages", lambda: dummy_programs.run("stages"))["stages"]
    with tfdist.HierarchicalStrategy(pipelined=True, loss_reduction="mean").scope():
        keras.utils.set_random_seed(0)
        actual = dummy_programs.stages(
            lambda model: tfdist.pipeline.PipelineModel(model, ["CPU:0", "CPU:0"], "gpipe", 1)
        )
    for array, reference in zip(actual, expected, strict=True):
        np.testing.assert_allclose(array, reference, rtol=1e-4)


def train_with_local_steps():
    """Returns the weights and logs, and the size of each batch that the model was called on."""
    sizes = []

    def record_size(x):
        tf.numpy_function(lambda array: sizes.append(len(array)), [x], [])
        return x

    keras.utils.set_random_seed(0)
    hidden = keras.layers.Dense(2, record_size, kernel_regularizer="l2")
    model = keras.Sequential([keras.Input((2,)), hidden, keras.layers.BatchNormalization()])
    model.compile(keras.optimizers.SGD(0.1, 0.9), "mse", metrics=["mae"])
    x = np.random.default_rng(0).normal(size=(13, 2)).astype("float32")
    history = model.fit(x, x, batch_size=6, epochs=2, shuffle=False, verbose=0).history
    return [*model.get_weights(), *history.values()], sizes


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_local_step_computes_on_an_earlier_sample_which_changes_nothing():
    tfdist.distribute(sync=tfdist.sync.LocalSGD(2), sync_batch_norm=False)
    actual, sizes = train_with_local_steps()
    assert sizes == [3, 3, 1] * 2
    with mock.patch("tfdist.step.empty_shards.can_copy", return_value=False):
        expected, _ = train_with_local_steps()
    for array, reference in zip(actual, expected, strict=True):
        np.testing.assert_allclose(array, reference, atol=1e-6, equal_nan=False)
