"""A segment on which only XLA's compiler fails runs uncompiled, wherever in a step it is."""

import logging
from unittest import mock

import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close
from tests.support.xla.fallback import (
    assert_falls_back,
    check_three_steps,
    expected,
    failing_forward,
    failing_update,
    growing_loop,
    train,
)
from tests.support.xla.programs import recording
from tfdist._compat.keras_version import KERAS_3
from tfdist.pipeline import PipelineModel
from tfdist.xla import fallback
from tfdist.xla.compiler import run_compiled


def shape_from_a_function(x):
    length = tf.function(lambda x: tf.cast((x @ x)[0, 0], tf.int32), autograph=False)(x)
    return x * tf.reduce_max(tf.ones([length, 2]))


@pytest.mark.essential
@pytest.mark.every_stack
@pytest.mark.parametrize(
    ("function", "num_trials", "num_failures"),
    [(tf.tanh, 0, 0), (tf.math.digamma, 1, 0), (growing_loop, 1, 1), (shape_from_a_function, 1, 1)],
)
def test_only_a_unverified_segment_is_tried_and_only_once(
    function, num_trials, num_failures, caplog
):
    fallback._log_failure.cache_clear()
    run = fallback._Trial._execute
    with (
        mock.patch.object(fallback._Trial, "_execute", autospec=True, side_effect=run) as trial,
        caplog.at_level(logging.INFO, "tfdist"),
    ):
        check_three_steps(function)
    assert trial.call_count == num_trials
    assert caplog.text.count("runs uncompiled") == num_failures


@pytest.mark.slow
def test_a_trial_does_not_advance_a_generator():
    def draws(jit):
        generator = tf.random.Generator.from_seed(1, alg="philox")

        @tf.function(autograph=False)
        def step():
            return run_compiled(lambda: generator.normal([2, 2]), ["CPU:0"], jit, pytest.fail)

        return [step(), step()]

    with recording() as traces:
        assert_close(draws("auto"), draws(True))
    assert traces.fallbacks()


def test_a_trial_without_memory_leaves_the_segment_compiled():
    error = tf.errors.ResourceExhaustedError(None, None, "out of memory")
    with mock.patch.object(fallback, "execute") as execute, recording() as traces:
        execute.quick_execute.side_effect = error
        check_three_steps(tf.math.lgamma)
    execute.quick_execute.assert_called_once()
    assert not traces.failures


def test_large_inputs_are_not_copied_for_a_trial(monkeypatch):
    monkeypatch.setattr(fallback, "_MAX_TRIAL_ELEMENTS", 7)
    with mock.patch.object(fallback._Trial, "_copy_to_device") as copy, recording() as traces:
        check_three_steps(tf.atan)
    assert traces.fallbacks()
    copy.assert_not_called()


@pytest.mark.slow
def test_a_pipeline_stage_falls_back():
    model = PipelineModel(failing_forward(), ["CPU:0"] * 2, "gpipe", 2, [1, 2])
    assert_falls_back(model, expected(failing_forward))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_one_rank_of_a_pipeline_falls_back_alone():
    reference = expected(failing_forward)
    strategy = tfdist.HierarchicalStrategy(pipelined=2)
    with strategy.scope(), recording() as traces:
        model = PipelineModel(failing_forward(), 1, "1f1b", 2, [1, 2])
        assert_close(train(model, jit_compile=True), reference)
    assert bool(traces.failures) == bool(traces.fallbacks()) == (strategy.rank == 1)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 raises for jit_compile=True")
@on_ranks(Layout(2, 2, "mpi"))
def test_an_update_and_a_loop_of_steps_fall_back():
    with_update = expected(failing_update)
    with_forward = expected(failing_forward)
    with tfdist.HierarchicalStrategy().scope():
        assert_falls_back(failing_update(), with_update)
        assert_falls_back(failing_forward(), with_forward, steps_per_execution=2)
