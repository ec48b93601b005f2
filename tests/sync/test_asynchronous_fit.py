"""Callbacks, errors and refusals under `Asynchronous`."""

import functools
import pathlib
import sys
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import logged_lines
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.sync.asynchronous import (
    assert_matches_twin,
    BATCH,
    fit,
    linear_model,
    momentum_sgd,
    RATE,
    Record,
    STEPS,
    X,
    Y,
)
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume, GradientNoise, TrainingReport
from tfdist.cli.selftest import endurance
from tfdist.cli.selftest.growth import measure_growth
from tfdist.cli.selftest.resources import count_resources
from tfdist.errors import IncompatibleFeaturesError, RankMismatchError, UnsupportedError
from tfdist.sync import Asynchronous

if keras.__version__ < "3":
    pytest.skip("`Asynchronous` needs Keras 3", allow_module_level=True)

pytestmark = pytest.mark.slow
SGD = functools.partial(keras.optimizers.SGD, RATE, momentum=0.5)


def after_batch(number, action):
    return keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: action() if batch == number else None
    )


@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_slow_rank_takes_fewer_batches_and_a_checkpoint_has_the_state_of_the_server():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    folder = pathlib.Path(strategy.broadcast_object(str(pathlib.Path.cwd())))
    record = Record()
    report = TrainingReport(folder / "report")
    for epochs in (1, 2):
        model = linear_model(strategy, SGD)
        slow = after_batch(2, lambda: time.sleep(2 * strategy.rank))
        history = fit(model, [CheckpointAndResume(folder / "saved"), record, slow, report], epochs)

    if strategy.is_chief:
        assert_matches_twin(model, history, record, momentum_sgd())
        row = report.get_state()["rows"][-1]
        stalenesses = [arrival.staleness for arrival in record.epochs[-1]]
        assert row["batch_share_0"] + row["batch_share_1"] == pytest.approx(1)
        assert 0 < row["batch_share_1"] <= 4 / STEPS
        assert (row["staleness"], row["max_staleness"]) == (np.mean(stalenesses), max(stalenesses))


@on_ranks(Layout(2, 1, "mpi"))
def test_a_stop_or_an_error_within_an_epoch_ends_fit_on_all_ranks():
    # With this bound, the other rank waits for the one that stops.
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous(max_staleness=0))
    model = linear_model(strategy, SGD)

    def stop(ranks):
        model.stop_training = strategy.rank in ranks

    def fail():
        raise ZeroDivisionError

    history = fit(model, [after_batch(4, lambda: stop([0, 1]))])
    assert history["samples"] == [5 * BATCH]
    assert int(model.optimizer.iterations.numpy()) == 5

    assert len(fit(model, [after_batch(4, lambda: stop([1]))])["loss"]) == 1
    assert_equal_on_all_ranks(strategy, model.get_weights())

    with pytest.raises(ZeroDivisionError):
        fit(model, [after_batch(4, fail)])
    assert fit(model, [])["samples"] == [len(X)] * 2
    assert_equal_on_all_ranks(strategy, model.get_weights())

    with pytest.raises(RankMismatchError if strategy.rank else ZeroDivisionError):
        fit(model, [after_batch(4, lambda: strategy.rank or fail())])
    assert fit(model, [])["samples"] == [len(X)] * 2


@on_ranks(Layout(3, 1, "mpi"), Layout(2, 1, "tensorflow"))
def test_the_next_fit_works_after_an_error_of_the_input_a_step_or_the_server():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    model = linear_model(strategy, SGD)

    def batches():
        for _ in range(13):
            time.sleep(0.002 * strategy.rank)
            yield X[:BATCH], Y[:BATCH]
        raise OSError("corrupt record")

    def check_recovery():
        assert_equal_on_all_ranks(strategy, model.get_weights())
        assert fit(model, [], epochs=1)["samples"] == [len(X)]

    for _ in range(5):
        with pytest.raises(tf.errors.OpError, match="corrupt record"):
            model.fit(batches(), shuffle=False, verbose=0)
        check_recovery()

    def fail_on(rank):
        return lambda *_, **__: 1 / (strategy.rank != rank)

    for rank, hook in enumerate(("on_epoch_end", "on_train_batch_begin")):
        failing = keras.callbacks.LambdaCallback(**{hook: fail_on(rank)})
        with pytest.raises((ZeroDivisionError, RankMismatchError), match="division by zero"):
            fit(model, [failing])
        check_recovery()

    def checked(values):
        return tf.debugging.check_numerics(values, "not finite")

    labels = Y.copy()
    labels[5 * BATCH] = np.inf
    for where in ("step", "server"):
        with strategy.scope():
            dense = keras.layers.Dense(1, kernel_constraint=checked if where == "server" else None)
            failing = keras.Sequential([keras.Input((6,)), dense])
            loss = (lambda y, p: checked(y - p) ** 2) if where == "step" else "mse"
            failing.compile("sgd", loss, jit_compile=False)
        with pytest.raises((tf.errors.InvalidArgumentError, RankMismatchError), match="not finite"):
            failing.fit(X, labels, BATCH, shuffle=False, verbose=0)
        check_recovery()


