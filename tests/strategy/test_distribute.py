"""A script that is distributed by one line gives what it gives without."""

import contextlib
import gc
import io
import json
import os
import random
import threading

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import (
    assert_equal_on_all_ranks,
    assert_same_training,
    mlp,
    some_data,
    train,
)
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import LaunchError


def script(verbose=0):
    """What a user has written for one process."""
    x, y = some_data(samples=50)
    keras.utils.set_random_seed(1)
    model = mlp()
    model.compile(keras.optimizers.Adam(0.02), "mse", metrics=["mae"])
    callbacks = [
        keras.callbacks.EarlyStopping("val_loss", patience=2),
        keras.callbacks.ModelCheckpoint("best.keras"),
    ]
    history = model.fit(
        x,
        y,
        batch_size=8,
        epochs=4,
        validation_split=0.2,
        shuffle=False,
        verbose=verbose,
        callbacks=callbacks,
    )
    again = keras.models.load_model("best.keras")
    return {
        **{name: np.array(values) for name, values in history.history.items()},
        "evaluate": np.array(model.evaluate(x, y, verbose=verbose)),
        "predict": model.predict(x[:9], verbose=verbose),
        "predict of what was saved": again.predict(x[:9], verbose=verbose),
        "weights": np.concatenate([weight.ravel() for weight in model.get_weights()]),
    }


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 1, "tensorflow"))
def test_a_script_unchanged():
    plain = plain_reference("a plain script", script)
    strategy = tfdist.distribute()
    assert tfdist.distribute() is strategy  # a cell that is run twice
    # Scripts split their data with these generators.
    assert_equal_on_all_ranks(strategy, [np.random.permutation(50), np.array([random.random()])])
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        actual = script(verbose="auto")
    assert bool(printed.getvalue()) == strategy.is_chief
    for name, expected in plain.items():
        np.testing.assert_allclose(actual[name], expected, rtol=1e-4, atol=1e-5, err_msg=name)

    keras.backend.clear_session()
    assert mlp().distribute_strategy is strategy
    other = tfdist.distribute(fusion_bytes=0)
    assert other is not strategy
    assert mlp().distribute_strategy is other
    tf.distribute.experimental_set_strategy(None)
    assert not tf.distribute.has_strategy()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_chief_and_a_worker():
    config = json.loads(os.environ["TF_CONFIG"])
    first, second = config["cluster"]["worker"]
    rank = config["task"]["index"]
    task = {"type": ("chief", "worker")[rank], "index": 0}
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv(
            "TF_CONFIG",
            json.dumps({"cluster": {"worker": [second], "chief": [first]}, "task": task}),
        )
        strategy = tfdist.HierarchicalStrategy()
    assert (strategy.rank, strategy.size) == (rank, 2)
    assert_same_training(
        train(
            strategy,
            mlp,
            some_data(),
            fit={"batch_size": 8},
            optimizer=keras.optimizers.Adam,
            loss=squares,
        )
    )


def squares():
    return keras.losses.MeanSquaredError()


@pytest.mark.slow
def test_in_a_thread_that_ends():
    """Where TensorFlow fails to close the scope, pytest sees it."""
    thread = threading.Thread(target=tfdist.distribute)
    thread.start()
    thread.join()
    gc.collect()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_model_that_was_compiled_before_is_refused_until_it_is_compiled_again():
    model = mlp()
    model.compile("sgd", "mse")
    model.save(f"{os.getpid()}.keras")
    loaded = keras.models.load_model(f"{os.getpid()}.keras")
    strategy = tfdist.distribute()
    for candidate in (model, loaded):
        with refused(LaunchError, model=candidate.name):
            candidate.fit(*some_data())
        if KERAS_3:  # Keras 2 refuses to compile it
            candidate.compile("sgd", "mse")
            candidate.fit(*some_data(), verbose=0)
            assert_equal_on_all_ranks(strategy, candidate.get_weights())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_earlier_model_whose_optimizer_would_be_sharded_is_refused_with_the_same_error():
    model = mlp()
    model.compile("sgd", "mse")
    tfdist.distribute(shard_optimizer=True)
    with refused(LaunchError, model=model.name):
        model.fit(*some_data())
