"""What a user's callback changes during `fit` is saved, or refused at the first save."""

import collections
import io
import random

import keras
import numpy as np
import pandas as pd
import pytest
import tensorflow as tf

from tests.support.callbacks.checkpoint_and_resume import crashed, Noise, run, unsaved
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist import HierarchicalStrategy
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.state.checkpoint_reader import newest
from tfdist.state.storage import storage_at
from tfdist.step.runner import runner_of


class Meter:
    __slots__ = ("count",)

    def __init__(self):
        self.count = 0


class Inner(keras.callbacks.ReduceLROnPlateau):
    def count(self):
        self.seen = getattr(self, "seen", 0) + 1  # Keras's progress bar has that name too


class Busy(keras.callbacks.Callback):
    """Has state of many kinds, and does not call `super().__init__()`, as many callbacks do not."""

    def __init__(self, shared, patience=1):
        self.best = np.inf
        self.shared = shared
        self.patience = patience
        self.meters = {"steps": Meter()}
        self.inner = Inner()
        self.pair = (np.zeros(2), io.StringIO())
        self.window = collections.deque(maxlen=3)
        self.generators = np.random.default_rng(0), random.Random(0), np.random.RandomState(0)

    def on_train_begin(self, logs=None):
        self.steps = 0
        self.log = io.StringIO()
        self.average = [tf.Variable(weight) for weight in self.model.get_weights()]

    def on_epoch_begin(self, epoch, logs=None):
        self.layer = self.model.layers[-1]
        self.shared.append(epoch)

    def on_train_batch_end(self, batch, logs=None):
        self.steps += 1
        self.inner.count()
        self.meters["steps"].count += 1
        self.pair[0][0] += 1
        self.window.append(sum(generator.random() for generator in self.generators))
        for average, weight in zip(self.average, self.model.get_weights(), strict=True):
            average.assign(0.5 * average + 0.5 * weight)

    def on_epoch_end(self, epoch, logs=None):
        if logs["loss"] < self.best:
            self.best, self.best_weights = logs["loss"], self.model.get_weights()

    def state(self):
        plain = [self.best, self.shared, self.steps, self.meters["steps"].count, list(self.window)]
        arrays = [self.pair[0], *self.best_weights, *(one.numpy() for one in self.average)]
        return [*plain, self.inner.seen, *arrays]


def check_resumes(folder, strategy=None):
    whole = Busy([])
    run(f"{folder}/whole", 3, whole, strategy=strategy)
    callbacks, lists = [], []

    def make():
        lists.append([])
        callbacks.append(Busy(lists[-1], patience=len(lists)))
        return callbacks[-1:]

    settings = {"every_steps": 1}
    crashed(f"{folder}/parts", 3, [(1, 0), (2, 2)], make, settings=settings, strategy=strategy)
    np.testing.assert_equal(callbacks[-1].state(), whole.state())
    assert lists[-1] == [0, 1, 2]  # the script's own list
    assert callbacks[-1].patience == 3  # an argument, which `fit` has not changed


@pytest.mark.every_stack
def test_one_process_resumes(tmp_path):
    check_resumes(tmp_path)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_resume_and_are_refused_together():
    strategy = HierarchicalStrategy()
    check_resumes("run", strategy)
    with refused(UnsupportedError, attribute="log"):
        run("refused", 1, *([Reopening()] if strategy.is_chief else []), strategy=strategy)


class Reopening(keras.callbacks.Callback):
    def on_epoch_begin(self, epoch, logs=None):
        self.log = io.StringIO()


@pytest.mark.slow
def test_what_cannot_be_saved_is_refused_at_the_first_save_unless_excluded(tmp_path):
    with refused(UnsupportedError, attribute="log", type="StringIO"):
        run(tmp_path, 2, Reopening())
    assert not list(tmp_path.iterdir())
    callback = Reopening()
    run(tmp_path, 2, callback, settings={"exclude": [callback]})
    assert (tmp_path / "epoch-000002.tfdist").exists()


@pytest.mark.slow
@pytest.mark.every_stack
def test_subclasses_of_all_built_in_callbacks_can_be_saved(tmp_path):
    arguments = {
        "CSVLogger": {"filename": str(tmp_path / "log.csv")},
        "EarlyStopping": {"monitor": "loss", "patience": 9, "restore_best_weights": True},
        "LearningRateScheduler": {"schedule": lambda epoch: 0.01},
        "ModelCheckpoint": {"filepath": str(tmp_path / "model.keras"), "monitor": "loss"},
        "ReduceLROnPlateau": {"monitor": "loss"},
        "TensorBoard": {"log_dir": str(tmp_path / "board")},
    }
    # These need a server, another package or an average, or replace `CheckpointAndResume`.
    left_out = {"BackupAndRestore", "OrbaxCheckpoint", "RemoteMonitor", "SwapEMAWeights"}
    callbacks = [
        type(name, (cls,), {})(**arguments.get(name, {}))
        for name, cls in vars(keras.callbacks).items()
        if isinstance(cls, type) and issubclass(cls, keras.callbacks.Callback)
        if name not in left_out | {"History", "BaseLogger", "SidecarEvaluatorModelExport"}
    ]
    model, _ = run(tmp_path / "run", 2, *callbacks, settings={"every_steps": 1})
    _, checkpoint = newest(storage_at(tmp_path / "run"), runner_of(model.distribute_strategy).group)
    assert checkpoint.shapes["attributes"][0] < 1000  # counters, but no weights


@pytest.mark.slow
def test_a_table_that_grows_is_refused(tmp_path):
    class Table(keras.callbacks.Callback):
        def on_train_begin(self, logs=None):
            self.table = pd.DataFrame(columns=["loss"])

        def on_epoch_end(self, epoch, logs=None):
            self.table.loc[epoch] = logs["loss"]

    with refused(UnsupportedError, attribute="table", type="DataFrame"):
        run(tmp_path, 1, Table())


def test_backup_and_restore_is_refused(tmp_path):
    with refused(InvalidArgumentError, callbacks=...):
        run(tmp_path / "run", 1, keras.callbacks.BackupAndRestore(str(tmp_path / "backup")))


@pytest.mark.parametrize(
    ("excluded_when_saving", "excluded_when_resuming"),
    [(True, False), (False, True)],
    ids=["not saved", "not restored"],
)
def test_an_excluded_callback_starts_afresh(tmp_path, excluded_when_saving, excluded_when_resuming):
    def start(epochs, excludes):
        first, second = Noise(), Noise()
        stopping = keras.callbacks.EarlyStopping("loss", patience=9, restore_best_weights=True)
        excluded = [first, stopping] if excludes else []
        found = []
        watch = unsaved(
            on_epoch_begin=lambda epoch, logs: found.append(
                (len(first.drawn), len(second.drawn), stopping.best_weights is not None)
            )
        )
        run(tmp_path, epochs, first, second, stopping, watch, settings={"exclude": excluded})
        return found[0]

    start(2, excluded_when_saving)
    assert start(3, excluded_when_resuming) == (1, 3, False)
