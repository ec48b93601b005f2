"""Pipelines on the logical devices of one process."""

import warnings

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import (
    assert_close,
    branching,
    chain,
    compiled,
    fit,
    fit_plain,
    L,
    reset,
)
from tests.support.references import plain_reference
from tests.support.training import some_data
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.optimizers import LARS
from tfdist.pipeline import PipelineModel


@pytest.mark.slow
@on_ranks(Layout(1, 4))
def test_gpipe_is_the_plain_model():
    data = some_data(48)
    for build, optimizer, cases in (
        (chain, lambda: keras.optimizers.SGD(0.1, momentum=0.9), ((4, 2, False), (1, 3, True))),
        (branching, lambda: keras.optimizers.Adam(0.01), ((3, 4, False),)),
    ):

        def one_process(build=build, optimizer=optimizer):
            plain = compiled(build(), optimizer())
            history = fit(plain, data, batch_size=12, validation_data=data)
            return history, plain.get_weights(), plain.predict(data[0], verbose=0)

        expected, weights, predictions = plain_reference(("gpipe", build.__name__), one_process)
        for devices, microbatches, recompute in cases:
            pipeline = compiled(
                PipelineModel(build(), devices, "gpipe", microbatches, "parameters", recompute),
                optimizer(),
            )
            mine = fit(pipeline, data, batch_size=12, validation_data=data)
            assert_close(pipeline.model.get_weights(), weights)
            for name, values in expected.items():
                np.testing.assert_allclose(mine[name], values, rtol=1e-4, err_msg=name)
            np.testing.assert_allclose(pipeline.predict(data[0], verbose=0), predictions, atol=1e-5)


