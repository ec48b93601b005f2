"""Files of a job whose ranks are lost: each is written once, and whole."""

import os
import pathlib
import re
import signal
import subprocess
import sys
import time

import keras
import numpy as np
import pytest

import tfdist
from tests.support.elastic.fit import some_rows
from tests.support.forked import forked
from tests.support.harness import launch_environ, Layout, on_ranks
from tests.support.references import plain_reference
from tfdist.callbacks import TrainingReport
from tfdist.cluster.launch import LEFT_OUT, TOO_FEW

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)


class Death(keras.callbacks.Callback):
    """Rank 0 dies in the second epoch; rank 1 at the end of the third, when it has written half a
    file.
    """

    def __init__(self, rank):
        super().__init__()
        self.rank = rank

    def on_train_batch_end(self, batch, logs=None):
        if self.rank == 0 and self.model.optimizer.iterations.numpy() == 7:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_epoch_end(self, epoch, logs=None):
        if self.rank == 1 and epoch == 2:
            pathlib.Path("3.keras").write_text("half")
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0, 1)))
def test_the_next_rank_writes_what_the_first_did():
    strategy = tfdist.distribute()
    x, y = some_rows(80)
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    files = [
        keras.callbacks.ModelCheckpoint("{epoch}.keras"),
        keras.callbacks.CSVLogger("log.csv"),
        keras.callbacks.CSVLogger(f"own-{strategy.rank}.csv"),
        keras.callbacks.CSVLogger("first.csv" if strategy.rank == 0 else "others.csv"),
        keras.callbacks.BackupAndRestore("backup", delete_checkpoint=False),
        TrainingReport("report"),
    ]
    weights = {}
    note = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, logs: weights.update({epoch + 1: model.get_weights()})
    )
    model.fit(x, y, batch_size=16, epochs=4, callbacks=[Death(strategy.rank), note, *files])
    assert strategy.is_chief
    for name in ("log.csv", "own-2.csv", "others.csv"):
        assert [line.split(",")[0] for line in pathlib.Path(name).read_text().splitlines()] == [
            "epoch",
            "0",
            "1",
            "2",
            "3",
        ]
    for epoch, expected in weights.items():
        for mine, theirs in zip(
            keras.models.load_model(f"{epoch}.keras").get_weights(), expected, strict=True
        ):
            np.testing.assert_allclose(mine, theirs, atol=1e-6)
    assert any(pathlib.Path("backup").iterdir())
    assert pathlib.Path("report/report.html").exists()
    rows = files[-1].get_state()["rows"]
    assert [row["ranks"] for row in rows] == [3, 2, 1, 1]
    assert 0 == rows[0]["regroup_s"] < rows[1]["regroup_s"] < rows[2]["regroup_s"]
    page = pathlib.Path("report/report.html").read_text()
    assert "Epoch 2: the number of ranks changed from 3 to 2" in page


def wait_for(name):
    while not pathlib.Path(name).exists():
        time.sleep(0.05)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow", most=4))
def test_an_evicted_rank_writes_nothing_when_it_wakes():
    """The first rank stands still until the others are done: before a checkpoint, before the last
    one, and when a `fit` ends.
    """
    strategy = tfdist.distribute()
    mesh = strategy.extended.runner.recovery.members.mesh
    file = pathlib.Path("model.keras")
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")

    def lose(rank):
        pathlib.Path(f"{mesh.rank} is at {rank}").touch()
        for other in range(rank, 4):
            wait_for(f"{other} is at {rank}")
        if mesh.rank == rank:
            mesh.mark_broken()  # it may have learned that they wait, before they give up
            wait_for("done")
        else:
            # As after --drop-slow-s, which on a busy machine could hit another one.
            mesh._evict_stragglers([rank])
            mesh.mark_broken()

    def train():
        in_epoch = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: epoch and lose(epoch - 1)
        )
        model.fit(
            *some_rows(16),
            epochs=3,
            verbose=0,
            callbacks=[in_epoch, keras.callbacks.ModelCheckpoint(file)],
        )
        model.fit(
            *some_rows(16),
            verbose=0,
            callbacks=[keras.callbacks.LambdaCallback(on_train_end=lambda logs: lose(2))],
        )

    if mesh.rank < 3:
        with pytest.raises(SystemExit, match=str(LEFT_OUT)):
            train()
        pathlib.Path(f"{mesh.rank} has ended").touch()
        return
    train()
    written_ns = file.stat().st_mtime_ns
    pathlib.Path("done").touch()
    for rank in range(3):
        wait_for(f"{rank} has ended")
    assert file.stat().st_mtime_ns == written_ns
    assert keras.models.load_model(file).optimizer.iterations.numpy() == 3


def train_shortly(callbacks=()):
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    x = np.random.default_rng(0).normal(size=(32, 4))
    return model.fit(
        x, np.ones(32), batch_size=8, epochs=3, verbose=0, callbacks=list(callbacks)
    ).history["loss"]


SCRIPT = """
import os, signal
import keras, tfdist
from tests.elastic.test_files import train_shortly
from tfdist.callbacks import CheckpointAndResume
strategy = tfdist.distribute()
class Death(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        last_step = int(os.environ.get("dies_at", 0))
        if strategy.rank == 1 and self.model.optimizer.iterations.numpy() == last_step:
            os.kill(os.getpid(), signal.SIGKILL)
logger = keras.callbacks.CSVLogger("log.csv", append=True)
train_shortly([CheckpointAndResume("saved"), logger, Death()])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dies_at", "place"), [("6", "epoch 2 of 3, after step 2"), ("4", "epoch 2 of 3, from")]
)
def test_too_few_ranks_stop_and_resume_later(dies_at, place, tmp_path):
    (tmp_path / "train.py").write_text(forked(SCRIPT))
    start = [
        sys.executable,
        "-m",
        "tfdist.cli.workers",
        "-np",
        "2",
        "--min-np",
        "2",
        sys.executable,
        "train.py",
    ]
    first = subprocess.run(
        start,
        env=launch_environ(tmp_path) | {"dies_at": dies_at},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert first.returncode == TOO_FEW, first.stderr
    assert "since 1 ranks are left, fewer than --min-np 2. Restart the script" in first.stderr
    second = subprocess.run(
        start, env=launch_environ(tmp_path), cwd=tmp_path, capture_output=True, text=True
    )
    assert second.returncode == 0, second.stderr
    assert f" in {place}" in second.stderr
    # The first part of its losses was counted by the one rank that was left.
    losses = {
        int(epoch): float(loss)
        for epoch, loss in re.findall(r"^(\d),([\d.]+)", (tmp_path / "log.csv").read_text(), re.M)
    }
    assert losses == pytest.approx(
        dict(enumerate(plain_reference("shortly", train_shortly))), rel=1e-5
    )
