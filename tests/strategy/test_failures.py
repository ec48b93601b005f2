"""A failure on one rank ends all of them promptly, with an error that says what failed and
where.
"""

import os
import pathlib
import signal
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks, RanksFailed, run_on_ranks
from tfdist.errors import LaunchError, UnsupportedError

BOTH = (Layout(2, 1, "mpi"), Layout(2, 1, "horovod"))
X = np.ones((64, 3), "float32")
Y = np.ones((64, 1), "float32")


def create_model(
    strategy, width=4, activation="relu", l2=None, loss="mse", metrics=(), dtype=None, **kwargs
):
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((3,)),
                keras.layers.Dense(width, activation=activation, dtype=dtype),
                keras.layers.Dense(1, kernel_regularizer=l2),
            ]
        )
        model.compile(
            keras.optimizers.SGD(kwargs.pop("rate", 0.01)), loss, metrics=list(metrics), **kwargs
        )
    return model


@pytest.mark.slow
@on_ranks(*BOTH)
def test_undistributed_models_are_refused():
    def plain():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        return model

    early = plain()
    strategy = tfdist.HierarchicalStrategy()
    with tf.distribute.MirroredStrategy(["CPU:0"]).scope():
        of_another = plain()
    for model in (early, plain(), of_another):
        for train in (model.fit, model.train_on_batch):
            with refused(LaunchError, model=model.name) as caught:
                train(X, Y)
            assert "2 processes" in str(caught.value)
    model.evaluate(X, Y, verbose=0)
    with tfdist.HierarchicalStrategy(communicator="local").scope():
        on_purpose = plain()
    if strategy.is_chief:
        on_purpose.fit(X, Y, verbose=0)


@pytest.mark.slow
@pytest.mark.smoke(only=["horovod-2x1"])
@on_ranks(Layout(3, 1, "mpi"), Layout(2, 1, "horovod"))
def test_settings_that_differ_are_named_on_every_rank():
    strategy = tfdist.HierarchicalStrategy()
    odd = strategy.rank == strategy.size - 1
    cases = {
        "units": ({"width": 4 + odd}, {}),
        "dtype": ({"dtype": "mixed_bfloat16" if odd else "float32"}, {}),
        "activation": ({"activation": "tanh" if odd else "relu"}, {}),
        "regularizer": ({"l2": "l2" if odd else None}, {}),
        "loss": ({"loss": "mae" if odd else "mse"}, {}),
        "metrics": ({"metrics": ["mae"] if odd else []}, {}),
        "learning_rate": ({"rate": 0.02 if odd else 0.01}, {}),
        "batch": ({}, {"batch_size": 8 if odd else 16}),
        "class_weight": (
            {},
            {"class_weight": {np.int64(0): 1.0, np.int64(1): np.float32(2 + odd)}},
        ),
        "epochs": ({}, {"epochs": 3 if odd else 2}),
        "validation": ({}, {"validation_data": (X, Y) if odd else None}),
        "callbacks": ({}, {"callbacks": [keras.callbacks.EarlyStopping("loss")] if odd else []}),
    }
    for setting, (model_arguments, fit_arguments) in cases.items():
        model = create_model(strategy, **model_arguments)
        start = time.monotonic()
        with pytest.raises(
            tfdist.RankMismatchError, match=rf"Received: .*{setting}.* on rank {strategy.size - 1}"
        ):
            model.fit(X, Y, verbose=0, **fit_arguments)
        assert time.monotonic() - start < 10
    create_model(strategy).fit(
        X, Y, verbose=0, callbacks=[keras.callbacks.CSVLogger(os.devnull)] if odd else []
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_differences_that_are_no_error():
    check_numbers_that_keras_puts_into_names_are_no_setting()
    check_weights_that_differ_in_their_last_number_become_those_of_rank_0()


def check_numbers_that_keras_puts_into_names_are_no_setting():
    class Scale(keras.layers.Layer):
        def build(self, shape):
            self.factor = self.add_weight(shape=(), initializer="ones")
            self.shift = self.add_weight(shape=(), initializer="zeros", name=f"{self.name}_shift")

        def call(self, inputs):
            return self.factor * inputs + self.shift

    strategy = tfdist.HierarchicalStrategy()
    if strategy.is_chief:
        Scale()(Y)
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), Scale()])
        model.compile(keras.optimizers.SGD(0.1), "mse")
    model.fit(Y, 2 * Y, batch_size=len(Y), verbose=0)
    np.testing.assert_allclose(model.get_weights(), [1.2, 0.2], rtol=1e-6)


def check_weights_that_differ_in_their_last_number_become_those_of_rank_0():
    strategy, num_classes = tfdist.HierarchicalStrategy(), 1025  # their bytes are no multiple of 8
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(num_classes)])
        model.compile(keras.optimizers.SGD(0.0), "mse")
    targets = np.zeros((len(Y), num_classes))
    bias = model.layers[0].bias
    model.fit(Y, targets, verbose=0)
    if strategy.is_chief:
        bias.assign(np.eye(num_classes, dtype="float32")[-1])
    model.fit(Y, targets, verbose=0)
    assert bias.numpy()[-1] == 1


@pytest.mark.slow
@on_ranks(*BOTH)
def test_refusals_with_two_ranks():
    strategy = tfdist.HierarchicalStrategy()
    tf.random.set_seed(None)
    unseeded = tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(64).batch(8)
    with refused(UnsupportedError, seed=None):
        create_model(strategy).fit(unseeded, shuffle=False, verbose=0)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_faulty_all_reduce_is_detected_at_the_first_step():
    strategy = tfdist.HierarchicalStrategy(algorithm="engine")
    backend = strategy.extended.group._executor._backend
    all_reduce = backend.all_reduce
    backend.all_reduce = lambda tensors, name: [2 * total for total in all_reduce(tensors, name)]
    with refused(tfdist.RankMismatchError, result=..., rank=strategy.rank):
        create_model(strategy).fit(X, Y, verbose=0)


