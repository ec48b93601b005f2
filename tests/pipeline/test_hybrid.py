"""Pipelines under a strategy: one in each process."""

import os
import socket

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.hybrid import L, with_statistics
from tests.support.pipeline.pipeline_model import assert_close, chain, compiled, fit, fit_plain
from tests.support.references import plain_reference, tfdist_reference
from tests.support.training import dense, some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import UnsupportedError
from tfdist.pipeline import pipeline_model, PipelineModel


def pipelined(build=chain, schedule="gpipe", optimizer=None):
    strategy = tfdist.HierarchicalStrategy(pipelined=True, sync_batch_norm=False)
    with strategy.scope():
        model = compiled(PipelineModel(build(), None, schedule, 2, "parameters"), optimizer)
    return strategy, model


def weights_and_logs(model, data, **arguments):
    """The weights after training, and the logs."""
    history = fit(model, data, **arguments)
    return getattr(model, "model", model).get_weights(), history


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), Layout(2, 2, "horovod"))
def test_gpipe_is_one_process_with_the_same_global_batch():
    data = some_data(samples=40)  # the last batch has 8 samples of 16
    strategy, model = pipelined()
    assert (strategy.num_replicas_in_sync, strategy.devices) == (2, ["CPU:0", "CPU:1"])
    mine = fit(model, data, batch_size=16, validation_data=data)

    def one_process():
        plain = compiled(chain())
        return *weights_and_logs(plain, data, batch_size=16, validation_data=data), plain.predict(
            data[0], verbose=0
        )

    weights, expected, predicted = plain_reference("gpipe", one_process)
    assert_close(model.model.get_weights(), weights)
    for name, values in expected.items():
        np.testing.assert_allclose(mine[name], values, rtol=1e-4, err_msg=name)
    np.testing.assert_allclose(model.predict(data[0], verbose=0), predicted, atol=1e-5)
    devices = [first_copy(unwrap(v)).device[-5:] for v in model.model.trainable_variables]
    assert set(devices) == {"CPU:0", "CPU:1"}


@pytest.mark.essential
@on_ranks(Layout(2, 2, "mpi"))
def test_spectrain_is_one_process_too():
    data = some_data(samples=52)  # the last batch has 4 samples of 8
    _, model = pipelined(schedule="spectrain", optimizer=keras.optimizers.Adam(0.01))
    mine = fit(model, data, batch_size=8)

    def one_process():
        plain = PipelineModel(chain(), 2, "spectrain", balance="parameters")
        return weights_and_logs(compiled(plain, keras.optimizers.Adam(0.01)), data, batch_size=8)

    weights, expected = tfdist_reference("schedule spectrain", one_process)
    assert_close(model.model.get_weights(), weights)
    for name, values in expected.items():
        np.testing.assert_allclose(mine[name], values, rtol=1e-4, err_msg=name)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_samples_of_uneven_shards_weigh_the_same():
    """The last batch has 1 sample on the first rank and 2 on the other, and a last one none and
    1.
    """

    def trained(model):
        return [weights_and_logs(model, some_data(samples=rows), batch_size=4) for rows in (11, 9)]

    actual = trained(pipelined(schedule="stash")[1])
    expected = tfdist_reference(
        "uneven shards",
        lambda: trained(compiled(PipelineModel(chain(), 2, "stash", balance="parameters"))),
    )
    for (weights, logs), (expected_weights, expected_logs) in zip(actual, expected, strict=True):
        assert_close(weights, expected_weights)
        for name, values in expected_logs.items():
            np.testing.assert_allclose(logs[name], values, rtol=1e-4, err_msg=name)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_the_cut_is_that_of_the_first_rank():
    """Each rank measures other times."""
    strategy = tfdist.HierarchicalStrategy(pipelined=True)
    measured = [[0, 1], [0, 3]][strategy.rank]
    original = pipeline_model.stage_starts
    pipeline_model.stage_starts = lambda *_: measured
    try:
        with strategy.scope():
            model = compiled(PipelineModel(chain(), None, "stash"))
    finally:
        pipeline_model.stage_starts = original
    assert model.get_config()["balance"] == [1, 3]
    fit(model, some_data(), batch_size=8, epochs=1)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_statistics_are_those_of_all_ranks():
    data = some_data(samples=48)
    for schedule in ("gpipe", "spectrain"):
        strategy, model = pipelined(with_statistics, schedule)
        fit(model, data, batch_size=16)
        for value in model.model.get_weights():
            rows = strategy.extended.group.all_gather_stacked(value)
            np.testing.assert_array_equal(rows[0], rows[1])


