"""Trains a case of cases.py, with tfdist or without, and compares the results."""

import importlib
import sys
from typing import NamedTuple
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

from tests.gpu import tracing
from tests.gpu.cases import Reference
from tests.support.rank import this_rank

BATCH = 8
STEPS = 4  # of an epoch, with the short last batch
EPOCHS = 2
OUTPUTS = 32


class Result(NamedTuple):
    """What a rank has computed.

    Attributes:
        values: Arrays to compare with the reference, by name.
        replicas: The flat weights of each local replica after the last step, before `fit` could
            make them equal.
        steps: The emulator's events in each step of the last epoch.
    """

    values: dict[str, np.ndarray]
    replicas: list[np.ndarray]
    steps: list[list[tracing.Event]]


class CustomStep(keras.Sequential):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            errors = tf.square(self(x, training=True) - y)
            mask = tf.cast(y > 0, tf.float32)
            loss = tf.reduce_sum(errors * mask) / tf.reduce_sum(mask) + tf.reduce_mean(errors)
        self.optimizer.apply_gradients(
            zip(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        )
        # Keras reports it at the end of an epoch, whatever the step returns.
        tracker = self.metrics[0]
        tracker.update_state(loss)
        return {"loss": tracker.result()}


class Recorder(keras.callbacks.Callback):
    """Marks the steps in the trace, and keeps the replicas' weights."""

    def __init__(self, reads_replicas):
        super().__init__()
        self.reads_replicas = reads_replicas
        self.replicas = []

    def get_state(self):
        return {}

    def set_state(self, state):
        pass

    def on_epoch_begin(self, epoch, logs=None):
        tracing.begin_epoch()

    def on_train_batch_begin(self, batch, logs=None):
        tracing.begin_step()

    def on_epoch_end(self, epoch, logs=None):
        tracing.end_epoch()
        if self.reads_replicas:
            self.replicas = replica_weights(self.model)


def flatten(arrays):
    return np.concatenate([np.ravel(array) for array in arrays]).astype("float64")


def replica_weights(model):
    copies = [
        model.distribute_strategy.experimental_local_results(weight.value)
        for weight in model.trainable_weights
    ]
    return [flatten(copy.numpy() for copy in replica) for replica in zip(*copies)]


def create_data(case):
    random = np.random.default_rng(0)
    samples = BATCH * (STEPS - 1) + case.last_batch
    if case.has_tokens:
        x = random.integers(12, size=(samples, 2), dtype="int32")
    else:
        x = random.normal(size=(samples, 64)).astype("float32")
    return x, random.normal(size=(samples, OUTPUTS)).astype("float32")


def create_model(case, tfdist=None, jit_compile=False):
    """Returns the compiled model and its flat initial weights.

    One kernel is just large enough to be compressed.
    """
    keras.mixed_precision.set_global_policy(case.policy)
    x, _ = create_data(case)
    stack = [
        keras.Input(x.shape[1:], dtype=x.dtype.name),
        *case.first_layers(),
        keras.layers.Dense(72, "tanh", kernel_initializer="zeros"),
        keras.layers.Dense(OUTPUTS, dtype="float32", kernel_initializer="zeros"),
    ]
    model = CustomStep(stack) if case.step == "custom" else keras.Sequential(stack)
    random = np.random.default_rng(1)
    initial = [
        random.normal(0, 0.2, weight.shape) if weight.ndim > 1 else weight
        for weight in model.get_weights()
    ]
    model.set_weights(initial)
    if case.pipeline is not None and tfdist is not None:
        model = tfdist.pipeline.PipelineModel(model, balance="parameters", **case.pipeline)
    metrics = ["mae"] if case.step == "keras" else None
    model.compile(
        case.optimizer(tfdist),
        "mse",
        metrics=metrics,
        jit_compile=jit_compile,
        steps_per_execution=case.steps_per_execution,
    )
    return model, flatten(initial)


def run_loop(model, x, y, jit_compile, recorder):
    """Trains by `Strategy.run`; returns the loss of each step."""
    strategy = tf.distribute.get_strategy()

    @tf.function(jit_compile=jit_compile)
    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.square(model(x, training=True) - y)) / (BATCH * OUTPUTS)
        model.optimizer.apply_gradients(
            zip(tape.gradient(loss, model.trainable_weights), model.trainable_weights)
        )
        return loss

    losses = []
    recorder.set_model(model)
    dataset = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices((x, y)).batch(BATCH)
    )
    for epoch in range(EPOCHS):
        recorder.on_epoch_begin(epoch)
        for index, batch in enumerate(dataset):
            recorder.on_train_batch_begin(index)
            losses.append(float(strategy.reduce("SUM", strategy.run(step, batch), None)))
        recorder.on_epoch_end(epoch)
    return losses


