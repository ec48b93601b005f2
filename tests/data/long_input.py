"""`make soak KIND=input`: 5,000 steps on files and on Python input leak nothing.

The file's name keeps it out of the other test runs.
"""

import os
import signal
import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.shards import tiny_model, with_targets
from tests.support.callbacks.checkpoint_and_resume import unsaved
from tests.support.data import python_inputs
from tests.support.data.counting import counting_model, features, IDS, parse, text_files
from tests.support.data.record_files import id_of, write_records
from tests.support.harness import Layout, on_ranks, RanksFailed, run_on_ranks
from tests.support.rank import this_rank
from tfdist.callbacks import CheckpointAndResume
from tfdist.cli.selftest.growth import measure_growth
from tfdist.cli.selftest.resources import count_resources, counting

EPOCHS = 100  # many, since keys and checksums are renewed for each
STEPS = 50
on_two = on_ranks(Layout(2, 1, "tensorflow"))


def check_level(shard_input):
    os.chdir(tempfile.mkdtemp())
    strategy = tfdist.distribute(shard_input=shard_input)
    files = tf.data.Dataset.from_tensor_slices(text_files(20, 300, 5, 175))
    ids = files.interleave(tf.data.TextLineDataset, 2).map(parse).shuffle(500)
    data = ids.filter(lambda _: tf.random.uniform([]) < 0.9).map(with_targets).batch(8)
    assert ("each rank" in strategy.explain_input(data)) == shard_input
    samples = []
    count = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda *_: samples.append(count_resources([]))
    )
    model = tiny_model()
    with counting():
        model.fit(
            data.repeat(),
            epochs=EPOCHS,
            steps_per_epoch=STEPS,
            validation_data=ids.map(with_targets).batch(100),
            callbacks=[count],
            shuffle=False,
            verbose=0,
        )
    assert int(model.optimizer.iterations.numpy()) == EPOCHS * STEPS
    assert [str(growth) for growth in measure_growth(samples, STEPS) if not growth.is_level] == []


@on_two
def test_by_default():
    check_level(shard_input=False)


@on_two
def test_with_shard_input():
    check_level(shard_input=True)


@on_ranks(Layout(2, 1, "tensorflow"), timeout_s=600)
def test_batch_normalization_of_batches_that_are_counted():
    tfdist.distribute()
    x = np.random.default_rng(0).normal(size=(9 * 64 + 3, 2)).astype("float32")
    data = tf.data.Dataset.from_tensor_slices((x, x)).filter(lambda *_: True).batch(64)
    normalization = keras.layers.BatchNormalization(momentum=0.0)
    model = keras.Sequential([keras.Input((2,)), normalization])
    model.compile("sgd", "mse")
    samples = []

    def check(epoch, logs):
        np.testing.assert_allclose(normalization.moving_variance, x[-3:].var(0), rtol=1e-4)
        samples.append(count_resources([]))

    with counting():
        model.fit(
            data.repeat(),
            epochs=EPOCHS,
            steps_per_epoch=STEPS,  # five passes
            callbacks=[keras.callbacks.LambdaCallback(on_epoch_end=check)],
            shuffle=False,
            verbose=0,
        )
    assert int(model.optimizer.iterations.numpy()) == EPOCHS * STEPS
    assert [str(growth) for growth in measure_growth(samples, STEPS) if not growth.is_level] == []


def check_python_input(data, *callbacks):
    """Rank 0 alone draws after each epoch, as for a preview."""
    strategy = tfdist.distribute()
    model = counting_model()
    may_draw = not callbacks  # a new rank 0 could not repeat such draws
    epochs = EPOCHS * STEPS // python_inputs.STEPS
    samples = []

    def check(epoch, logs):
        np.testing.assert_array_equal(model.get_weights()[0][:IDS, 0], epoch + 1)
        if strategy.is_chief and may_draw:
            np.random.rand(16)
        if epoch % 5 == 0:
            samples.append(count_resources([]))

    callbacks = [*callbacks, keras.callbacks.LambdaCallback(on_epoch_end=check)]
    with counting():
        model.fit(
            data,
            epochs=epochs,
            steps_per_epoch=python_inputs.STEPS,
            callbacks=callbacks,
            shuffle=False,
            verbose=0,
        )
    assert int(model.optimizer.iterations.numpy()) == EPOCHS * STEPS
    growths = measure_growth(samples, 5 * python_inputs.STEPS)
    assert [str(growth) for growth in growths if not growth.is_level] == []


@on_two
def test_an_unseeded_generator():
    check_python_input(python_inputs.shuffled_batches())


@on_ranks(Layout(2, 1, "tensorflow"), timeout_s=600)
def test_a_pydataset_with_threads():
    check_python_input(python_inputs.Shuffled(workers=4))


@on_ranks(Layout(3, 1, "tensorflow", lost=(0,)), timeout_s=600)
def test_an_elastic_job_that_loses_rank_0():
    from tests.support.elastic.fit import Death  # it skips on Keras 2

    death = Death(403, "callback" if this_rank() == 0 else "never")
    check_python_input(python_inputs.shuffled_batches(np.random), death)


def train_on_records():
    """Takes 22 steps in an epoch, the last with one record; the job of two ranks is killed."""
    os.chdir(os.environ["TFDIST_TEST_FOLDER"])
    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    data = tfdist.data.records("part-*", shuffle=True).map(id_of).map(features).batch(3)
    model = counting_model()
    samples = []

    def check_level():
        assert [str(growth) for growth in measure_growth(samples, 22) if not growth.is_level] == []

    def check(epoch, logs):
        np.testing.assert_array_equal(model.get_weights()[0][:IDS, 0], epoch + 1)
        samples.append(count_resources([]))

    def kill(batch, logs):
        if strategy.size == 2 and len(samples) == 114 and batch == 15:
            check_level()
            strategy.barrier()
            os.kill(os.getpid(), signal.SIGKILL)

    watch = unsaved(on_epoch_end=check, on_train_batch_end=kill)
    callbacks = [CheckpointAndResume("checkpoints", every_steps=10), watch]
    with counting():
        model.fit(data, epochs=228, callbacks=callbacks, shuffle=False, verbose=0)
    assert int(model.optimizer.iterations.numpy()) == 228 * 22
    assert len(samples) == 114
    check_level()


@pytest.mark.timeout(1300)
def test_records_across_a_kill_and_another_number_of_ranks(tmp_path):
    write_records(str(tmp_path), 40, 3, 21)
    environ = {"TFDIST_TEST_FOLDER": str(tmp_path)}
    with pytest.raises(RanksFailed) as killed:
        run_on_ranks(train_on_records, Layout(2, 1, "tensorflow"), 600, environ)
    assert "Traceback" not in str(killed.value)
    run_on_ranks(train_on_records, Layout(3, 1, "tensorflow"), 600, environ)
