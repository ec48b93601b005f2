"""A checkpoint of other data, or of another `fit`, is never resumed silently."""

import os
from unittest import mock

import keras
import numpy as np
import pandas as pd
import pytest
import tensorflow as tf

from tests.support.callbacks.checkpoint_and_resume import (
    assert_same_weights,
    crashed,
    model_of,
    run,
    sgd,
    Stop,
    unsaved,
)
from tests.support.errors import refused
from tests.support.harness import Layout, run_on_ranks
from tests.support.restarts import in_one_process
from tests.support.training import some_data
from tfdist import HierarchicalStrategy
from tfdist._compat.inputs import py_dataset_class
from tfdist.callbacks import CheckpointAndResume, LearningRateWarmup
from tfdist.data.checks.summary import difference, summarize
from tfdist.errors import CheckpointError
from tfdist.state import job_seeds

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(5000, 8, 8)).astype("float32")
ORDER = RANDOM.permutation(5000)
NAMES = np.array([f"image{number}.jpg" for number in range(5000)])
Dataset = tf.data.Dataset


def slices(array):
    return Dataset.from_tensor_slices(array)


def fold(number):
    return slices(X).enumerate().filter(lambda index, x: index % 5 != number)


def split(seed):
    return slices(X).shuffle(5000, seed, reshuffle_each_iteration=False).take(4000)


def files(folder, names=NAMES):
    return tf.data.TFRecordDataset([f"{folder}/{name}" for name in names])


def one_label_changed():
    labels = ORDER.copy()
    labels[1234] += 1
    return labels


class Rows(py_dataset_class()):
    def __init__(self, rows):
        super().__init__()
        self.rows = rows

    def __len__(self):
        return 10

    def __getitem__(self, index):
        return self.rows[index::10]


OTHER = {
    "PyDataset": lambda: (Rows(X[:4000]), Rows(X[1000:])),
    "PyDataset of files": lambda: (Rows(NAMES[:99].tolist()), Rows(NAMES[1:100].tolist())),
    "split": lambda: (X[:4000], X[ORDER[:4000]]),
    "length": lambda: (X, X[1:]),
    "one label": lambda: (ORDER, one_label_changed()),
    "one-hot rows": lambda: (np.eye(96)[:64], np.eye(96)[32:]),
    "table": lambda: (pd.DataFrame(X[:9, 0]), pd.DataFrame(X[1:10, 0])),
    "dictionary": lambda: ({"a": X, "b": ORDER}, {"a": X, "b": one_label_changed()}),
    "slices": lambda: (slices(X[:4000]), slices(X[1000:])),
    "files": lambda: (files("/a", NAMES[:4000]), files("/a", NAMES[1000:])),
    "one file": lambda: (tf.data.TFRecordDataset("a"), tf.data.TFRecordDataset("b")),
    "skip": lambda: (slices(X).skip(1).take(9), slices(X).skip(2).take(9)),
    "shard": lambda: (slices(X).shard(5, 0), slices(X).shard(5, 1)),
    "filter": lambda: (fold(0), fold(1)),
    "seed of a split": lambda: (split(1), split(2)),
    "order before take": lambda: (slices(X).take(9), slices(X[ORDER]).take(9)),
}
SAME = {
    "PyDataset that shuffles": lambda: (Rows(X), Rows(X[ORDER])),
    "rounding": lambda: (X, np.nextafter(X, np.float32(9))),
    "dtype": lambda: (X, X.astype("float64")),
    "mount point": lambda: (files("/a"), files("/mnt/b")),
    "transformations": lambda: (slices(X).batch(2), slices(X).map(tf.abs).batch(4).prefetch(1)),
    "NaN": lambda: (X * np.nan, X * np.nan),
    "empty rows": lambda: (np.zeros((3, 0)), np.zeros((3, 0))),
}
REORDERED = {
    "rows": lambda: (X, X[ORDER]),
    "files": lambda: (files("/a"), files("/a", NAMES[ORDER])),
}


