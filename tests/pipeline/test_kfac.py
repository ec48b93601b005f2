"""K-FAC in pipelines: synchronous schedules against the plain model, asynchronous ones against
NumPy.
"""

import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.combinations import (
    DATA,
    FOUR,
    INTERLEAVED,
    resumed,
    staged,
    tied,
    trained,
    TWO,
)
from tests.support.pipeline.kfac import kfac, Preconditioned
from tests.support.pipeline.microbatches import pipeline
from tests.support.pipeline.pipeline_model import assert_close, compiled
from tests.support.pipeline.prediction import tanh_chain
from tests.support.references import tfdist_reference
from tests.support.training import dense, init, some_data
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation
from tfdist.pipeline import PipelineModel
from tfdist.sync import LocalSGD


def scaled():
    return LossScaleOptimizer(kfac(), 4.0, 3)


class Positions(keras.layers.Layer):
    def build(self, shape):
        self.table = keras.layers.Embedding(*shape[1:], embeddings_initializer=init(5))
        self.table.build(shape[1:2])

    def call(self, x):
        return x + self.table(tf.range(x.shape[1]))


def of_all_blocks():
    layers = keras.layers
    tokens = keras.Input((4,), dtype="int32")
    twice = dense(4, 3, activation="tanh")
    x = layers.Reshape((2, 2, 3))(
        Positions()(layers.Embedding(9, 3, embeddings_initializer=init(1))(tokens))
    )
    x = layers.Flatten()(layers.Conv2D(2, (1, 2), kernel_initializer=init(2))(x))
    return keras.Model(tokens, dense(1, 4)(twice(twice(x))))


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_uneven_microbatches_have_the_factors_of_their_batch():
    arguments = {
        "data": (np.random.default_rng(0).integers(9, size=(15, 4), dtype="int32"), DATA[1][:15]),
        "batch_size": 5,
    }
    model = compiled(PipelineModel(of_all_blocks(), 2, "1f1b", 2, [6, 2], recompute=True), scaled())
    assert_close(
        trained(model, **arguments), trained(compiled(of_all_blocks(), kfac()), **arguments)
    )


@pytest.mark.slow
@on_ranks(Layout(1))
def test_asynchronous_stages_divide_the_bound():
    assert_close(
        trained(pipeline(3, "spectrain", 2, scaled())),
        Preconditioned(3, "spectrain").trained(DATA, 2),
    )


@pytest.mark.slow
@on_ranks(FOUR)
def test_sharded_stages_with_a_tied_layer_accumulation_and_xla():
    def optimizer():
        return LossScaleOptimizer(GradientAccumulation(kfac(), 2), 4.0, 3)

    arguments = {"data": some_data(35), "batch_size": 5}
    expected = tfdist_reference(
        "tied K-FAC",
        lambda: trained(compiled(tied(4), GradientAccumulation(kfac(), 2)), **arguments),
    )
    strategy = tfdist.HierarchicalStrategy(pipelined=2, shard_optimizer=True)
    assert_close(
        trained(staged(strategy, optimizer, "gpipe", (2, 2), tied, jit_compile=True), **arguments),
        expected,
    )
    assert_close(
        trained(staged(strategy, kfac, "spectrain")),
        Preconditioned(2, "spectrain").trained(INTERLEAVED, 2),
    )


@pytest.mark.slow
@on_ranks(TWO)
def test_resuming_over_ranks_of_which_the_first_has_no_factors():
    def build(layers):
        return keras.Sequential([keras.Input((6,)), keras.layers.PReLU(), dense(1, 1)])

    expected = tfdist_reference("K-FAC after PReLU", lambda: trained(compiled(build(2), kfac())))
    assert_close(
        resumed(staged(tfdist.HierarchicalStrategy(pipelined=2), kfac, build=build)), expected
    )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_whole_sharded_pipelines_with_an_empty_shard():
    expected = tfdist_reference(
        "K-FAC of two layers", lambda: trained(compiled(tanh_chain(2), kfac()), data=some_data(9))
    )
    strategy = tfdist.HierarchicalStrategy(pipelined=True, shard_optimizer=True)
    assert_close(trained(staged(strategy, kfac), data=some_data(9)), expected)


@pytest.mark.slow
@on_ranks(FOUR, Layout(2, 2, "mpi"))
def test_local_steps_of_one_host_are_those_of_all_ranks():
    options = (
        {"pipelined": 2, "shard_optimizer": "hosts"}
        if os.environ["OMPI_COMM_WORLD_SIZE"] == "4"
        else {"pipelined": True}
    )
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(7, scope="hosts"), **options)
    assert_close(
        trained(staged(strategy, kfac, "spectrain")),
        Preconditioned(2, "spectrain").trained(INTERLEAVED, 2),
    )


@on_ranks(Layout(1))
def test_factors_stay_due_after_an_overflow():
    """Without inverses, the first update changes nothing."""
    model = pipeline(2, "stash", 1, LossScaleOptimizer(GradientAccumulation(kfac(), 1), 64.0))
    trained(model, data=(DATA[0][:4], DATA[1][:4] * np.nan), epochs=1)
    arguments = {"data": some_data(4), "epochs": 1}
    expected = Preconditioned(2, "stash")
    expected.train(*arguments["data"], 2)
    assert_close(trained(model, **arguments), [w for stage in expected.w for w in stage])
