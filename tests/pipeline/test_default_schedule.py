"""By default a pipeline trains as the plain model does, with batches of any size."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close, chain, compiled, fit, fit_plain
from tests.support.training import dense, some_data
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.pipeline import PipelineModel


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_no_weights_are_stale():
    with tfdist.HierarchicalStrategy(pipelined=2).scope():
        layers = [keras.layers.Dense(1, use_bias=False, kernel_initializer="ones") for _ in "ab"]
        model = PipelineModel(keras.Sequential([keras.Input((1,)), *layers]), balance=[1, 1])
        model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse")
    model.fit(np.ones((32, 1)), np.full((32, 1), 2.0), batch_size=4, verbose=0)

    weight, velocity = 1.0, 0.0
    for _ in range(8):
        velocity = 0.9 * velocity - 0.1 * 2 * (weight**2 - 2) * weight
        weight += velocity
    assert round(weight, 3) == 1.321
    assert_close(model.unpipelined().get_weights(), [weight] * 2)


def assert_any_batch_is_exact(**arguments):
    """Batches of 7 are split unevenly, and the last one leaves micro-batches empty."""
    data = some_data(15)
    plain = fit_plain("uneven micro-batches", lambda: compiled(chain()), data, batch_size=7)
    model = compiled(PipelineModel(chain(), balance="parameters", **arguments))
    history = fit(model, data, batch_size=7)
    assert_close(model.model.get_weights(), plain.get_weights())
    for name, values in plain.history.items():
        np.testing.assert_allclose(history[name], values, rtol=1e-4, err_msg=name)


def test_a_batch_need_not_be_divisible():
    assert_any_batch_is_exact(devices=["CPU:0"] * 3)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_a_batch_need_not_be_divisible_over_ranks():
    for pipelined, arguments in ((2, {}), (True, {"microbatches": 3})):
        with tfdist.HierarchicalStrategy(pipelined=pipelined).scope():
            assert_any_batch_is_exact(**arguments)


def test_empty_microbatches_leave_batch_normalization_alone():
    def build():
        layers = [keras.layers.Reshape((3, 2)), dense(2, 1), keras.layers.BatchNormalization()]
        return keras.Sequential([keras.Input((6,)), *layers, keras.layers.Flatten(), dense(1, 2)])

    plain = fit_plain("one normalized sample", lambda: compiled(build()), some_data(1))
    with tfdist.HierarchicalStrategy(pipelined=True, sync_batch_norm=False).scope():
        model = compiled(PipelineModel(build(), ["CPU:0"] * 2, "gpipe", balance=[2, 3]))
    assert_close(fit(model, some_data(1))["loss"], plain.history["loss"])
    assert_close(model.model.get_weights(), plain.get_weights())


def test_an_asynchronous_schedule_must_be_named():
    with refused(InvalidArgumentError, schedule="gpipe", async_microbatches=2):
        PipelineModel(chain(), 1, async_microbatches=2)


@pytest.mark.essential
@on_ranks(Layout(1, 2))
def test_batch_normalization_of_small_micro_batches_must_be_chosen():
    normalization = keras.layers.BatchNormalization(name="normalization")
    plain = keras.Sequential(
        [keras.Input((2,)), keras.layers.Dense(2), normalization, keras.layers.Dense(1)]
    )

    def train(batch_size, **arguments):
        model = PipelineModel(plain, 2, balance="parameters", **arguments)
        model.compile("sgd", "mse")
        return model.fit(np.ones((64, 2)), np.ones((64, 1)), batch_size, verbose=0).epoch

    for arguments in ({}, {"schedule": "gpipe"}):
        with refused(UnsupportedError, layers=["normalization"], samples=31):
            train(62, **arguments)
    assert train(64) == [0]
    with tfdist.HierarchicalStrategy(pipelined=True, sync_batch_norm=False).scope():
        assert train(8) == [0]
    normalization.trainable = False
    assert train(8) == [0]
