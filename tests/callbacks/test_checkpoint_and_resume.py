import logging
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.checkpoint_and_resume import (
    assert_same_weights,
    crashed,
    model_of,
    Noise,
    run,
    sgd,
    shared_folder,
    shuffled,
    Stop,
)
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks, skip_unless_installed
from tests.support.killing import start, weights_differ
from tests.support.state.stored import files, flip_a_bit, load, pack, save
from tests.support.training import assert_equal_on_all_ranks, some_data
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import (
    BatchSizeRamp,
    CheckpointAndResume,
    CosineAnnealing,
    LearningRateWarmup,
    OptimizerRestart,
)
from tfdist.data import rampable
from tfdist.errors import CheckpointError, InvalidArgumentError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, GradientAccumulation, LARS


@pytest.mark.slow
def test_a_recreated_model_resumes_although_keras_renumbers_its_weights(tmp_path):
    for epochs in (1, 2):
        with HierarchicalStrategy().scope():
            layer = keras.layers.Dense(1)
            layer.unnamed = layer.add_weight(shape=(), initializer="ones", trainable=False)
            model = keras.Sequential([keras.Input((1,)), layer])
            model.compile(sgd(), "mse")
        history = model.fit(
            np.ones((4, 1)),
            np.ones((4, 1)),
            epochs=epochs,
            verbose=0,
            callbacks=[CheckpointAndResume(tmp_path, restore_history=False)],
        )
    assert history.epoch == [1]


def shuffled_arrays():
    x, y = some_data()
    return {"x": x, "y": y, "batch_size": 12, "shuffle": True}


def growing():
    return {
        "x": rampable(tf.data.Dataset.from_tensor_slices(some_data()).shuffle(48, seed=5), 4),
        "shuffle": False,
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "data", "dropout"),
    [
        # Keras 2's dropout draws from its operations' state.
        (lambda: keras.optimizers.Adam(0.01), shuffled_arrays, KERAS_3),
        (
            lambda: LossScaleOptimizer(LARS(0.5, trust_coefficient=0.05), dynamic_growth_steps=5),
            shuffled,
            False,
        ),
    ],
    ids=["Adam, arrays, dropout", "LossScaleOptimizer(LARS), dataset"],
)
def test_a_resumed_run_equals_an_uninterrupted_one(optimizer, data, dropout, tmp_path):
    """The optimizer's state, the order of samples, random layers and the global generators all
    resume.
    """
    uninterrupted, _ = run(
        tmp_path / "whole", 5, Noise(), optimizer=optimizer, data=data, dropout=dropout
    )
    for epochs in (2, 5):
        np.random.seed(epochs)  # another process, whose generators are elsewhere
        noise = Noise()
        parts, history = run(
            tmp_path / "parts", epochs, noise, optimizer=optimizer, data=data, dropout=dropout
        )
    assert history.epoch == [2, 3, 4]
    assert_same_weights(parts, uninterrupted)
    assert getattr(parts.optimizer, "scale", 1) == getattr(uninterrupted.optimizer, "scale", 1)
    assert len(noise.drawn) == 5
    assert len(set(noise.drawn)) == 5
    assert len(files(tmp_path / "parts")) == 2
    other, _ = run(tmp_path / "unshuffled", 5, optimizer=optimizer, dropout=dropout)
    assert any(
        (mine != theirs).any()
        for mine, theirs in zip(other.get_weights(), uninterrupted.get_weights(), strict=True)
    )


def all_callbacks():
    stop = keras.callbacks.EarlyStopping("loss", patience=50)
    plateau = keras.callbacks.ReduceLROnPlateau("loss", factor=0.9, patience=1, min_delta=1.0)
    ramp = BatchSizeRamp(
        "plateau", monitor="learning_rate", patience=2, factor=1.5, max_batch_size=9
    )
    return [
        LearningRateWarmup(2),
        CosineAnnealing(T_0=7),
        ramp,
        OptimizerRestart(monitor="loss", patience=2),
        plateau,
        stop,
        Noise(),
    ]


@pytest.mark.slow
def test_callback_state_resumes(tmp_path):
    uninterrupted, whole_history = run(tmp_path / "whole", 7, *all_callbacks(), data=growing)
    histories = []
    for epochs in (3, 4, 7):
        parts, history = run(tmp_path / "parts", epochs, *all_callbacks(), data=growing)
        histories.append(history.history)
    assert_same_weights(parts, uninterrupted)
    for name, values in whole_history.history.items():
        assert [value for history in histories for value in history[name]] == values, name
    assert whole_history.history["batch_size"][-1] > 4


