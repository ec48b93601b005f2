import itertools
import types

import keras
import numpy as np
import pytest

from tfdist.callbacks import StepTime


@pytest.mark.slow
def test_median_time_of_a_step_is_logged_without_the_first():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    seen = []
    callbacks = [
        StepTime(),
        keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: seen.append(dict(logs))),
    ]
    history = model.fit(
        np.ones((8, 1)), np.ones((8, 1)), batch_size=2, epochs=2, verbose=0, callbacks=callbacks
    )
    times_s = history.history["step_time_s"]
    assert [logs["step_time_s"] for logs in seen] == times_s
    assert all(0 < time_s < 1 for time_s in times_s)


@pytest.mark.slow
def test_an_epoch_of_one_step_has_no_time():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    history = model.fit(
        np.ones((2, 1)), np.ones((2, 1)), batch_size=2, epochs=1, verbose=0, callbacks=[StepTime()]
    )
    assert np.isnan(history.history["step_time_s"][0])


def test_steps_that_are_taken_at_once_are_counted(monkeypatch):
    monkeypatch.setattr(
        "tfdist.callbacks.step_time.time",
        types.SimpleNamespace(perf_counter=itertools.count().__next__),
    )
    callback = StepTime()
    logs = {}
    callback.set_params({"steps": 10})
    callback.on_train_begin()
    callback.on_epoch_begin(0)
    for first, last in ((0, 3), (4, 7), (8, 11)):
        callback.on_train_batch_begin(first)
        callback.on_train_batch_end(last)
    callback.on_epoch_end(0, logs)
    assert logs["step_time_s"] == 0.375  # the median of a fourth and a half
