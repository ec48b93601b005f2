"""A preempted `fit` saves, and resumes to the weights of an undisturbed one."""

import concurrent.futures
import signal
import threading
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import unsaved
from tests.support.harness import Layout, on_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.optimizers import GradientAccumulation
from tfdist.sync import BoundedStaleness, LocalSGD

X = np.random.default_rng(0).normal(size=(64, 3)).astype("float32")


def create_model(strategy, optimizer=lambda: keras.optimizers.SGD(0.05, 0.9), **options):
    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile(optimizer(), "mse", **options)
    return model


def train(model, *callbacks, batches=lambda data: data.batch(8), **options):
    data = batches(tf.data.Dataset.from_tensor_slices((X, X[:, :1])).shuffle(64, seed=1))
    return model.fit(data, epochs=2, shuffle=False, verbose=0, callbacks=list(callbacks), **options)


def check_resumes(
    strategy, moments, *, compile_options=None, pause_s=0.0, replays=False, **options
):
    """Signals the last rank in each (hook, batch).

    Returns how many executions had run at each stop.
    """
    reference, model = (create_model(strategy, **compile_options or {}) for _ in range(2))
    expected = []
    done = []
    stops = []
    train(
        reference,
        keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs: expected.append(batch)
        ),
        **options,
    )
    count = unsaved(
        on_train_batch_end=lambda batch, logs: (done.append(batch), time.sleep(pause_s))
    )
    for hook, at in moments:

        def send(batch, logs=None, at=at):
            if batch == at and strategy.rank == strategy.size - 1:
                signal.raise_signal(signal.SIGUSR1 if at % 2 else signal.SIGTERM)

        with pytest.raises(SystemExit, match="75"):
            train(
                model,
                CheckpointAndResume(model.name),
                count,
                keras.callbacks.LambdaCallback(**{hook: send}),
                **options,
            )
        stops.append(len(done))
        model.set_weights([np.zeros_like(weight) for weight in model.get_weights()])
    train(model, CheckpointAndResume(model.name), count, **options)
    # Keras cannot end an epoch without a step, so one that may be the last is run again and undone.
    if replays:
        expected.insert(stops[0], expected[stops[0] - 1])
    assert done == expected
    for ours, theirs in zip(model.get_weights(), reference.get_weights(), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=1e-6, atol=1e-7)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    return stops


@pytest.mark.slow(except_for=["mpi-2x1"])
@pytest.mark.essential(only=["mpi-2x1"])
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 1, "horovod"))
def test_a_signal_to_one_rank_loses_no_step():
    moments = [("on_train_batch_end", 1), ("on_test_batch_begin", 0), ("on_train_batch_begin", 7)]
    assert check_resumes(tfdist.HierarchicalStrategy(), moments, validation_data=(X, X[:, :1])) == [
        3,
        8,
        16,
    ]


@pytest.mark.slow
@on_ranks(Layout(1))
def test_updates_and_executions_are_finished():
    strategy = tfdist.HierarchicalStrategy()
    moments = [("on_train_batch_begin", 0)]
    accumulates = {"optimizer": lambda: GradientAccumulation(keras.optimizers.SGD(0.05), 4)}
    assert check_resumes(strategy, moments, compile_options=accumulates) == [4]
    assert check_resumes(strategy, moments, compile_options={"steps_per_execution": 2}) == [1]


@pytest.mark.slow
@on_ranks(Layout(1))
def test_the_last_step_of_data_of_unknown_length():
    strategy = tfdist.HierarchicalStrategy()
    moments = [("on_train_batch_begin", 7)]
    assert check_resumes(
        strategy,
        moments,
        replays=True,
        batches=lambda data: data.filter(lambda x, y: True).batch(8),
    ) == [8]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_local_steps_stop_within_a_round():
    for sync in (LocalSGD(every_steps=100), BoundedStaleness(1)):
        strategy = tfdist.HierarchicalStrategy(sync=sync)
        moments = [("on_train_batch_end", 1)]
        (stop,) = check_resumes(
            strategy, moments, pause_s=0.05, batches=lambda data: data.repeat(2).batch(2)
        )
        assert stop < 64


class Saver(keras.callbacks.Callback):
    async_safe = True

    def __init__(self):
        super().__init__()
        self.events = []

    def on_train_batch_begin(self, batch, logs=None):
        if threading.current_thread() is threading.main_thread():
            signal.raise_signal(signal.SIGUSR1)

    def on_train_batch_end(self, batch, logs=None):
        time.sleep(0.02)
        self.events.append(batch)

    def on_preemption(self):
        self.events.append("saved")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_pipeline_over_ranks_stops_after_the_step():
    from tfdist.pipeline import PipelineModel

    with tfdist.HierarchicalStrategy(pipelined=2).scope():
        model = PipelineModel(
            keras.Sequential([keras.Input((3,)), keras.layers.Dense(2), keras.layers.Dense(1)])
        )
        model.compile("sgd", "mse")
    with pytest.raises(SystemExit, match="75"):
        train(model, saver := Saver())
    assert saver.events == [0, "saved"]
    assert all(weight.size for weight in model.get_weights())


@pytest.mark.slow
@on_ranks(Layout(1))
def test_the_handler_of_a_script():
    model = create_model(tfdist.HierarchicalStrategy())
    saver = Saver()
    signal.signal(signal.SIGUSR1, handler := lambda *_: saver.events.append("handled"))
    with pytest.raises(SystemExit, match="75"):
        train(model, saver)
    assert (saver.events, signal.getsignal(signal.SIGUSR1)) == ([0, "saved", "handled"], handler)
    # With nothing to save, signals are the script's alone.
    train(
        model,
        keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: signal.raise_signal(signal.SIGUSR1)),
    )
    assert saver.events.count("handled") == 3
    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert pool.submit(train, model, saver).result().epoch == [0, 1]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_signal_outlasts_errors_that_the_script_catches():
    strategy = tfdist.HierarchicalStrategy()
    model = create_model(strategy)

    def failing(*, sends):
        def fail(batch, logs):
            if sends and strategy.rank == 1:
                signal.raise_signal(signal.SIGTERM)
            raise FloatingPointError

        return keras.callbacks.LambdaCallback(on_train_batch_begin=fail)

    for sends in (True, False):
        with pytest.raises(FloatingPointError):
            train(model, CheckpointAndResume("run"), failing(sends=sends))
    with pytest.raises(SystemExit, match="75"):
        train(model, CheckpointAndResume("run"))
    assert int(model.optimizer.iterations.numpy()) == 1
    model = create_model(strategy)
    steps = []
    count = unsaved(on_train_batch_end=lambda batch, logs: steps.append(batch))
    train(model, CheckpointAndResume("run"), count)
    assert len(steps) == 15