@pytest.mark.slow
def test_a_batch_stays_grown_where_its_callback_stands_first(tmp_path):
    def batch_sizes(folder, epochs):
        callbacks = [
            BatchSizeRamp("plateau", monitor="learning_rate", patience=1, factor=2),
            CheckpointAndResume(folder, restore_history=False),
        ]
        return (
            model_of(sgd)
            .fit(**growing(), epochs=epochs, verbose=0, callbacks=callbacks)
            .history["batch_size"]
        )

    assert batch_sizes(tmp_path, 3) + batch_sizes(tmp_path, 4) == [4, 4, 8, 16]


@pytest.mark.slow
def test_in_the_middle_of_an_epoch(tmp_path):
    """8 steps an epoch, saved before steps 3 and 6; with callbacks that act where an epoch begins,
    which is not said twice.
    """
    settings = {"every_steps": 3}

    def make():
        return [
            LearningRateWarmup(2),
            CosineAnnealing(T_0=2),
            OptimizerRestart(every_epochs=1),
            Noise(),
        ]

    def adam():
        return LossScaleOptimizer(keras.optimizers.Adam(0.01), dynamic_growth_steps=3)

    def dgc():
        return DGC(0.1, sparsity=0.5, rampup=(), dense_below=10)

    for name, positions, kwargs in (
        ("dataset", [(0, 4), (2, 5)], {"data": lambda: shuffled(6), "optimizer": adam}),
        (
            "arrays",
            [(2, 5)],
            {"data": lambda: {**shuffled_arrays(), "batch_size": 6}, "optimizer": dgc},
        ),
    ):
        kwargs["settings"] = settings
        uninterrupted, whole_history = run(tmp_path / f"{name}-whole", 4, *make(), **kwargs)
        parts, history = crashed(tmp_path / name, 4, positions, make, **kwargs)
        assert_same_weights(parts, uninterrupted)
        assert history.epoch == [2, 3]
        for log, values in whole_history.history.items():
            np.testing.assert_allclose(
                history.history[log], values[2:], rtol=1e-6, err_msg=f"{name} {log}"
            )
        names = [path.name for path in files(tmp_path / name)]
        assert names == ["epoch-000003-step-00000006.tfdist", "epoch-000004.tfdist"]


@pytest.mark.slow
def test_nothing_is_saved_during_accumulation(tmp_path):
    def optimizer():
        return GradientAccumulation(keras.optimizers.SGD(0.1, momentum=0.9), 3)

    settings = {"every_steps": 1, "keep": 99}
    uninterrupted, _ = run(
        tmp_path / "whole", 3, optimizer=optimizer, data=shuffled, settings=settings
    )
    assert [path.name for path in files(tmp_path / "whole")][:3] == [
        "epoch-000001.tfdist",
        "epoch-000001-step-00000002.tfdist",
        "epoch-000002.tfdist",
    ]
    parts, _ = crashed(
        tmp_path / "parts", 3, [(1, 3)], list, optimizer=optimizer, data=shuffled, settings=settings
    )
    assert_same_weights(parts, uninterrupted)


@pytest.mark.slow
def test_steps_per_epoch_that_differ_from_the_data(tmp_path):
    """Keras 3 reads on where an epoch ends."""

    def data():
        return {"x": shuffled()["x"].repeat(), "steps_per_epoch": 3, "shuffle": False}

    uninterrupted, _ = run(tmp_path / "whole", 4, data=data)
    run(tmp_path / "between", 2, data=data)
    assert_same_weights(run(tmp_path / "between", 4, data=data)[0], uninterrupted)
    within, _ = crashed(
        tmp_path / "within", 4, [(1, 2), (3, 1)], list, data=data, settings={"every_steps": 1}
    )
    assert_same_weights(within, uninterrupted)


class Break(keras.callbacks.Callback):
    """Puts NaN into the weights as an epoch begins."""

    def __init__(self, epoch):
        super().__init__()
        self.epoch = epoch

    def on_epoch_begin(self, epoch, logs=None):
        if epoch == self.epoch:
            self.model.set_weights([weight * np.nan for weight in self.model.get_weights()])

    def get_state(self):
        return {}

    def set_state(self, state):
        self.epoch = None


@pytest.mark.slow
@on_ranks(Layout(), Layout(2, launcher="mpi"))
def test_a_state_with_nan_is_not_written():
    strategy = HierarchicalStrategy()
    folder = shared_folder(strategy, "with-nan")
    run(folder, 5, Break(2), keras.callbacks.TerminateOnNaN(), strategy=strategy)
    model, history = run(folder, 5, Break(2), strategy=strategy)
    assert history.epoch == [2, 3, 4]
    assert np.isfinite(model.get_weights()[0]).all()


