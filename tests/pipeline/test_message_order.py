"""A rank sends the messages of a pipeline's step one at a time, in program order."""

import itertools
import os
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import on_ranks
from tests.support.pipeline.combinations import FOUR, INTERLEAVED, staged, trained
from tests.support.pipeline.kfac import kfac, Preconditioned
from tests.support.pipeline.pipeline_model import assert_close
from tests.support.step.single_thread import ancestors
from tests.support.training import dense
from tfdist.graph.traversal import called_graphs
from tfdist.optimizers import GradientAccumulation
from tfdist.sync import LocalSGD


def with_batch_normalization(layers):
    normalization = keras.layers.BatchNormalization
    return keras.Sequential(
        [keras.Input((6,)), dense(4, 1), normalization(), normalization(), dense(1, 2)]
    )


def messages_of(graph):
    """Returns the operations that send or receive, themselves or in a branch."""
    return [
        op
        for op in graph.get_operations()
        if op.type == "PyFunc" or any(map(messages_of, called_graphs(op)))
    ]


@pytest.mark.essential
@on_ranks(FOUR)
def test_accumulated_gradients_and_statistics_are_reduced_one_after_another():
    """Both use the subgroup of a stage's replicas, the gradients within a branch."""
    tf.config.threading.set_inter_op_parallelism_threads(4)
    model = staged(
        tfdist.HierarchicalStrategy(pipelined=2, sync_batch_norm=False),
        lambda: GradientAccumulation(keras.optimizers.Adam(), 2),
        balance=(2, 2),
        build=with_batch_normalization,
    )
    graphs = set()
    numpy_function = tf.numpy_function

    def record_graph(*args, **kwargs):
        if kwargs.get("name") == "from_a_stage":
            graphs.add(tf.compat.v1.get_default_graph())
        return numpy_function(*args, **kwargs)

    with mock.patch.object(tf, "numpy_function", record_graph):
        trained(model)

    assert any(op.type == "If" for graph in graphs for op in messages_of(graph))
    for graph in graphs:
        for earlier, later in itertools.pairwise(messages_of(graph)):
            assert earlier in ancestors(later), (earlier.name, later.name)


@pytest.mark.slow
@on_ranks(FOUR)
def test_ranks_with_one_thread_begin_with_the_same_subgroup():
    num_threads = 2 if os.environ["OMPI_COMM_WORLD_RANK"] == "0" else 1
    tf.config.threading.set_inter_op_parallelism_threads(num_threads)
    strategy = tfdist.HierarchicalStrategy(
        sync=LocalSGD(7, scope="hosts"), pipelined=2, shard_optimizer="hosts"
    )
    assert_close(
        trained(staged(strategy, kfac, "spectrain")),
        Preconditioned(2, "spectrain").trained(INTERLEAVED, 2),
    )