def differs(pair, *, in_order, **arguments):
    first, second = (summarize({"x": x, **arguments}) for x in pair())
    return bool(difference(first, second, in_order=in_order))


@pytest.mark.every_stack
@pytest.mark.parametrize("name", OTHER)
def test_other_data_has_another_summary(name):
    assert differs(OTHER[name], in_order=False)


@pytest.mark.every_stack
@pytest.mark.parametrize("name", SAME)
def test_the_same_samples_have_the_same_summary(name):
    assert not differs(SAME[name], in_order=True)


@pytest.mark.parametrize("name", REORDERED)
def test_the_order_counts_only_within_a_pass(name):
    assert not differs(REORDERED[name], in_order=False)
    assert differs(REORDERED[name], in_order=True)


def test_files_in_another_folder_are_other_data_if_their_contents_differ(tmp_path):
    for folder, contents in {"fold0": "a", "mount": "a", "fold1": "b"}.items():
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "train").write_text(contents)

    def pair(other):
        return lambda: (files(tmp_path / name, ["train"]) for name in ("fold0", other))

    assert differs(pair("fold1"), in_order=False)
    assert not differs(pair("mount"), in_order=False)


@pytest.mark.parametrize(
    ("before", "after", "is_other"),
    [("ab", "abc", True), ("ab", "ba", False), (None, "ab", False)],
    ids=["other size", "same size", "downloaded since"],
)
def test_a_rewritten_file_is_other_data_if_its_size_differs(before, after, is_other, tmp_path):
    (tmp_path / "unchanged").write_text("a")
    summaries = []
    for contents in (before, after):
        if contents is not None:
            (tmp_path / "train").write_text(contents)
        summaries.append(summarize({"x": files(tmp_path, ["train", "unchanged"])}))
    assert bool(difference(*summaries, in_order=False)) == is_other


def test_the_order_of_files_with_one_name_does_not_count(tmp_path):
    names = [f"patient{number}/scan" for number in range(40)]
    for name in names:
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(name)
    assert not differs(
        lambda: (files(tmp_path, names), files(tmp_path, names[::-1])), in_order=False
    )


@pytest.mark.slow
def test_a_finished_run_is_refused_after_its_files_have_grown(tmp_path):
    def data():
        lines = tf.data.TextLineDataset([str(tmp_path / "train.txt")]).map(tf.strings.to_number)
        samples = lines.map(lambda number: (tf.fill([6], number), tf.fill([1], number)))
        length = len((tmp_path / "train.txt").read_text().split())
        samples = samples.apply(tf.data.experimental.assert_cardinality(length))
        return {"x": samples.batch(2), "shuffle": False}

    (tmp_path / "train.txt").write_text("0.1\n0.2\n")
    run(tmp_path / "run", 1, data=data)
    assert run(tmp_path / "run", 1, data=data)[1].epoch == []
    (tmp_path / "train.txt").write_text("0.1\n0.2\n0.3\n")
    with refused(
        CheckpointError, difference="the array of shape (1,) names files whose size has changed"
    ):
        run(tmp_path / "run", 1, data=data)


def test_the_order_of_many_files_does_not_count():
    names = np.char.mod("%d.jpg", np.arange(300_000))
    assert not differs(lambda: (slices(names), slices(names[::-1])), in_order=False)


def test_the_order_decides_a_validation_split():
    assert differs(REORDERED["rows"], in_order=False, validation_split=0.2)


def test_few_rows_are_read_of_an_array_on_disk():
    class OnDisk:
        shape = (10**9, 4)
        ndim = 2

        def __array__(self):
            raise AssertionError("It is read whole.")

        def __getitem__(self, rows):
            assert len(range(*rows.indices(10**9))) <= 64
            return np.ones((64, 4))

    assert summarize({"x": OnDisk()})[0]["name"] == "the array of shape (1000000000, 4)"


