"""After a restart, `fit` returns the history that it would have without the interruption."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.checkpoint_and_resume import model_of, sgd, Stop
from tests.support.errors import refused
from tests.support.references import plain_reference
from tests.support.restarts import in_one_process
from tests.support.training import mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import InvalidArgumentError

PHASES = ((0, 2), (2, 4))


class LogBias(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        logs["bias"] = self.model.get_weights()[1]


def histories_of(phases, create_callbacks=list):
    """Calls `fit` for each pair of `initial_epoch` and `epochs`, as a fine-tuning script does."""
    keras.utils.set_random_seed(1)
    model = mlp()
    model.compile(sgd(), "mse")
    histories = []
    for initial_epoch, epochs in phases:
        history = model.fit(
            *some_data(),
            batch_size=12,
            initial_epoch=initial_epoch,
            epochs=epochs,
            shuffle=False,
            verbose=0,
            callbacks=[LogBias(), *create_callbacks()],
        )
        histories.append({"epoch": list(history.epoch), **history.history})
    return histories


@in_one_process()
def start(folder, phases, *others):
    def create_callbacks():
        return [CheckpointAndResume(folder, allow_changes=True), *others]

    with HierarchicalStrategy().scope():
        return histories_of(phases, create_callbacks)


@pytest.mark.every_stack(only=["3"])
@pytest.mark.slow(except_for=["3"])
@pytest.mark.parametrize("crash_epoch", [1, 2, 3])
def test_each_fit_of_a_restarted_script_has_its_own_epochs(crash_epoch, tmp_path):
    expected = plain_reference("histories of two phases", lambda: histories_of(PHASES))
    with pytest.raises(InterruptedError):
        start(tmp_path, PHASES, Stop(crash_epoch, 1))
    for run in ("resumed", "finished"):
        histories = start(tmp_path, PHASES, Stop(99, 0))
        for history, plain in zip(histories, expected, strict=True):
            assert history.keys() == plain.keys() == {"epoch", "loss", "bias"}
            for name, values in plain.items():
                np.testing.assert_allclose(history[name], values, atol=1e-5, err_msg=run)


def test_the_history_ends_with_the_epoch_whose_weights_are_loaded(tmp_path):
    start(tmp_path, [(0, 3)])
    (history,) = start(tmp_path, [(0, 2)])
    assert history["epoch"] == [0, 1, 2]


@pytest.mark.slow
def test_a_fit_that_stopped_early_does_not_get_the_epochs_of_the_next(tmp_path):
    @in_one_process()
    def script():
        model = model_of(sgd)

        def fit(*others, **arguments):
            callbacks = [CheckpointAndResume(tmp_path, allow_changes=True), *others]
            return model.fit(*some_data(), verbose=0, callbacks=callbacks, **arguments).epoch

        first = fit(keras.callbacks.EarlyStopping("loss", min_delta=99, patience=1), epochs=4)
        return first, fit(initial_epoch=len(first), epochs=5)

    assert script() == script() == ([0, 1], [2, 3, 4])


@pytest.mark.every_stack(only=["stopped"])
@pytest.mark.slow(except_for=["stopped"])
@pytest.mark.parametrize("patience", [1, 9], ids=["stopped", "completed"])
def test_a_finished_run_keeps_the_results_of_early_stopping(tmp_path, patience):
    def script():
        model = model_of(sgd)
        scores = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: logs.update(score=abs(epoch - 1) + 0.5)
        )
        stopping = keras.callbacks.EarlyStopping(
            "score", patience=patience, mode="min", restore_best_weights=True
        )
        callbacks = [CheckpointAndResume(tmp_path), scores, stopping]
        model.fit(*some_data(), epochs=4, verbose=0, callbacks=callbacks)
        assert (stopping.best, stopping.best_epoch) == (0.5, 1)
        return stopping.stopped_epoch, stopping.best_weights, model.get_weights()

    np.testing.assert_equal(script(), script())


class Shrink(keras.callbacks.Callback):
    """Divides the final weights by the number of epochs that it has counted."""

    epochs = 0

    def on_train_begin(self, logs=None):
        self.epochs = 0

    def on_epoch_end(self, epoch, logs=None):
        self.epochs += 1

    def on_train_end(self, logs=None):
        if self.epochs:
            self.model.set_weights([weight / self.epochs for weight in self.model.get_weights()])

    def get_state(self):
        return {"epochs": self.epochs}

    def set_state(self, state):
        self.epochs = state["epochs"]


@pytest.mark.slow(except_for=["alone"])
@pytest.mark.parametrize("starts_afresh", [False, True], ids=["alone", "after_early_stopping"])
def test_a_finished_run_does_not_change_its_final_weights_again(tmp_path, starts_afresh):
    def script():
        model, shrink = model_of(sgd), Shrink()
        others = [shrink]
        if starts_afresh:
            shrink.get_state, shrink.set_state = dict, lambda state: None
            others.insert(0, keras.callbacks.EarlyStopping("loss", 0, 9, restore_best_weights=True))
        callbacks = [CheckpointAndResume(tmp_path), *others]
        model.fit(*some_data(), epochs=2, verbose=0, callbacks=callbacks)
        assert starts_afresh or shrink.epochs == 2
        return model.get_weights()

    np.testing.assert_equal(script(), script())


@pytest.mark.slow(except_for=["default"])
@pytest.mark.parametrize("options", [{}, {"restore_history": True}], ids=["default", "True"])
def test_logged_values_come_back_but_large_arrays_only_on_request(tmp_path, options):
    values = {
        "bfloat16": tf.constant(0.5, tf.bfloat16),
        "longdouble": np.ones(2, np.longdouble),
        "small": np.eye(64),
        "large": np.eye(65),
    }

    class Log(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            logs.update(values)

    for _ in range(2):
        callbacks = [CheckpointAndResume(tmp_path, **options), Log()]
        history = model_of(sgd).fit(*some_data(), verbose=0, callbacks=callbacks).history
    expected = values | {"bfloat16": 0.5} | ({} if options else {"large": None})
    np.testing.assert_equal({name: history[name][0] for name in values}, expected)


def test_an_unknown_setting_is_refused():
    with refused(InvalidArgumentError, restore_history="all"):
        CheckpointAndResume("run", restore_history="all")
