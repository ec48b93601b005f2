"""Calls of `fit` that continue each other by `initial_epoch` train as in plain Keras."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import model_of, sgd, Stop
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.restarts import in_one_process
from tests.support.training import mlp, some_data
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import CheckpointError


def best_weights(model, fit):
    stopping = keras.callbacks.EarlyStopping(
        "loss", mode="max", patience=1, restore_best_weights=True
    )
    done = len(fit(stopping, epochs=9))
    return fit(stopping, initial_epoch=done, epochs=9)


def moving_average(model, fit):
    model.compile(keras.optimizers.SGD(0.5, use_ema=True, ema_momentum=0.8), "mse")
    fit(epochs=2)
    return fit(initial_epoch=2, epochs=3)


def reset_callback(model, fit):
    plateau = keras.callbacks.ReduceLROnPlateau("loss", patience=2, min_delta=99)
    return [fit(plateau, initial_epoch=epoch, epochs=epoch + 1) for epoch in range(4)]


def changed_model(model, fit):
    fit(epochs=1)
    model.set_weights([weight / 2 for weight in model.get_weights()])
    model.optimizer.learning_rate = 0.02
    return fit(initial_epoch=1, epochs=2)


def repeated_call(model, fit):
    def fail(epoch, logs):
        raise InterruptedError

    fit(epochs=1)
    model.set_weights([weight / 2 for weight in model.get_weights()])
    with pytest.raises(InterruptedError):
        fit(keras.callbacks.LambdaCallback(on_epoch_begin=fail), initial_epoch=1, epochs=2)
    return fit(initial_epoch=1, epochs=2)


SCRIPTS = [best_weights, moving_average, reset_callback, changed_model, repeated_call]


def train(script, create_callbacks=list):
    """Returns the script's result, and the final weights."""
    model = mlp()
    model.compile(keras.optimizers.SGD(0.5, momentum=0.5), "mse")

    def fit(*others, **arguments):
        callbacks = [*create_callbacks(), *others]
        return model.fit(
            *some_data(), batch_size=10, shuffle=False, verbose=0, callbacks=callbacks, **arguments
        ).epoch

    return script(model, fit), model.get_weights()


def assert_equals_plain_keras(script, strategy, folder):
    key = f"calls of fit: {script.__name__}"
    plain_epochs, plain_weights = plain_reference(key, lambda: train(script))
    with strategy.scope(), in_one_process():
        epochs, weights = train(script, lambda: [CheckpointAndResume(folder)])
    assert epochs == plain_epochs
    for weight, plain in zip(weights, plain_weights, strict=True):
        np.testing.assert_allclose(weight, plain, atol=1e-5, err_msg=key)


@pytest.mark.slow(except_for=["best_weights"])
@pytest.mark.parametrize("script", SCRIPTS)
def test_a_later_call_continues_as_in_plain_keras(script, tmp_path):
    assert_equals_plain_keras(script, tfdist.HierarchicalStrategy(), tmp_path)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_later_call_continues_as_in_plain_keras_on_shards():
    strategy = tfdist.HierarchicalStrategy(shard_weights=True)
    for script in SCRIPTS:
        assert_equals_plain_keras(script, strategy, script.__name__)


@pytest.mark.slow
@pytest.mark.every_stack(only=["dataset-(2, 2)"])
@pytest.mark.parametrize("crash", [(2, 0), (2, 2), (3, 3)], ids=str)
@pytest.mark.parametrize(
    ("is_dataset", "is_shared"),
    [(False, True), (False, False), (True, False)],
    ids=["arrays in one directory", "arrays", "dataset"],
)
def test_a_restart_repeats_the_calls_on_shuffled_data(is_dataset, is_shared, crash, tmp_path):
    @in_one_process()
    def script(folder, stop):
        model = model_of(lambda: keras.optimizers.Adam(0.05), dropout=keras.__version__ >= "3")
        x, y = some_data()
        data = {"x": x, "y": y, "batch_size": 10}
        if is_dataset:
            dataset = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(48, seed=3).batch(10)
            data = {"x": dataset, "shuffle": False}
        losses = []
        for start in (0, 2, 4):
            directory = folder if is_shared else folder / str(start)
            saving = CheckpointAndResume(directory, every_steps=2, allow_changes=is_shared)
            history = model.fit(
                **data, initial_epoch=start, epochs=start + 2, verbose=0, callbacks=[saving, stop]
            )
            losses += history.history["loss"]
        return losses, model.get_weights()

    expected_losses, expected_weights = script(tmp_path / "whole", Stop(99, 0))
    with pytest.raises(InterruptedError):
        script(tmp_path / "interrupted", Stop(*crash))
    losses, weights = script(tmp_path / "interrupted", Stop(99, 0))
    np.testing.assert_allclose(losses, expected_losses, atol=1e-6)
    for weight, expected in zip(weights, expected_weights, strict=True):
        np.testing.assert_allclose(weight, expected, atol=1e-6)


def fit(model, folder, *others, allow_changes=False, **arguments):
    callbacks = [CheckpointAndResume(folder, allow_changes=allow_changes), *others]
    return model.fit(*some_data(), batch_size=12, verbose=0, callbacks=callbacks, **arguments)


@pytest.mark.slow
def test_a_failed_call_does_not_let_the_next_undo_a_change(tmp_path):
    with in_one_process():
        model = model_of(sgd)
        fit(model, tmp_path, epochs=1)
        model.set_weights([weight / 2 for weight in model.get_weights()])
        with pytest.raises(InterruptedError):
            fit(model, tmp_path, Stop(1, 0), initial_epoch=1, epochs=2)
        with pytest.raises(CheckpointError, match="weights have changed"):
            fit(model, tmp_path, epochs=2)


@pytest.mark.slow
def test_an_earlier_initial_epoch_goes_back_to_its_checkpoint(tmp_path):
    with in_one_process():
        model = model_of(sgd)
        losses = fit(model, tmp_path, epochs=2, shuffle=False).history["loss"]
        max(tmp_path.glob("*.tfdist")).unlink()
        history = fit(model, tmp_path, initial_epoch=1, epochs=2, shuffle=False)
    assert history.history["loss"] == pytest.approx(losses[1:])


class DropOnce(keras.callbacks.Callback):
    has_dropped = False

    def on_epoch_begin(self, epoch, logs=None):
        if not self.has_dropped:
            self.model.optimizer.learning_rate = self.model.optimizer.learning_rate.numpy() / 10
            self.has_dropped = True


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_later_checkpoints_hold_what_only_the_first_call_has_changed():
    @in_one_process()
    def script(stop, **settings):
        model = model_of(lambda: keras.optimizers.SGD(0.1))
        dropping = DropOnce()
        fit(model, "run", dropping, epochs=1, **settings)
        fit(model, "run", dropping, stop, initial_epoch=1, epochs=4, **settings)
        return model

    with pytest.raises(InterruptedError):
        script(Stop(2, 1))
    model = script(Stop(99, 0), allow_changes=True)
    assert model.optimizer.learning_rate.numpy() == pytest.approx(0.01)
