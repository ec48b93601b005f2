"""Ranks are killed in each part of a step; the others train on as if nothing had happened."""

import os
import pathlib
import time

import keras
import numpy as np
import psutil
import pytest
import tensorflow as tf

import tfdist
from tests.support.elastic.fit import Death, Rates, Slow, some_rows, train_long
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist.callbacks import BatchSizeRamp, LearningRateScaling
from tfdist.cluster.launch import JOINING
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.data import rampable

PLACES = {
    0: (2, "forward"),
    5: (4, "sending"),
    3: (6, "update"),
    1: (8, "metric"),
    4: (9, "callback"),
    6: (12, "evaluate"),
}
"""Which rank dies in which step, and where in it; rank 2 is left."""
STEPS = 6
EPOCHS = 3


def train(death=None):
    """What is left to compare: weights, and all that was measured."""
    phase = death.in_graph if death else lambda name: None

    class Layer(keras.layers.Dense):
        def call(self, x):
            phase("forward")
            return super().call(x)

    class Optimizer(keras.optimizers.Adam):
        def update_step(self, gradient, variable, learning_rate):
            super().update_step(gradient, variable, learning_rate)
            phase("update")

    class Metric(keras.metrics.AUC):
        def update_state(self, *args, **kwargs):
            super().update_state(*args, **kwargs)
            phase("metric")

    keras.utils.set_random_seed(0)
    x, y = some_rows(STEPS * 42)
    model = keras.Sequential(
        [
            keras.Input((8,)),
            Layer(16, activation="tanh"),
            keras.layers.Dense(1, activation="sigmoid"),
        ]
    )
    model.compile(Optimizer(0.01), "binary_crossentropy", metrics=["accuracy", Metric()])
    callbacks = [Rates(), *([death] if death else [])]
    history = model.fit(
        x,
        y,
        batch_size=42,
        epochs=EPOCHS,
        shuffle=False,
        validation_data=(x[:50], y[:50]),
        verbose=0,
        callbacks=callbacks,
    )
    return [*model.get_weights(), *(np.array(values) for values in history.history.values())]


@pytest.mark.slow
@on_ranks(Layout(7, 1, "tensorflow", lost=tuple(PLACES)))
def test_the_remaining_ranks_match_one_process():
    expected = plain_reference("elastic fit", train)
    strategy = tfdist.distribute()
    death = Death(*PLACES.get(strategy.rank, (99, "")))
    send = TcpTransport.send

    def send_or_die(self, view, destination):
        if view.nbytes > 100:
            death.check("sending")
        return send(self, view, destination)

    TcpTransport.send = send_or_die
    actual = train(death)
    assert (strategy.size, strategy.rank) == (1, 0)
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", most=3))
def test_a_rank_that_finishes_first_does_not_count_as_lost():
    """Rank 0 sends its last message when a rank has ended that does not wait for it.

    The third had gone on alone.
    """
    strategy = tfdist.distribute()
    pids = strategy.extended.group.all_gather_stacked(np.array([os.getpid()])).ravel().tolist()
    x, y = some_rows(12)
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(x, y, verbose=0)
    expected = model.evaluate(x, y, verbose=0)
    send = TcpTransport.send
    sent = []
    last = None

    def send_late(self, view, destination):
        sent.append(destination)
        if strategy.is_chief and len(sent) == last:
            while all(map(psutil.pid_exists, pids)):
                time.sleep(0.05)
            time.sleep(0.5)  # the third has noticed it
        return send(self, view, destination)

    TcpTransport.send = send_late
    model.evaluate(x, y, verbose=0)
    last = 2 * len(sent)
    assert model.evaluate(x, y, verbose=0) == expected
    assert (strategy.size, len(sent)) == (3, last)


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=3))
def test_another_rank_joins_and_trains_as_if_it_had_always_been_there():
    expected = plain_reference("long elastic fit", train_long)
    strategy = tfdist.distribute()
    own_file = pathlib.Path(f"{os.getpid()}.keras")
    own_log = own_file.with_suffix(".csv")
    actual = train_long(
        [Slow(), keras.callbacks.ModelCheckpoint(own_file), keras.callbacks.CSVLogger(own_log)]
    )
    assert own_log.read_text().splitlines()[-1].startswith("23,")
    assert strategy.extended.group.all_gather_stacked(np.array([own_file.exists()])).tolist() == [
        [1],
        [1],
        [1],
    ]
    assert not strategy.extended.group.has_constants
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


class Batches(keras.utils.PyDataset):
    """Shuffles itself when an epoch ends, by NumPy's generator."""

    def __init__(self, x, y):
        super().__init__()
        self.x = x
        self.y = y
        self.order = np.arange(len(x))

    def __len__(self):
        return len(self.x) // 16

    def __getitem__(self, index):
        samples = self.order[16 * index : 16 * index + 16]
        return self.x[samples], self.y[samples]

    def on_epoch_end(self):
        np.random.shuffle(self.order)