@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_rank_that_has_left_an_epoch_without_the_others_exits():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    model = linear_model(strategy, SGD)
    with pytest.raises(SystemExit, match="3"):
        fit(model, [after_batch(0, lambda: sys.exit(3))])
    with pytest.raises(SystemExit, match="1"):
        fit(model, [])


@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_batch_of_one_sample_gets_no_warning():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    lines = logged_lines()
    fit(linear_model(strategy, SGD), [], epochs=1, batch_size=1)
    assert not lines


@on_ranks(Layout(2, 1, "tensorflow"))
def test_workers_leave_the_update_to_the_server_except_in_train_on_batch():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    model = linear_model(strategy, SGD)
    momentums = []
    watch = after_batch(STEPS - 1, lambda: momentums.append(model.optimizer.momentums[0].numpy()))
    fit(model, [watch], epochs=1)
    assert not momentums[0].any()

    (before,) = model.get_weights()
    velocity = model.optimizer.momentums[0].numpy()
    assert velocity.any()
    model.train_on_batch(X, Y)
    gradient = 2 * X.T @ (X @ before - Y) / len(X)
    expected = before + 0.5 * velocity - RATE * gradient
    np.testing.assert_allclose(model.get_weights()[0], expected, rtol=1e-4, atol=1e-6)


@on_ranks(Layout(2, 1, "tensorflow"))
def test_what_would_train_wrongly_is_refused():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    model = linear_model(strategy, SGD)
    for callback in (
        CheckpointAndResume("saved", every_steps=2),
        keras.callbacks.ModelCheckpoint("model.keras", save_freq=2),
        GradientNoise(),
    ):
        name = type(callback).__name__
        with refused(IncompatibleFeaturesError, step_state_callback=name) as caught:
            fit(model, [callback])
        assert "omit `every_steps` or `save_freq`" in str(caught.value)
    with refused(IncompatibleFeaturesError, accumulation="SGD"):
        fit(linear_model(strategy, lambda: SGD(gradient_accumulation_steps=2)), [])

    eager = linear_model(strategy, SGD)
    eager.run_eagerly = True
    with refused(IncompatibleFeaturesError, eager=True):
        fit(eager, [])

    class OwnStep(keras.Sequential):
        def train_step(self, data):
            return super().train_step(data)

    with strategy.scope():
        own = OwnStep([keras.Input((6,)), keras.layers.Dense(1)])
        own.compile("sgd", "mse")
    with refused(IncompatibleFeaturesError, custom_train_step="OwnStep"):
        fit(own, [])

    dataset = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH)
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    with refused(IncompatibleFeaturesError, per_rank_data=True):
        model.fit(dataset.with_options(options), verbose=0)
    with refused(IncompatibleFeaturesError, distributed_dataset=True):
        model.fit(strategy.experimental_distribute_dataset(dataset), verbose=0)

    with refused(UnsupportedError, sync="Asynchronous"):
        fit(model, [after_batch(3, lambda: model.evaluate(X, Y, verbose=0))])
    # A rank that has no further batch hears of the error from the other.
    with pytest.raises((UnsupportedError, RankMismatchError), match="server holds the weights"):
        fit(model, [after_batch(3, lambda: model.set_weights([np.ones((6, 1))]))])
    with pytest.raises((UnsupportedError, RankMismatchError), match="server holds the weights"):
        fit(model, [after_batch(3, model.reset_metrics)])


@on_ranks(Layout(2, 1, "tensorflow"))
def test_ranks_that_read_different_batches_are_refused():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    model = linear_model(strategy, SGD)
    with pytest.raises(RankMismatchError, match="same"):
        model.fit(X, Y + strategy.rank, batch_size=BATCH, shuffle=False, verbose=0)


@on_ranks(Layout(2, 2, "tensorflow"))
def test_a_process_with_several_devices_is_refused():
    with refused(IncompatibleFeaturesError, several_devices=True):
        tfdist.HierarchicalStrategy(sync=Asynchronous())


@on_ranks(Layout(2, 1, "tensorflow"), timeout_s=1200)
def test_threads_and_memory_stay_level_over_thousands_of_updates():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    with strategy.scope():
        model = endurance.build_model()
        model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse")
    folder = strategy.broadcast_object(str(pathlib.Path("saved").resolve()))
    outcome = endurance.train(model, endurance.FULL, folder, lambda: count_resources([]))
    growths = measure_growth(outcome.samples, endurance.FULL.steps_per_epoch)
    assert all(growth.is_level for growth in growths), list(map(str, growths))
    assert outcome.error <= endurance.MAX_ERROR