def train(case, tfdist=None, jit_compile=False, callbacks=()):
    """Trains under the current strategy."""
    x, y = create_data(case)
    model, initial = create_model(case, tfdist, jit_compile)
    recorder = Recorder(
        tfdist is not None
        and case.pipeline is None
        and "shard_weights" not in case.strategy(tfdist)
    )
    if case.step == "loop":
        values = {"loss": run_loop(model, x, y, jit_compile, recorder)}
    else:
        callbacks = [recorder, *case.callbacks(tfdist), *callbacks]
        history = model.fit(
            x, y, BATCH, EPOCHS, verbose=0, callbacks=callbacks, shuffle=False
        ).history
        values = {name: history[name][-1] for name in ("loss", "mae") if name in history}
    steps = tracing.last_epoch()
    if case.evaluates:
        values["evaluate"] = model.evaluate(x, y, BATCH, verbose=0)
        values["predict"] = model.predict(x, BATCH, verbose=0)
    if case.reference is Reference.KERAS and case.pipeline is None:
        slots = [variable.numpy() for variable in model.optimizer.variables if variable.ndim]
        values |= {f"optimizer state {index}": slot for index, slot in enumerate(slots)}
    trained = model.unpipelined() if hasattr(model, "unpipelined") else model
    values["change of weights"] = flatten(trained.get_weights()) - initial
    return Result(values, recorder.replicas, steps)


def distribute(case, layout):
    """Creates the strategy of a case on one rank; returns the package."""
    tfdist = importlib.import_module("tfdist")
    gpus = tf.config.list_physical_devices("GPU")
    if case.on_two_hosts and layout.processes > 1:
        ranks_per_host = layout.processes // 2
        host = this_rank() // ranks_per_host
        tfdist.comm.backends.control_plane.socket = mock.Mock(
            gethostname=lambda: f"127.0.0.{1 + host}"
        )
        # Else the launcher's local rank decides.
        if gpus and layout.launcher != "horovod":
            per_host = len(gpus) // 2
            tf.config.set_visible_devices(gpus[host * per_host : (host + 1) * per_host], "GPU")
    strategy = tfdist.distribute(**case.strategy(tfdist))
    if gpus:
        assert strategy.devices == [f"GPU:{index}" for index in range(layout.devices)]
        assert case.uses_host or "host memory" not in strategy.gradient_path, strategy.gradient_path
    return tfdist


def train_reference(case):
    """Trains on one device, without a strategy."""
    if case.reference is Reference.ONE_DEVICE:
        return train(case, importlib.import_module("tfdist"))
    result = train(case)
    assert "tfdist" not in sys.modules
    return result


def assert_close(values, expected, tolerance):
    """Compares each array by the norm of its error, relative to its own."""
    assert values.keys() == expected.keys()
    errors = {
        name: np.linalg.norm(np.subtract(values[name], expected[name]))
        / np.linalg.norm(expected[name])
        for name in values
    }
    print(f"largest relative error: {max(errors.values()):.1e}")
    assert all(error <= tolerance for error in errors.values()), errors


def assert_equal_replicas(replicas):
    for replica in replicas[1:]:
        np.testing.assert_array_equal(replica, replicas[0])