@pytest.mark.slow
@on_ranks(*BOTH, timeout_s=120)
def test_saving_on_all_ranks_and_on_one():
    strategy = tfdist.HierarchicalStrategy()
    folder = pathlib.Path.cwd()  # the same on all ranks
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((3,)), keras.layers.BatchNormalization(), keras.layers.Dense(1)]
        )
        model.compile("adam", "mse")
    callbacks = [keras.callbacks.ModelCheckpoint(str(folder / "all.keras"), save_freq=2)]
    if strategy.is_chief:
        callbacks.append(keras.callbacks.ModelCheckpoint(str(folder / "chief.keras")))
    x = np.random.default_rng(0).normal(size=(64, 3)).astype("float32")
    for _ in range(5):
        model.fit(x, x[:, :1], batch_size=16, epochs=2, verbose=0, callbacks=callbacks)
        model.save(folder / "end.keras")
        if strategy.is_chief:
            model.save_weights(folder / "end_chief.weights.h5")
        strategy._coordinator.barrier("look at the files")
        for name in ("all", "chief", "end"):
            loaded = keras.models.load_model(folder / f"{name}.keras", compile=False)
            for ours, theirs in zip(model.get_weights(), loaded.get_weights(), strict=True):
                np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-7)
        strategy._coordinator.barrier("continue")


class Act(keras.callbacks.Callback):
    def __init__(self, action):
        super().__init__()
        self.action = action

    def on_train_batch_end(self, batch, logs=None):
        if batch == 3 and self.action is not None:
            pathlib.Path(os.environ["CHECKPOINT"]).with_suffix(".time").write_text(str(time.time()))
            self.action()


def fit_and_act(action):
    strategy = tfdist.HierarchicalStrategy()
    callbacks = [keras.callbacks.ModelCheckpoint(os.environ["CHECKPOINT"], save_freq=1)]
    callbacks.append(Act(action if strategy.rank == 1 else None))
    create_model(strategy).fit(X, Y, batch_size=8, epochs=1000, verbose=0, callbacks=callbacks)


def rank_1_raises():
    def boom():
        raise ValueError("boom")

    fit_and_act(boom)


def rank_1_is_killed():
    fit_and_act(lambda: os.kill(os.getpid(), signal.SIGKILL))


def rank_1_exits():
    fit_and_act(lambda: os._exit(3))


def rank_0_evaluates_alone():
    strategy = tfdist.HierarchicalStrategy()
    model = create_model(strategy)
    model.fit(X, Y, verbose=0)
    if strategy.is_chief:
        model.evaluate(X, Y, verbose=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "function", "message"),
    [
        (
            "tensorflow",
            rank_1_raises,
            r"rank 1 left \(ValueError: boom\); rank 0 was about to: fit: (train|run)_step"
            r"|Rank 1 failed",
        ),
        (
            "tensorflow",
            rank_1_is_killed,
            r"(?s)Rank 1 was killed by signal 9.*Rank 0 failed"
            r".*connection to rank 1 at 127.0.0.1:\d+ is broken",
        ),
        *(
            (launcher, function, message)
            for launcher in ("mpi", "horovod")
            for function, message in (
                (
                    rank_1_raises,
                    r"rank 1 left \(ValueError: boom\); rank 0 was about to: fit: (train|run)_step"
                    r"|Rank 1 failed",
                ),
                (rank_1_is_killed, r"Rank 1 was killed by signal 9"),
                (rank_1_exits, r"Rank 1 exited with code 3"),
                (
                    rank_0_evaluates_alone,
                    r"rank 1 left \(its script ended\); rank 0 was about to: .*evaluate",
                ),
            )
        ),
    ],
)
def test_a_rank_that_fails_ends_the_others(launcher, function, message, tmp_path):
    checkpoint = tmp_path / "last.keras"
    with pytest.raises(RanksFailed, match=message):
        run_on_ranks(
            function, Layout(2, 1, launcher), timeout_s=90, environ={"CHECKPOINT": str(checkpoint)}
        )
    if function is not rank_0_evaluates_alone:
        failed_at = float(checkpoint.with_suffix(".time").read_text())
        assert time.time() - failed_at < 30
        keras.models.load_model(checkpoint, compile=False)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_what_a_callback_changes_on_rank_0_is_changed_on_all():
    strategy = tfdist.HierarchicalStrategy()
    model = create_model(strategy)
    rates = []
    sums = []

    def change(epoch, logs):
        if strategy.is_chief and epoch == 1:
            model.optimizer.learning_rate = 0.1
        if strategy.is_chief and epoch == 2:
            model.set_weights([np.ones_like(weight) for weight in model.get_weights()])

    def note(batch, logs):
        rates.append(float(model.optimizer.learning_rate))
        sums.append(float(sum(weight.sum() for weight in model.get_weights())))

    callbacks = [keras.callbacks.LambdaCallback(on_epoch_begin=change, on_train_batch_begin=note)]
    model.fit(X, Y, batch_size=32, epochs=3, verbose=0, callbacks=callbacks)
    np.testing.assert_allclose(rates, [0.01] * 2 + [0.1] * 4, rtol=1e-6)
    gathered = strategy.extended.group.all_gather_stacked(np.array(sums))
    np.testing.assert_array_equal(gathered[0], gathered[1])
    assert gathered[0][4] == 21
