"""The decorator for hand-written steps."""

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.step.global_batch.data_parallel import train
from tests.support.steps import assert_as_one_process, replicas, X
from tfdist.errors import UnsupportedStepError, UsageError


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_a_method_with_other_arguments_than_samples():
    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "data parallel", train)

    with strategy.scope():
        assert tfdist.data_parallel(lambda x: tf.shape(x)[0] * replicas())(X) == len(X)
        outside = replicas()
        with pytest.raises(UnsupportedStepError, match="num_replicas_in_sync"):
            tfdist.data_parallel(lambda x: tf.reduce_mean(x) / outside)(X)
        shards = strategy.experimental_distribute_values_from_function(lambda _: tf.constant(X))
        with pytest.raises(UsageError, match="takes the global batch"):
            tfdist.data_parallel(tf.reduce_mean)(shards)
        with tf.GradientTape(), pytest.raises(UsageError, match="from outside"):
            tfdist.data_parallel(tf.reduce_mean)(X)
        count = tf.function(lambda x: tf.shape(x)[0], input_signature=[tf.TensorSpec([None, 4])])
        assert tfdist.data_parallel(count)(x=X) == len(X)
    assert tfdist.data_parallel(lambda x: 2 * x)(tf.constant(2)) == 4


@pytest.mark.slow
@on_ranks(Layout(1, 1), Layout(3, 1, "mpi"))
def test_with_xla():
    assert_as_one_process(tfdist.HierarchicalStrategy(), "compiled", lambda: train(jit=True))


@on_ranks(Layout(2, 1, "mpi"))
def test_a_result_of_unknown_rank_and_a_step_without_a_batch():
    tfdist.distribute()
    sort_rows = tfdist.per_sample(lambda x: tf.numpy_function(np.sort, [x], x.dtype))
    np.testing.assert_array_equal(tfdist.data_parallel(sort_rows)(X), np.sort(X))

    batches = iter(tf.data.Dataset.from_tensors(X))
    result = tfdist.data_parallel(lambda: next(batches) @ tf.ones((4, 1)))()
    np.testing.assert_allclose(result, X.sum(1, keepdims=True), atol=1e-6)