def train_twice(kind, callbacks=()):
    """Each time a dataset is read it is reshuffled, and the script draws between two calls; others
    join the last but one.
    """
    keras.utils.set_random_seed(3)
    x, y = some_rows(64)
    data = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(64, seed=5).batch(16)
    others = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(64, seed=6).batch(16)
    samples = Batches(x, y)
    model = keras.Sequential(
        [keras.Input((8,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.SGD(0.05), "mse")
    model.fit(data, epochs=2, shuffle=False, validation_data=others, verbose=0)
    model.fit(samples, epochs=3, initial_epoch=1, shuffle=False, verbose=0)
    order = np.random.permutation(64)
    model.fit(x[order], y[order], batch_size=16, shuffle=False, verbose=0)
    joined, validated = (data, data) if kind == "shares a shuffle" else (samples, others)
    model.fit(
        joined,
        epochs=20,
        shuffle=False,
        validation_data=validated,
        verbose=0,
        callbacks=list(callbacks),
    )
    model.fit(samples, shuffle=False, validation_data=data, verbose=0)
    return model.get_weights()


def check_later_fit(kind):
    expected = plain_reference(f"elastic later fit {kind}", lambda: train_twice(kind))
    strategy = tfdist.distribute()
    has_begun = pathlib.Path("has_begun")
    while JOINING in os.environ and not has_begun.exists():
        time.sleep(0.1)  # or it might join an earlier one
    actual = train_twice(
        kind,
        [
            Slow(most=2),
            keras.callbacks.LambdaCallback(on_train_begin=lambda logs: has_begun.touch()),
        ],
    )
    assert strategy.size == 2
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_worker_that_joins_a_later_fit_reads_the_same_data():
    check_later_fit("shuffles itself")


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_joining_worker_shuffles_training_and_validation_data_alike():
    check_later_fit("shares a shuffle")


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_worker_with_other_settings_cannot_join():
    is_joining = JOINING in os.environ
    refused = pathlib.Path("refused")
    has_begun = pathlib.Path("has_begun")
    tfdist.distribute()
    while is_joining and not has_begun.exists():
        time.sleep(0.1)  # or it might try to join the first `fit`
    x, y = some_rows(32)
    model = keras.Sequential([keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(x, y, batch_size=16, verbose=0)
    model.compile(keras.optimizers.SGD(0.1 if is_joining else 0.2), "mae" if is_joining else "mse")
    if is_joining:
        with pytest.raises(tfdist.RankMismatchError) as caught:
            model.fit(x, y, batch_size=16, epochs=2000, verbose=0)
        assert caught.value.received == {"differences": "loss: 'mse' on rank 0, 'mae' on rank 1"}
        refused.touch()
        return

    def wait(epoch, logs):
        has_begun.touch()
        time.sleep(0.05)
        model.stop_training = refused.exists()

    model.fit(
        x,
        y,
        batch_size=16,
        epochs=2000,
        verbose=0,
        callbacks=[keras.callbacks.LambdaCallback(on_epoch_end=wait)],
    )
    assert refused.exists()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_the_batch_grows_with_the_ranks():
    strategy = tfdist.distribute()
    x, y = some_rows(96)
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.01), "mse")
    data = rampable(tf.data.Dataset.from_tensor_slices((x, y)), 16)
    ramp = BatchSizeRamp("ranks")
    scaling = LearningRateScaling(base_batch_size=16)
    rates = []
    note = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: rates.append(float(model.optimizer.learning_rate))
    )
    history = model.fit(
        data, epochs=20, shuffle=False, verbose=0, callbacks=[ramp, scaling, Slow(), note]
    ).history
    assert strategy.size == 3
    assert history["batch_size"][-1] == 24
    assert rates[-1] == pytest.approx(0.015)
    weights = strategy.extended.group.all_gather_stacked(
        np.concatenate([w.ravel() for w in model.get_weights()])
    )
    np.testing.assert_array_equal(weights, weights[[0, 0, 0]])


def train_on_whole_batches(callbacks=()):
    """A loss that compares samples with each other: the number of ranks is built into the step."""
    keras.utils.set_random_seed(2)
    x, y = some_rows(64)

    def spread(y_true, y_pred):
        return keras.ops.mean(keras.ops.square(y_true - y_pred)) + keras.ops.square(
            keras.ops.mean(y_pred) - keras.ops.mean(y_true)
        )

    model = keras.Sequential(
        [keras.Input((8,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.SGD(0.05), spread)
    history = model.fit(
        x, y, batch_size=16, epochs=3, shuffle=False, verbose=0, callbacks=list(callbacks)
    )
    return [*model.get_weights(), np.array(history.history["loss"])]


@pytest.mark.essential
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_a_step_that_depends_on_the_number_of_ranks_is_retraced():
    expected = plain_reference("elastic whole batches", train_on_whole_batches)
    strategy = tfdist.distribute()
    actual = train_on_whole_batches([Death(5 if strategy.rank == 1 else 99, "callback")])
    assert strategy.extended.runner.recovery.num_retraces == 1
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)
