"""What SpecTrain predicts, and training with it, against NumPy."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.errors import refused
from tests.harness import Layout, on_ranks
from tests.pipeline.test_pipeline_model import assert_close, compiled, fit, reset
from tests.training import dense, some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import unwrap
from tfdist.errors import UnsupportedError
from tfdist.optimizers import DGC, GlobalClip, LARS
from tfdist.pipeline import PipelineModel
from tfdist.pipeline.prediction import predict_weights, smoothed_update
from tfdist.pipeline.schedule import count_staleness, FORWARD, one_forward_one_backward

L2 = 0.01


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


class Reference:
    """A pipeline of layers tanh(x W + b), the last one linear, under the mean squared error and L2,
    clock by clock.
    """

    def __init__(self, weights, stages, schedule, rate=0.1, momentum=0.9):
        self.stages = stages
        self.schedule = schedule
        self.rate = rate
        self.momentum = momentum
        count = len(weights) // stages
        self.w = [[w.copy() for w in weights[k * count : (k + 1) * count]] for k in range(stages)]
        self.v = [[np.zeros_like(w) for w in stage] for stage in self.w]
        self.s = count_staleness(one_forward_one_backward, stages)

    def train(self, x, y, batch):
        """One epoch."""
        self.moving = {}
        self.activations = {}
        self.back = {}
        for slot in one_forward_one_backward(self.stages, len(x) // batch):
            samples = slice(slot.minibatch * batch, (slot.minibatch + 1) * batch)
            if slot.direction == FORWARD:
                self.forward(slot.stage, slot.minibatch, x[samples], y[samples])
            else:
                self.backward(slot.stage, slot.minibatch)

    def steps(self, k, i, staleness):
        return staleness[k]

    def weights(self, k, steps):
        return [
            w + (steps * v if self.schedule == "spectrain" else 0)
            for w, v in zip(self.w[k], self.v[k], strict=True)
        ]

    def is_last(self, k, n):
        return k == self.stages - 1 and 2 * (n + 1) == len(self.w[k])

    def forward(self, k, i, x, y):
        weights = self.weights(k, self.steps(k, i, self.s.forward))
        ends = [self.moving.pop(i) if k else x]
        for n, (kernel, bias) in enumerate(zip(weights[::2], weights[1::2], strict=True)):
            end = ends[-1] @ kernel + bias
            ends.append(end if self.is_last(k, n) else np.tanh(end))
        self.activations[k, i] = ends, weights
        self.moving[i] = ends[-1]
        if k == self.stages - 1:
            self.back[i] = 2 * (ends[-1] - y) / y.size

    def backward(self, k, i):
        ends, stashed = self.activations.pop((k, i))
        weights = (
            stashed
            if self.schedule == "stash"
            else self.weights(k, self.steps(k, i, self.s.backward))
        )
        back = self.back.pop(i)
        gradients = []
        for n in reversed(range(len(ends) - 1)):
            back = back if self.is_last(k, n) else back * (1 - ends[n + 1] ** 2)
            of_l2 = 0 if self.is_last(k, n) else 2 * L2 * weights[2 * n]
            gradients = [ends[n].T @ back + of_l2, back.sum(0), *gradients]
            back = back @ weights[2 * n].T
        self.back[i] = back
        self.update(k, i, gradients)

    def update(self, k, i, gradients):
        self.v[k] = [
            self.momentum * v - self.rate * g for v, g in zip(self.v[k], gradients, strict=True)
        ]
        self.w[k] = [w + v for w, v in zip(self.w[k], self.v[k], strict=True)]


def tanh_chain(layers):
    options = {"activation": "tanh", "kernel_regularizer": keras.regularizers.L2(L2)}
    return keras.Sequential(
        [keras.Input((6,)), *(dense(6, seed, **options) for seed in range(layers - 1)), dense(1, 9)]
    )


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