def other_data():
    x, y = some_data(seed=1)
    return {"x": x, "y": y, "batch_size": 12, "shuffle": False}


@pytest.mark.every_stack
def test_other_data_is_refused_until_it_is_allowed(tmp_path):
    run(tmp_path, 1)
    before = {file: file.read_bytes() for file in tmp_path.iterdir()}
    with refused(CheckpointError, difference="the array of shape (48, 6) has other values"):
        run(tmp_path, 2, data=other_data)
    assert before == {file: file.read_bytes() for file in tmp_path.iterdir()}
    assert run(tmp_path, 2, data=other_data, settings={"allow_changes": True})[1].epoch == [1]
    assert run(tmp_path, 3, data=other_data)[1].epoch == [2]


@pytest.mark.slow
def test_another_fit_of_the_same_process_is_refused(tmp_path):
    with in_one_process():
        run(tmp_path, 1)
        with pytest.raises(CheckpointError, match="would train nothing"):
            run(tmp_path, 1)  # the next member of an ensemble
        with pytest.raises(CheckpointError, match="had other settings"):
            run(tmp_path, 2, optimizer=lambda: keras.optimizers.SGD(0.2, momentum=0.9))
        with pytest.raises(CheckpointError, match="had other data"):
            run(tmp_path, 2, data=other_data)
    with pytest.raises(CheckpointError, match="finished run with other settings"):
        run(tmp_path, 1, optimizer=lambda: keras.optimizers.SGD(0.2, momentum=0.9))
    assert run(tmp_path, 1)[1].history == {}


@pytest.mark.slow
def test_a_script_that_calls_fit_for_each_epoch_resumes_only_on_request(tmp_path):
    @in_one_process()
    def script(epochs, **settings):
        model = model_of(sgd)
        for epoch in range(epochs):
            arguments = {"initial_epoch": epoch, "epochs": epoch + 1, "verbose": 0}
            checkpoint = CheckpointAndResume(tmp_path, **settings)
            model.fit(**other_data(), **arguments, callbacks=[checkpoint])
        return int(model.optimizer.iterations.numpy())

    assert script(3) == 12
    with refused(CheckpointError, initial_epoch=0, epochs=1):
        script(4)
    assert script(4, allow_changes=True) == 16


@pytest.mark.slow
def test_a_script_that_retries_after_an_error_resumes(tmp_path):
    with in_one_process():
        assert crashed(tmp_path, 3, [(1, 2)], list)[1].epoch == [1, 2]


def fit_with(folder, model=None, *, others=(), keep=2, **arguments):
    arguments = other_data() | {"epochs": 2, "verbose": 0} | arguments
    callbacks = [CheckpointAndResume(folder, keep=keep, restore_history=False), *others]
    return (model or model_of(sgd)).fit(**arguments, callbacks=callbacks).epoch


def test_a_finished_run_is_refused_with_other_arguments_of_fit(tmp_path):
    fit_with(tmp_path)
    with refused(CheckpointError, changes=["fit.batch_size was 12, is 6"]):
        fit_with(tmp_path, batch_size=6)
    for edit in (
        {"x": slices(some_data(seed=1)).batch(6), "y": None, "batch_size": None},
        {"steps_per_epoch": 2},
        {"class_weight": {0: 2.0}},
        {"others": [LearningRateWarmup(1)]},
    ):
        with refused(CheckpointError, changes=...):
            fit_with(tmp_path, **edit)
    assert fit_with(tmp_path, keep=3, others=[keras.callbacks.TerminateOnNaN()]) == []
    assert fit_with(tmp_path, batch_size=6, epochs=3) == [2]


@pytest.mark.slow
def test_many_harmless_changes_do_not_hide_another(tmp_path):
    def model(loss):
        model = model_of(sgd)
        model.compile(model.optimizer, loss)
        return model

    fit_with(tmp_path, model("mse"), others=[keras.callbacks.TerminateOnNaN() for _ in range(9)])
    with refused(CheckpointError, changes=["loss was 'mse', is 'mae'"]):
        fit_with(tmp_path, model("mae"))