@pytest.mark.slow
def test_a_damaged_file_is_named_and_the_one_before_is_used(tmp_path, caplog):
    uninterrupted, _ = run(tmp_path / "whole", 4)
    run(tmp_path / "parts", 3)
    older, newer = files(tmp_path / "parts")
    newer.write_bytes(newer.read_bytes()[:-100])
    (tmp_path / "parts" / "epoch-000009.tmp").write_bytes(b"half a file")
    parts, history = run(tmp_path / "parts", 4)
    assert history.epoch == [2, 3]
    assert "epoch-000003.tfdist is damaged" in caplog.text
    assert not list((tmp_path / "parts").glob("*.tmp"))
    assert_same_weights(parts, uninterrupted)
    for path in files(tmp_path / "parts"):
        flip_a_bit(path)
    before = {path: path.read_bytes() for path in (tmp_path / "parts").iterdir()}
    with pytest.raises(CheckpointError, match=r"parts.*epoch-000004.tfdist.*epoch-"):
        run(tmp_path / "parts", 5)
    assert before == {path: path.read_bytes() for path in (tmp_path / "parts").iterdir()}
    assert older not in before


@pytest.mark.slow
def test_checkpoints_of_another_model_are_refused(tmp_path):
    run(tmp_path, 1)
    with pytest.raises(CheckpointError, match="SGD in the file, Adam here"):
        run(tmp_path, 2, optimizer=lambda: keras.optimizers.Adam(0.1))
    with HierarchicalStrategy().scope():
        model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(1)])
        model.compile(sgd(), "mse")
    with pytest.raises(CheckpointError, match=r"kernel \(6, 8\) in the file, kernel \(6, 1\) here"):
        model.fit(*some_data(), verbose=0, callbacks=[CheckpointAndResume(tmp_path)])
    about, arrays = load(tmp_path)
    files(tmp_path)[-1].write_bytes(pack({**about, "format": 99}, arrays))
    with refused(CheckpointError, format=99):
        run(tmp_path, 2)


@pytest.mark.slow
def test_the_resume_position_and_changed_settings_are_logged(tmp_path, caplog):
    caplog.set_level(logging.INFO, "tfdist")

    def logged(epochs, **kwargs):
        caplog.clear()
        run(tmp_path, epochs, **kwargs)
        return [record.getMessage() for record in caplog.records if "epoch" in record.getMessage()]

    assert logged(2) == []
    assert logged(4) == [f"Training resumes in epoch 3 of 4, from {tmp_path}/epoch-000002.tfdist."]
    assert logged(4) == [
        f"4 of 4 epochs are done, according to {tmp_path}/epoch-000004.tfdist. "
        "Raise `epochs` to continue, or use another directory to start over."
    ]
    (line,) = logged(
        5,
        optimizer=lambda: keras.optimizers.SGD(0.3, momentum=0.8),
        settings={"allow_changes": True},
    )
    assert "the script has changed: optimizer.learning_rate was 0.1, is 0.3; " in line
    assert "optimizer.momentum was 0.9, is 0.8. The checkpoint's learning rate is kept" in line


@pytest.mark.slow
def test_rerunning_a_finished_run_gives_the_same_weights(tmp_path, caplog):
    """EarlyStopping restores the best weights, which are not those that training would resume
    from.
    """
    caplog.set_level(logging.INFO, "tfdist")
    left = []
    for epochs in (9, 9, 9, 12):
        stop = keras.callbacks.EarlyStopping(
            "loss", mode="max", patience=1, restore_best_weights=True
        )
        log = keras.callbacks.CSVLogger(tmp_path / "log.csv")
        model, history = run(tmp_path / "runs", epochs, stop, log)
        left.append((model, history.epoch))
    assert [epochs for _, epochs in left] == [[0, 1], [], [], []]
    assert "EarlyStopping had ended training after 2 of 12 epochs" in caplog.text
    for model, _ in left[1:]:
        assert_same_weights(model, left[0][0])
    assert len((tmp_path / "log.csv").read_text().splitlines()) == 3
    if KERAS_3:  # Keras 2 goes back within the epoch
        # Without it training resumes from the last weights, as if nothing had stopped it.
        uninterrupted, _ = run(tmp_path / "whole", 4)
        assert_same_weights(run(tmp_path / "runs", 4)[0], uninterrupted)


@pytest.mark.slow
def test_the_best_weights_from_before_an_interruption_are_restored(tmp_path):
    def stop():
        return keras.callbacks.EarlyStopping(
            "loss", mode="max", patience=3, restore_best_weights=True
        )

    with pytest.raises(InterruptedError):
        run(tmp_path / "parts", 9, stop(), Stop(2, 1))
    assert_same_weights(
        run(tmp_path / "parts", 9, stop())[0], run(tmp_path / "whole", 9, stop())[0]
    )


