"""What a callback changes in closures and globals is saved, and what it only refers to is not."""

import io
import logging
import os
import pathlib
import sys
import time
import types
from unittest import mock

import keras
import numpy as np
import pandas as pd
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import assert_same_weights, crashed, run
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.training import mlp, some_data
from tfdist._compat.inputs import py_dataset_class
from tfdist._compat.keras_version import KERAS_3
from tfdist.cluster.launch import JOINING
from tfdist.errors import UnsupportedError
from tfdist.state import attribute_parts
from tfdist.state.checkpoint_reader import newest
from tfdist.state.storage import storage_at
from tfdist.step.runner import runner_of

SCRIPT = """
import functools, keras, numpy as np
steps = 0
average = np.zeros(200_000)

def count():
    global steps, last
    steps += 1
    last = steps
    config.total += steps
    average[:] += steps

class Counting(keras.callbacks.Callback):
    epochs = []
    def on_train_batch_end(self, batch, logs=None):
        count()
    def on_epoch_begin(self, epoch, logs=None):
        self.epochs.append(epoch)

class Tracker:
    seen = 0
    def update(self, epoch, logs):
        self.seen += 1

def keeper(sign):
    best, improved = np.inf, []
    def keep(epoch, logs):
        nonlocal best
        if sign * epoch < best:
            best = sign * epoch
            improved.append(epoch)
    return keras.callbacks.LambdaCallback(on_epoch_end=keep), improved

def schedule(epoch, rate, calls=[0]):
    calls[0] += 1
    return 0.1 / calls[0]

def note(notes, epoch, logs):
    notes[epoch] = note.calls = getattr(note, "calls", 0) + 1

tracker, notes = Tracker(), {}
(rising, ups), (falling, downs) = keeper(1), keeper(-1)
callbacks = [
    Counting(), rising, falling, keras.callbacks.LearningRateScheduler(schedule),
    keras.callbacks.LambdaCallback(functools.partial(note, notes), tracker.update),
]
def state():
    return [steps, last, config.total, average, Counting.epochs, tracker.seen, ups, downs, notes]
"""


def check_resumes(folder, strategy=None):
    scripts = []

    def start():
        config = types.ModuleType("project_config")
        config.total = 0
        scripts.append({"__name__": "__main__", "config": config})
        exec(SCRIPT, scripts[-1])
        # Neither a callback that one start lacks nor one that only rank 0 has may shift the others.
        has_other = len(scripts) == 2 and (strategy is None or strategy.is_chief)
        return [*[keras.callbacks.LambdaCallback()] * has_other, *scripts[-1]["callbacks"]]

    whole, _ = run(f"{folder}/whole", 3, *start(), strategy=strategy)
    settings = {"every_steps": 1}
    parts, _ = crashed(
        f"{folder}/parts", 3, [(1, 0), (2, 2)], start, settings=settings, strategy=strategy
    )
    np.testing.assert_equal(scripts[-1]["state"](), scripts[0]["state"]())
    assert_same_weights(parts, whole)


@pytest.mark.every_stack
def test_one_process_resumes(tmp_path):
    check_resumes(tmp_path)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_resume():
    check_resumes("run", tfdist.HierarchicalStrategy())


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_joining_worker_receives_a_closure():
    strategy = tfdist.distribute()
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    epochs = []

    def end_epoch(epoch, logs):
        epochs.append(epoch)
        time.sleep(0.1)
        if strategy.size == 1 and epoch == 1:
            pathlib.Path("join").touch()
        model.stop_training = strategy.size == 2

    while JOINING in os.environ and not pathlib.Path("join").exists():
        time.sleep(0.05)
    callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=end_epoch)]
    model.fit(np.ones((8, 2)), np.ones((8, 1)), 4, epochs=300, verbose=0, callbacks=callbacks)
    assert strategy.size == 2
    assert epochs == list(range(max(epochs[-1], 2) + 1))


class Rows(py_dataset_class()):
    def __getitem__(self, index):
        self.file = io.StringIO()


@pytest.mark.slow
@pytest.mark.every_stack
def test_what_a_function_only_refers_to_is_neither_saved_nor_read_whole(tmp_path):
    array = np.ones((2000, 1000), "float32")
    large = [array, tf.constant(array), pd.DataFrame(array), "text" * 10**6, list(range(10**6))]
    objects = [types.SimpleNamespace(number=number) for number in range(10**4)]
    dataset = tf.data.Dataset.range(3)
    rows, other, logger = Rows(), mlp(), logging.getLogger(__name__)
    other.compile("adam", "mse")
    writer = tf.summary.create_file_writer(str(tmp_path / "board"))

    def look(epoch, logs):
        print(len(large), len(objects), next(iter(dataset)), rows[0], file=file)
        logger.debug("%s %s", other.evaluate(*some_data(), verbose=0), sys.argv)
        with writer.as_default():
            writer.flush()

    reads = mock.patch.object(attribute_parts, "_checksum", wraps=attribute_parts._checksum)
    with (tmp_path / "log").open("w") as file, reads as checksum:
        model, _ = run(tmp_path / "run", 2, keras.callbacks.LambdaCallback(on_epoch_end=look))
    _, checkpoint = newest(storage_at(tmp_path / "run"), runner_of(model.distribute_strategy).group)
    assert checkpoint.shapes.get("attributes", [0])[0] < 1000
    assert checksum.call_count < 10**4
    read = [call.args[0] for call in checksum.call_args_list]
    assert not any(value is one for value in read for one in (*large[:2], *large[3:]))


@pytest.mark.slow
def test_what_cannot_be_saved_is_refused_unless_excluded(tmp_path):
    log = None

    def reopen(epoch, logs):
        nonlocal log
        log = io.StringIO()

    callback = keras.callbacks.LambdaCallback(reopen)
    name = "test_what_cannot_be_saved_is_refused_unless_excluded.log"
    with refused(UnsupportedError, attribute=name, type="StringIO"):
        run(tmp_path, 1, callback)
    assert run(tmp_path, 1, callback, settings={"exclude": [callback]})[1].epoch == [0]