def delayed(build, data, stages, momentum=0.9, rate=0.1, batch=4):
    """SGD in which stage k computes with the weights of N - 1 - k updates ago: the reference for
    "stash".
    """
    model = build()
    variables = model.trainable_variables
    layers = len(model.layers)
    weights = [np.array(v) for v in variables]
    velocities = [np.zeros(v.shape, "float32") for v in variables]
    stage_of = [index // 2 * stages // layers for index in range(len(variables))]
    for _ in range(2):
        history = [[weight.copy()] for weight in weights]
        for number in range(len(data[0]) // batch):
            used = [
                history[i][max(0, number - (stages - 1 - stage_of[i]))] for i in range(len(weights))
            ]
            model.set_weights(used)
            samples = slice(number * batch, (number + 1) * batch)
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean((model(data[0][samples]) - data[1][samples]) ** 2) + tf.add_n(
                    model.losses
                )
            for i, gradient in enumerate(tape.gradient(loss, variables)):
                velocities[i] = momentum * velocities[i] - rate * gradient.numpy()
                weights[i] = weights[i] + velocities[i]
                history[i].append(weights[i].copy())
    return weights


class StashedBytes(keras.callbacks.Callback):
    most = 0

    def on_train_batch_begin(self, batch, logs=None):
        self.most = max(self.most, self.model.waiting_weight_bytes)


@pytest.mark.slow
@on_ranks(Layout(1, 4))
def test_stash_is_sgd_with_the_delay_of_each_stage():
    data = some_data(48)
    for stages in (2, 4):
        pipeline = compiled(PipelineModel(chain(), stages, "stash", balance=[4 // stages] * stages))
        stashed = StashedBytes()
        fit(pipeline, data, callbacks=[stashed])
        assert stashed.most >= sum(weight.nbytes for weight in pipeline.model.get_weights()[:2])
        assert pipeline.waiting_weight_bytes == 0
        assert_close(pipeline.model.get_weights(), delayed(chain, data, stages))
        assert int(pipeline.optimizer.iterations.numpy()) == 24


@pytest.mark.slow
@on_ranks(Layout(1, 4))
def test_one_stage_is_the_plain_model():
    """With one stage, "stale" is "spectrain", which predicts 0 steps ahead; with one micro-batch,
    "gpipe" is "1f1b".
    """
    data = some_data(48)
    plain = fit_plain("one stage", lambda: compiled(chain(2)), data)
    expected = plain.history
    for schedule in ("spectrain", "stash", "1f1b"):
        one = compiled(PipelineModel(chain(2), 1, schedule, 1))
        mine = fit(one, data)
        assert_close(one.unpipelined().get_weights(), plain.get_weights())
        for name, values in expected.items():
            np.testing.assert_allclose(mine[name], values, rtol=1e-4)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_asynchronous_schedules_learn():
    for schedule, optimizer in (
        ("spectrain", keras.optimizers.Adam(0.01)),
        ("spectrain", LARS(0.5, trust_coefficient=0.05)),
        ("stash", keras.optimizers.Adam(0.01)),
    ):
        history = fit(
            compiled(PipelineModel(branching(), 2, schedule, 2, "parameters"), optimizer),
            some_data(48),
            epochs=8,
        )
        assert history["loss"][-1] < history["loss"][0], schedule


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_several_rounds_at_once_and_data_of_unknown_length():
    def model(**kwargs):
        return compiled(PipelineModel(chain(3), 3, "spectrain", balance=[1] * 3), **kwargs)

    data = some_data(44)
    dataset = tf.data.Dataset.from_tensor_slices(data).batch(4)
    single, several = model(), model(steps_per_execution=8)  # of 11 rounds, and those that drain
    start = single.model.get_weights()
    with warnings.catch_warnings():
        # Keras 3, where the length is not known.
        warnings.filterwarnings("ignore", "Your input ran out of data")
        single.fit(dataset.filter(lambda x, y: True), epochs=2, shuffle=False, verbose=0)
    of_unknown_length = single.model.get_weights()
    reset(single, start)
    single.fit(dataset.repeat(), steps_per_epoch=11, epochs=2, shuffle=False, verbose=0)
    endless = single.model.get_weights()
    reset(single, start)
    fit(single, data)
    fit(several, data)
    for weights in (several.model.get_weights(), of_unknown_length, endless):
        assert_close(weights, single.model.get_weights())


def check_traces_once(model, data):
    """Rounds that fill the stages, one that runs, those that drain: traced in the first epoch, and
    not again.
    """
    fit(model, data, epochs=3)
    runner = model._hidden.runner
    steps, count = (
        (runner._compiled.values(), 5) if model.schedule == "spectrain" else ([runner._run], 1)
    )
    assert [step.experimental_get_tracing_count() for step in steps] == [1] * count


class Each(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.losses = []

    def on_train_batch_end(self, batch, logs=None):
        self.losses.append(float(logs["loss"]))


@pytest.mark.slow
@on_ranks(Layout(1, 4))
def test_metrics_belong_to_their_minibatch_and_steps_are_traced_once():
    """Each batch holds its number, and the model is the identity: the loss is 0 only between
    outputs and labels of one batch.
    """
    x = np.repeat(np.arange(1, 13, dtype="float32"), 4)[:, None] * np.ones((1, 3), "float32")
    # "stale" and "stash" differ from the first only in the weights that they read.
    for schedule in ("spectrain", "gpipe", "1f1b"):
        layers = [L.Dense(3, use_bias=False, kernel_initializer="identity") for _ in range(4)]
        model = PipelineModel(
            keras.Sequential([keras.Input((3,)), *layers]), 4, schedule, 2, [1] * 4
        )
        model.compile(keras.optimizers.SGD(0.0, momentum=0.9), "mse", metrics=["mae"])
        recorder = Each()
        fit(model, (x, x), callbacks=[recorder])
        assert recorder.losses == [0.0] * 24
        check_traces_once(model, (x, x))
        if schedule != "gpipe":
            fit(model, (x[:11], x[:11]), callbacks=[recorder])
            assert recorder.losses == [0.0] * 30


@on_ranks(Layout(1, 2))
def test_bad_input():
    for create, kind, facts in (
        (
            lambda: PipelineModel(chain(1), 2, balance="parameters"),
            InvalidArgumentError,
            {"stages": 2, "layers": 1},
        ),
        (lambda: PipelineModel(chain(), ["CPU:7"]), InvalidArgumentError, {"devices": ["CPU:7"]}),
        (lambda: PipelineModel(chain(), -1), InvalidArgumentError, {"devices": -1}),
        (lambda: PipelineModel(chain(), 2, "dapple"), InvalidArgumentError, {"schedule": "dapple"}),
        (
            lambda: PipelineModel(chain(), 2, balance=[1, 1]),
            InvalidArgumentError,
            {"balance": [1, 1], "layers": 4},
        ),
        (
            lambda: PipelineModel(chain(), 2, balance="bytes"),
            InvalidArgumentError,
            {"balance": "bytes"},
        ),
        (
            lambda: PipelineModel(shared(), 2, "spectrain", balance=[2, 3]),
            UnsupportedError,
            {"layer": "twice", "stages": (0, 1)},
        ),
        (
            lambda: PipelineModel(keras.Sequential([L.Dense(1)]), 2),
            UnsupportedError,
            {"model": "Sequential"},
        ),
    ):
        with refused(kind, **facts) as caught:
            create()
        # It lists the devices that exist.
        assert "devices" not in facts or "'CPU:1']" in str(caught.value)
    with refused(UnsupportedError, optimizer="Adagrad"):
        fit(
            compiled(PipelineModel(chain(), 2, "spectrain"), keras.optimizers.Adagrad()),
            some_data(),
        )
    with refused(InvalidArgumentError, batch_size=4, microbatches=5):
        fit(compiled(PipelineModel(chain(), 2, "1f1b", 5)), some_data())


def shared():
    inputs = keras.Input((6,))
    twice = L.Dense(6, name="twice")
    return keras.Model(inputs, L.Dense(1)(L.ReLU()(twice(L.ReLU()(twice(inputs))))))