@pytest.mark.slow
def test_every_epochs_and_wrong_arguments(tmp_path):
    x, y = some_data()
    model_of(sgd).fit(
        x, y, epochs=5, verbose=0, callbacks=[CheckpointAndResume(tmp_path, every_epochs=2, keep=9)]
    )
    assert [path.name for path in files(tmp_path)] == [f"epoch-00000{n}.tfdist" for n in (2, 4, 5)]
    with refused(InvalidArgumentError, every_epochs=0):
        CheckpointAndResume(tmp_path, every_epochs=0)
    for keep in (0, 2.0):
        with refused(InvalidArgumentError, keep=keep):
            CheckpointAndResume(tmp_path, keep=keep)
    with refused(InvalidArgumentError, every_steps=0):
        CheckpointAndResume(tmp_path, every_steps=0)


def test_the_folder_must_be_local_or_a_bucket():
    with refused(InvalidArgumentError, directory="ftp://bucket/run"):
        CheckpointAndResume("ftp://bucket/run")
    assert CheckpointAndResume("~/run").directory == pathlib.Path.home() / "run"


@pytest.mark.essential
@on_ranks(Layout(2, 2, "mpi"))
def test_on_ranks():
    strategy = HierarchicalStrategy()
    for name, optimizer in {
        "dgc": lambda: DGC(0.1, sparsity=0.6, rampup=(), dense_below=10)
    }.items():
        uninterrupted, _ = run(
            shared_folder(strategy, f"{name}-whole"),
            4,
            Noise(),
            optimizer=optimizer,
            data=shuffled,
            strategy=strategy,
        )
        run(
            shared_folder(strategy, f"{name}-parts"),
            2,
            Noise(),
            optimizer=optimizer,
            data=shuffled,
            strategy=strategy,
        )
        np.random.seed(strategy.rank)
        parts, _ = run(
            shared_folder(strategy, f"{name}-parts"),
            4,
            Noise(),
            optimizer=optimizer,
            data=shuffled,
            strategy=strategy,
        )
        assert_same_weights(parts, uninterrupted)
        assert_equal_on_all_ranks(strategy, parts.get_weights())
    # In the middle of an epoch.
    settings = {"every_steps": 2}
    adam = lambda: keras.optimizers.Adam(0.01)  # noqa: E731
    kwargs = {"optimizer": adam, "data": shuffled, "strategy": strategy, "settings": settings}
    uninterrupted, whole_history = run(shared_folder(strategy, "steps-whole"), 3, **kwargs)
    parts_of_steps, history = crashed(shared_folder(strategy, "steps"), 3, [(1, 3)], list, **kwargs)
    assert_same_weights(parts_of_steps, uninterrupted)
    for log, values in whole_history.history.items():
        np.testing.assert_allclose(history.history[log], values[1:], rtol=1e-6, err_msg=log)
    # A file of three ranks: what two of them had for themselves goes to one.
    if strategy.size == 2:
        kernel = parts.trainable_variables[0]
        total = strategy.extended.group.all_gather_stacked(
            parts.optimizer.slot("residual", kernel).numpy()
        ).sum(0)
        folder = shared_folder(strategy, "dgc-parts")
        if strategy.is_chief:
            about, arrays = load(folder)
            arrays = {
                name: np.concatenate([rows, rows[:1] * 0 + 1.0]) if name.startswith("own") else rows
                for name, rows in arrays.items()
            }
            save(folder, about, arrays)
        again, _ = run(folder, 4, Noise(), optimizer=optimizer, data=shuffled, strategy=strategy)
        resumed = strategy.extended.group.all_gather_stacked(
            again.optimizer.slot("residual", again.trainable_variables[0]).numpy()
        )
        np.testing.assert_allclose(resumed.sum(0), total + 1.0, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("layout", [Layout(1), Layout(2, 1, "mpi")], ids=str)
def test_killed_at_any_moment(layout, tmp_path):
    """SIGKILL of all processes at moments that differ from start to start; `make soak` has more of
    them.
    """
    skip_unless_installed(layout.launcher)
    rng = np.random.default_rng()
    moments = (4, 13) if layout.launcher == "none" else (25,)
    assert start(layout, tmp_path, "whole", None)
    assert [
        start(layout, tmp_path, "killed", steps, rng.uniform(0, 0.05)) for steps in moments
    ] == [False] * len(moments)
    assert start(layout, tmp_path, "killed", None)
    assert weights_differ(tmp_path, "whole", "killed") == []