@pytest.mark.slow
def test_a_script_may_continue_its_run_with_other_arguments(tmp_path):
    with in_one_process():
        model = model_of(sgd)
        assert fit_with(tmp_path, model, epochs=1) == [0]
        assert fit_with(tmp_path, model, initial_epoch=1, batch_size=24) == [1]


def own_data():
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    data = slices(some_data()).batch(12).with_options(options)
    return {"x": data, "y": None, "batch_size": None}


@pytest.mark.slow
def test_validation_data_shows_the_split_of_input_that_cannot_be_compared(tmp_path):
    fit_with(tmp_path, **own_data(), epochs=1, validation_data=some_data(seed=2))
    difference = "in the validation data, the array of shape (48, 6) has other values"
    with refused(CheckpointError, difference=difference):
        fit_with(tmp_path, **own_data(), validation_data=some_data(seed=3))
    assert fit_with(tmp_path, **own_data(), validation_data=some_data(seed=2)) == [1]


@pytest.mark.slow
def test_per_rank_data_is_refused_after_other_unseeded_draws(tmp_path):
    def start(entropy, epochs):
        model = model_of(sgd)
        np.random.set_bit_generator(np.random.MT19937(entropy))  # as in a new process
        with mock.patch.object(job_seeds, "_starts", [job_seeds._Start(job_seeds.own_seeds())]):
            np.random.permutation(48)
            return fit_with(tmp_path, model, **own_data(), epochs=epochs)

    start(1, 1)
    with refused(CheckpointError, difference=...):
        start(2, 2)
    assert start(1, 2) == [1]


@pytest.mark.slow
def test_the_random_state_of_one_checkpoint_does_not_refuse_the_next_fit(tmp_path):
    def start(entropy, epochs):
        models = {name: model_of(sgd) for name in ("first", "second")}
        np.random.set_bit_generator(np.random.MT19937(entropy))  # as in a new process
        with mock.patch.object(job_seeds, "_starts", [job_seeds._Start(job_seeds.own_seeds())]):
            return [
                fit_with(tmp_path / name, model, **own_data(), epochs=epochs)
                for name, model in models.items()
            ]

    start(1, 1)
    assert start(2, 2) == [[1], [1]]


@pytest.mark.slow
def test_a_finished_run_on_per_rank_data_is_refused_with_another_batch_size(tmp_path):
    arguments = own_data()
    fit_with(tmp_path, **arguments)
    arguments["x"] = arguments["x"].unbatch().batch(6)
    with refused(CheckpointError, changes=["fit.batch_size was 12, is 6"]):
        fit_with(tmp_path, **arguments)


def with_rate(rate):
    return lambda: keras.optimizers.SGD(rate, momentum=0.9)


def halving():
    return keras.callbacks.LearningRateScheduler(lambda epoch, rate: float(rate) / 2)


@pytest.mark.slow
@pytest.mark.every_stack
def test_an_edited_learning_rate_is_refused_until_it_is_allowed(tmp_path):
    run(tmp_path / "parts", 1, halving())
    with refused(CheckpointError, changes=["learning_rate was 0.1, is 0.01"]):
        run(tmp_path / "parts", 2, halving(), optimizer=with_rate(0.01))
    run(tmp_path / "parts", 2, halving())
    settings = {"allow_changes": True}
    parts, _ = run(tmp_path / "parts", 3, halving(), optimizer=with_rate(0.01), settings=settings)
    assert_same_weights(parts, run(tmp_path / "whole", 3, halving())[0])


