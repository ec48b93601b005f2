"""Keras's callbacks that write files, on several ranks."""

import pathlib

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_equal_on_all_ranks, mlp, some_data
from tfdist._compat.keras_version import KERAS_3


class Crash(keras.callbacks.Callback):
    """Ends a `fit` at the beginning of its third epoch."""

    def on_epoch_begin(self, epoch, logs=None):
        if epoch == 2:
            raise InterruptedError


def fit(callbacks, epochs=4):
    keras.utils.set_random_seed(1)
    model = mlp()
    model.compile(keras.optimizers.Adam(0.01), "mse")
    return model, model.fit(
        *some_data(), batch_size=12, epochs=epochs, shuffle=False, verbose=0, callbacks=callbacks
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_files_are_written_once():
    strategy = tfdist.distribute()
    written = []
    save = keras.Model.save
    keras.Model.save = lambda self, path, *args, **kwargs: (
        written.append(str(path)) or save(self, path, *args, **kwargs)
    )
    log = keras.callbacks.CSVLogger("log.csv")
    board = keras.callbacks.TensorBoard("board", histogram_freq=1)
    checkpoint = keras.callbacks.ModelCheckpoint("model.keras", monitor="loss", save_best_only=True)
    uninterrupted, history = fit([[log, board], checkpoint])  # Keras takes lists of lists
    assert checkpoint.best == min(history.history["loss"])
    assert checkpoint.model is uninterrupted
    # Whoever does not write it reads the last one all the same.
    for mine, other in zip(
        uninterrupted.get_weights(),
        keras.models.load_model("model.keras").get_weights(),
        strict=True,
    ):
        np.testing.assert_array_equal(mine, other)
    assert len(written) == (4 if strategy.is_chief or not KERAS_3 else 0)
    assert len(pathlib.Path("log.csv").read_text().splitlines()) == 5
    assert len(list(pathlib.Path("board", "train").glob("*.v2"))) == 1

    class EachRank(keras.callbacks.CSVLogger):
        """What a user asks for on each rank."""

    def backup():
        """On Keras 3 it may be on rank 0 only, as scripts for Horovod have it."""
        return (
            [keras.callbacks.BackupAndRestore("backup")] if strategy.is_chief or not KERAS_3 else []
        )

    mine = [
        EachRank(f"log-{strategy.rank}.csv"),
        keras.callbacks.ModelCheckpoint(f"model-{strategy.rank}.keras"),
    ]
    mine += [
        keras.callbacks.CSVLogger(f"own-{strategy.rank}.csv"),
        keras.callbacks.TensorBoard(f"board-{strategy.rank}"),
    ]
    mine += [keras.callbacks.CSVLogger("common.csv", append=True)]
    mine += [keras.callbacks.CSVLogger("last.csv")] if strategy.rank == 1 else []
    with pytest.raises(InterruptedError):
        fit([Crash(), *mine, *backup()])
    assert pathlib.Path(f"log-{strategy.rank}.csv").exists()
    for name in (f"own-{strategy.rank}.csv", "last.csv" if strategy.rank == 1 else "common.csv"):
        assert [line.partition(",")[0] for line in pathlib.Path(name).read_text().splitlines()] == [
            "epoch",
            "0",
            "1",
        ]
    assert len(list(pathlib.Path(f"board-{strategy.rank}", "train").glob("*.v2"))) == 1
    if KERAS_3:  # Keras 2 lets rank 0 save alone, whatever the path
        assert pathlib.Path(f"model-{strategy.rank}.keras").exists()

    parts, history = fit(backup())
    assert history.epoch == [2, 3]
    assert_equal_on_all_ranks(strategy, parts.get_weights())
    for mine, theirs in zip(parts.get_weights(), uninterrupted.get_weights(), strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-6)
