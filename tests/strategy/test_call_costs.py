"""The work that tfdist adds to loading, saving and resetting metrics, in operations and bytes."""

import collections
import contextlib
import tempfile
import tracemalloc

import numpy as np
import pytest
import tensorflow as tf
from tensorflow.python.framework import op_callbacks

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.errors import RankMismatchError
from tfdist.integration.write_once import write_once

TWO = Layout(2, 1, "mpi")


@contextlib.contextmanager
def counted_operations():
    counts = collections.Counter()

    def count(op_type, *args, **kwargs):
        counts[op_type] += 1

    op_callbacks.add_op_callback(count)
    try:
        yield counts
    finally:
        op_callbacks.remove_op_callback(count)


@pytest.mark.every_stack
@on_ranks(TWO)
def test_an_assignment_is_recorded_by_two_reads():
    strategy = tfdist.distribute()
    table = tf.Variable(tf.ones((50, 50)), trainable=False, name="table")
    step = tfdist.data_parallel(lambda x: tf.reduce_mean(table[0, 0] * x))
    step(tf.ones(4))
    value = tf.fill((50, 50), 2.0 + strategy.rank)
    with counted_operations() as counts:
        table.assign(value)
    assert counts == {"AssignVariableOp": 1, "ReadVariableOp": 2}
    with pytest.raises(RankMismatchError, match="table"):
        step(tf.ones(4))


@pytest.mark.every_stack
@on_ranks(TWO)
def test_the_state_of_a_metric_is_assigned_once():
    tfdist.distribute()
    total = tf.Variable(
        0,
        trainable=False,
        synchronization=tf.VariableSynchronization.ON_READ,
        aggregation=tf.VariableAggregation.SUM,
    )
    with counted_operations() as counts:
        result = total.assign(7)
    assert counts["AssignVariableOp"] == 2  # this rank's copy, and the sum over all ranks
    assert int(result) == int(total) == 7


@pytest.mark.every_stack
@on_ranks(TWO)
def test_ranks_compare_what_they_save_without_copying_it():
    strategy = tfdist.distribute()
    weights = np.ones(2**24, "float32")
    variable = tf.Variable(weights)
    with tempfile.TemporaryDirectory() as folder:
        tracemalloc.start()
        try:
            write_once(strategy, [variable], f"{folder}/model", "save", list)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < weights.nbytes / 2