@pytest.mark.slow
def test_a_learning_rate_that_is_assigned_between_two_fits_is_refused(tmp_path):
    model = model_of(sgd)
    with in_one_process():
        fit_with(tmp_path, model, epochs=1, others=[halving()])
        assert fit_with(tmp_path, model, epochs=2, others=[halving()]) == [1]
        model.optimizer.learning_rate = 0.1
        with refused(CheckpointError, changes=["learning_rate was 0.025, is 0.1"]):
            fit_with(tmp_path, model, epochs=3)


def interrupt(folder, model, position, *others):
    with pytest.raises(InterruptedError):
        fit_with(folder, model, epochs=4, others=[*others, Stop(*position)])


@pytest.mark.slow
@pytest.mark.every_stack
def test_a_learning_rate_that_is_assigned_after_an_interruption_is_refused(tmp_path):
    model = model_of(sgd)
    with in_one_process():
        interrupt(tmp_path, model, (1, 2), halving())
        for rate in (0.01, 0.1):
            model.optimizer.learning_rate = rate
            with refused(CheckpointError, changes=[f"learning_rate was 0.025, is {rate}"]):
                fit_with(tmp_path, model, epochs=4)


@pytest.mark.slow
def test_a_retry_may_keep_the_rate_that_callbacks_have_left(tmp_path):
    def schedules(model):
        def decay(batch, logs):
            model.optimizer.learning_rate = 0.9 * float(model.optimizer.learning_rate)

        return [LearningRateWarmup(epochs=3), halving(), unsaved(on_train_batch_end=decay)]

    model, whole = model_of(sgd), model_of(sgd)
    with in_one_process():
        for position in ((1, 2), (2, 1)):
            interrupt(tmp_path / "parts", model, position, *schedules(model))
        fit_with(tmp_path / "parts", model, epochs=4, others=schedules(model))
    fit_with(tmp_path / "whole", whole, epochs=4, others=schedules(whole))
    assert_same_weights(model, whole)


@pytest.mark.slow
def test_an_edited_learning_rate_is_refused_after_a_retry_has_saved(tmp_path):
    model = model_of(sgd)
    with in_one_process():
        for position in ((1, 2), (3, 1)):
            interrupt(tmp_path, model, position, halving())
    for rate in (0.01, 0.025):  # the retry has begun with the latter
        with refused(CheckpointError, changes=[f"learning_rate was 0.1, is {rate}"]):
            fit_with(tmp_path, model_of(with_rate(rate)), epochs=4, others=[halving()])
    assert fit_with(tmp_path, epochs=4, others=[halving()]) == [3]


@pytest.mark.slow
def test_a_restart_expects_the_rate_that_has_trained_and_not_an_abandoned_one(tmp_path):
    def second_fit(model, *others):
        return fit_with(tmp_path, model, initial_epoch=1, epochs=4, others=[halving(), *others])

    model = model_of(sgd)
    with in_one_process():
        fit_with(tmp_path, model, epochs=1, others=[halving()])
        for rate, position in ((0.5, (1, 1)), (0.01, (2, 1))):  # only the latter saves
            model.optimizer.learning_rate = rate
            with pytest.raises(InterruptedError):
                second_fit(model, Stop(*position))
    with refused(CheckpointError, changes=["learning_rate was 0.1, is 0.5"]):
        second_fit(model_of(with_rate(0.5)))
    assert second_fit(model_of(with_rate(0.01))) == [2, 3]


def resume_with_a_scaled_rate():
    folder, strategy = os.environ["FOLDER"], HierarchicalStrategy()
    assert run(folder, 2, strategy=strategy, optimizer=with_rate(0.2))[1].epoch == [1]
    with refused(CheckpointError, changes=["learning_rate was 0.2, is 0.3"]):
        run(folder, 3, strategy=strategy, optimizer=with_rate(0.3))


@pytest.mark.slow
def test_a_learning_rate_may_follow_the_number_of_ranks(tmp_path):
    run(tmp_path, 1)
    run_on_ranks(resume_with_a_scaled_rate, Layout(2, 1, "mpi"), 120, {"FOLDER": str(tmp_path)})
