"""What SpecTrain predicts, and training with it, against NumPy."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit, reset
from tests.support.pipeline.prediction import Reference, tanh_chain
from tests.support.training import some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import unwrap
from tfdist.errors import UnsupportedError
from tfdist.optimizers import DGC, GlobalClip, LARS
from tfdist.pipeline import PipelineModel
from tfdist.pipeline.prediction import predict_weights, smoothed_update


def test_no_step_is_no_prediction():
    weight = tf.constant([1.0, 2.0])
    assert predict_weights([weight], [tf.ones([2])], 0)[0] is weight
    np.testing.assert_allclose(
        predict_weights([weight], [tf.constant([0.5, -1.0])], 3)[0], [2.5, -1.0]
    )


OPTIMIZERS = {
    "SGD": lambda: keras.optimizers.SGD(0.1, momentum=0.9),
    "wrapped": lambda: GlobalClip(keras.optimizers.SGD(0.1, momentum=0.9), clipnorm=100.0),
    "Adam": lambda: keras.optimizers.Adam(0.1),
    "AdamW": lambda: keras.optimizers.AdamW(0.1, weight_decay=0.0),
    "a schedule": lambda: keras.optimizers.Adam(
        keras.optimizers.schedules.PiecewiseConstantDecay([9999], [0.1, 1.0])
    ),
    "LARS": lambda: LARS(0.1, momentum=0.9, trust_coefficient=1e-4),
}


@pytest.mark.slow(except_for=["Adam"])
@pytest.mark.essential(only=["Adam"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_update_that_is_repeated(name):
    """Where the gradient stays as it is, so does the update: what is predicted comes true."""
    variable = keras.Variable([[1.0, 2.0]]) if KERAS_3 else tf.Variable([[1.0, 2.0]])
    optimizer = OPTIMIZERS[name]()
    optimizer.build([variable])
    for _ in range(200):
        optimizer.apply_gradients([(tf.constant([[0.5, -3.0]]), variable)])
    weight = unwrap(variable)
    predicted = predict_weights([weight.read_value()], [smoothed_update(optimizer)(variable)], 4)[
        0
    ].numpy()
    before = weight.numpy()
    for _ in range(4):
        optimizer.apply_gradients([(tf.constant([[0.5, -3.0]]), variable)])
    assert np.abs(weight.numpy() - before).max() > 0
    np.testing.assert_allclose(predicted - before, weight.numpy() - before, rtol=1e-2, atol=1e-7)


def test_optimizers_that_repeat_nothing(caplog):
    assert smoothed_update(keras.optimizers.SGD(0.1)) is None
    assert "weights are not predicted" in caplog.text
    for optimizer in (keras.optimizers.Adagrad(), DGC(0.1)):
        with refused(UnsupportedError, optimizer=type(optimizer).__name__):
            smoothed_update(optimizer)


@pytest.mark.essential
@on_ranks(Layout(1, 4))
def test_spectrain_matches_the_reference():
    x, y = some_data(60)
    for stages in (2, 4):
        pipeline = PipelineModel(tanh_chain(4), stages, "spectrain", balance=[4 // stages] * stages)
        model = compiled(pipeline, keras.optimizers.SGD(0.05, momentum=0.9))
        reference = Reference(model.model.get_weights(), stages, "spectrain", rate=0.05)
        fit(model, (x, y), epochs=2)
        for _ in range(2):
            reference.train(x, y, 4)
        assert_close(model.model.get_weights(), [w for stage in reference.w for w in stage])


@pytest.mark.slow
@on_ranks(Layout(1, 4))
def test_stages_on_one_device_are_kept_in_order():
    """An update must wait until a pass has read the weights.

    The race is likeliest if all stages share a device.
    """
    x, y = some_data(60)
    pipeline = PipelineModel(tanh_chain(8), ["CPU:0"] * 4, "stale", balance=[2] * 4)
    model = compiled(pipeline, keras.optimizers.SGD(0.05, momentum=0.9))
    start = model.model.get_weights()
    reference = Reference(start, 4, "stale", rate=0.05)
    fit(model, (x, y), epochs=1)
    reference.train(x, y, 4)
    for _ in range(8):
        assert_close(model.model.get_weights(), [w for stage in reference.w for w in stage])
        reset(model, start)
        fit(model, (x, y), epochs=1)