class Penalized(L.Layer):
    """Adds the kinds of losses that divide themselves among the replicas."""

    def call(self, x):
        if KERAS_3:  # Keras 2 refuses it under any strategy
            self.add_loss(keras.losses.MeanSquaredError()(tf.ones_like(x), x))
        if tf.distribute.get_replica_context():
            self.add_loss(tf.nn.compute_average_loss(x[:, 0] ** 2))
            self.add_loss(tf.nn.scale_regularization_loss(tf.reduce_mean(x**2)))
        return x


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_losses_of_a_layer_are_weighted_once():
    def build():
        return keras.Sequential([keras.Input((6,)), dense(2, 1), Penalized(), dense(1, 2)])

    data = some_data(samples=7)

    def train_plain():
        plain = compiled(build())
        return *weights_and_logs(plain, data), plain.evaluate(*data, verbose=0)

    weights, logs, evaluation = plain_reference("penalized layer", train_plain)
    for ranks, balance in ((True, [3]), (2, [2, 1])):
        with tfdist.HierarchicalStrategy(pipelined=ranks).scope():
            model = compiled(PipelineModel(build(), 1, "gpipe", 1, balance))
        assert_close(fit(model, data)["loss"], logs["loss"])
        assert_close(model.model.get_weights(), weights)
        assert_close(model.evaluate(*data, verbose=0), evaluation)


class Summing(keras.Sequential):
    """A model whose test step sums its layers' losses over the replicas."""

    def test_step(self, data):
        self(data[0])
        return {"penalty": tf.distribute.get_replica_context().all_reduce("sum", sum(self.losses))}


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_custom_step_gets_its_part_of_the_losses_of_a_layer():
    def penalty(wrap):
        model = Summing(
            [
                keras.Input((6,)),
                wrap(keras.Sequential([keras.Input((6,)), dense(2, 1), Penalized()])),
            ]
        )
        model.compile()
        model.distribute_reduction_method = "first"  # Keras 2 would sum the replicas' logs
        return [model.evaluate(*some_data(samples=8), verbose=0, return_dict=True)["penalty"]]

    expected = plain_reference("summed penalty", lambda: penalty(lambda model: model))
    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        assert_close(penalty(lambda model: PipelineModel(model, 1, "gpipe", 1, [2])), expected)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_rank_whose_first_shard_is_empty_updates_statistics_later():
    """The stages are traced once, during the first batch."""
    with tfdist.HierarchicalStrategy(pipelined=True, sync_batch_norm=False).scope():
        layers = [keras.Input((6,)), L.BatchNormalization(momentum=0.0), dense(1, 1)]
        model = compiled(PipelineModel(keras.Sequential(layers), 1, "gpipe", 1))
    x, y = some_data(samples=9)
    samples = tf.data.Dataset.from_tensor_slices((x, y))
    fit(
        model,
        [samples.take(1).batch(8).concatenate(samples.skip(1).batch(8))],
        batch_size=None,
        epochs=1,
    )
    np.testing.assert_allclose(
        model.unpipelined().layers[0].moving_mean.numpy(), x[1:].mean(0), atol=1e-6
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_statistics_are_not_compressed():
    """Between hosts, gradients may be rounded.

    A variance that is rounded to 0 makes the loss infinite.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: f"host{os.environ['OMPI_COMM_WORLD_RANK']}")
        strategy = tfdist.HierarchicalStrategy(
            pipelined=True, compression="int8", sync_batch_norm=False
        )
    x = np.random.default_rng(0).normal(size=(32, 4096)).astype("float32")
    x[:, ::2] *= 0.01
    with strategy.scope():
        layers = [L.BatchNormalization(momentum=0.0), L.Dense(1, kernel_initializer="zeros")]
        model = compiled(
            PipelineModel(keras.Sequential([keras.Input((4096,)), *layers]), 1, "gpipe", 1),
            keras.optimizers.SGD(0.0),
        )
    fit(model, (x, x[:, :1]), batch_size=32, epochs=1)
    variance = next(
        w
        for v, w in zip(model.model.variables, model.model.get_weights())
        if "moving_variance" in v.name
    )
    np.testing.assert_allclose(variance, (x[:16].var(0) + x[16:].var(0)) / 2, rtol=1e-4, atol=1e-6)


def check_a_strategy_of_several_replicas_is_refused():
    with (
        tfdist.HierarchicalStrategy().scope(),
        refused(UnsupportedError, strategy="HierarchicalStrategy", local_replicas=2),
    ):
        PipelineModel(chain(), 2)
    with (
        tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"]).scope(),
        refused(UnsupportedError, strategy="MirroredStrategy", local_replicas=2),
    ):
        PipelineModel(chain(), 2)


def check_one_process_needs_no_other():
    data = some_data(samples=40)
    _, model = pipelined()
    fit(model, data)
    plain = fit_plain("chain", lambda: compiled(chain()), data)
    assert_close(model.model.get_weights(), plain.get_weights())


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_strategies_in_one_process():
    check_a_strategy_of_several_replicas_is_refused()
    check_one_process_needs_no_other()


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), timeout_s=90)
def test_an_empty_shard_does_not_reach_batch_normalization():
    _, model = pipelined(with_statistics, "spectrain")
    history = fit(model, some_data(samples=9), batch_size=8)
    assert np.isfinite(history["loss"]).all()
    assert all(
        np.isfinite(first_copy(unwrap(weight)).numpy()).all() for weight in model.model.weights
    )
