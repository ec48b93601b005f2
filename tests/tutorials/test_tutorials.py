"""The programs of this folder give on several ranks what they give on one process."""

import importlib
import warnings

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference

# What Keras says of these programs also without a strategy.
KERAS_WARNS = ("`shuffle=True` was passed", "(?s).*does not support masking")


def run(program, strategy):
    with warnings.catch_warnings():
        for message in KERAS_WARNS:
            warnings.filterwarnings("ignore", message)
        return [np.asarray(value, "float64") for value in tf.nest.flatten(program.train(strategy))]


def assert_as_one_process(*names):
    for name in names:
        program = importlib.import_module(f"tests.tutorials.{name}")
        expected = plain_reference(
            ("tutorial", name), lambda program=program: run(program, tf.distribute.get_strategy())
        )
        actual = run(program, tfdist.HierarchicalStrategy())
        assert len(actual) == len(expected), name
        for mine, other in zip(actual, expected, strict=True):
            np.testing.assert_allclose(mine, other, rtol=1e-4, atol=1e-5, err_msg=name)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_loops_of_ones_own():
    assert_as_one_process("custom_loop", "gan", "distributed_input")


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_steps_of_ones_own():
    assert_as_one_process("custom_step", "distillation", "siamese", "autoencoder", "other_steps")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_fit():
    assert_as_one_process("distributed_fit", "multi_worker_fit", "transfer_learning", "time_series")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_text_and_tables():
    assert_as_one_process("text_with_masks", "tagging", "structured_data")
