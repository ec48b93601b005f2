"""Each error that a callback raises in `fit`, and the scripts that following its advice gives.

Errors of constructors state the valid range, and are tested with their callbacks.
"""

import os

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.probes import build, fit, push, samples, X
from tests.support.data.counting import text_files
from tests.support.harness import Layout, on_ranks
from tfdist import callbacks as ours
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.data import rampable
from tfdist.errors import TfdistError
from tfdist.optimizers import Blend, GradientAccumulation, RMSpropToSGD

SGD = keras.optimizers.SGD
Adam = keras.optimizers.Adam
declare = tf.data.experimental.assert_cardinality


@pytest.fixture(autouse=True)
def distributed():
    """Plain Keras 2 counts an update when it finds the end of the data."""
    with HierarchicalStrategy().scope():
        yield


def train(*callbacks, data=None, optimizer=None, model=None, **arguments):
    """Returns the number of updates in three epochs."""
    model = model or build(optimizer)
    fit(model, list(callbacks), data, epochs=3, **arguments)
    return int(model.optimizer.iterations.numpy())


def advises(*phrases):
    return pytest.raises(TfdistError, match="".join(f"(?=.*{phrase})" for phrase in phrases))


def records():
    return samples().filter(lambda x, y: True)


def ramp(**arguments):
    return ours.BatchSizeRamp({1: 2}, **arguments)


def accumulating():
    return GradientAccumulation(SGD(), 1)


def schedule():
    return keras.optimizers.schedules.CosineDecay(0.1, 100)


@pytest.mark.slow
def test_unknown_length():
    warmup = ours.LearningRateWarmup(2)
    with advises('unit="step"', "assert_cardinality", "before `rampable`"):
        train(warmup, data=records().batch(4))
    assert train(ours.LearningRateWarmup(8, unit="step"), data=records().batch(4)) == 12
    assert train(warmup, data=records().batch(4).apply(declare(4))) == 12
    assert train(warmup, ramp(), data=rampable(records().apply(declare(16)), 4)) == 8


@pytest.mark.slow
def test_duplicates():
    for callback in (lambda: ours.StepDecay({1: 0.1}), ours.GradientNoise):
        model = build()
        with advises("only one"):
            train(callback(), callback(), model=model)
        assert train(callback(), model=model) == 6


@pytest.mark.slow
def test_unknown_batch_size():
    data = samples().batch(4).batch(2).unbatch().apply(declare(4))
    model = build(steps_per_execution=2)
    with advises("batch_size="):
        train(ours.LearningRateScaling(1), data=data, model=model)
    assert train(ours.LearningRateScaling(1, batch_size=4), data=data, model=model) == 12
    growth = ramp(method="accumulate")
    with advises("rampable"):
        train(growth, data=data, optimizer=accumulating())
    assert train(growth, data=rampable(samples(), 4), optimizer=accumulating()) == 8


@pytest.mark.slow
def test_input_that_cannot_grow():
    with advises("arrays", "rampable", 'method="accumulate"', "GradientAccumulation"):
        train(ramp())
    with advises("GradientAccumulation"):
        train(ramp(method="accumulate"))
    assert train(ramp(), data=X, y=X, batch_size=8) == 4
    assert train(ramp(), data=rampable(samples(), 8)) == 4
    assert train(ramp(method="accumulate"), optimizer=accumulating()) == 4


@pytest.mark.slow
def test_a_ramp_without_effect():
    batches = rampable(samples(), 4)
    zipped = tf.data.Dataset.zip((batches, rampable(samples(), 4))).map(lambda _, second: second)
    nested = batches.flat_map(lambda *batch: tf.data.Dataset.from_tensor_slices(batch).batch(4))
    for data in (nested, batches.cache(), batches.unbatch().batch(4), batches.rebatch(4), zipped):
        with advises("samples first"):
            train(ramp(), data=data)
    assert train(ramp(), data=rampable(samples().cache(), 4)) == 8


def test_a_ramp_on_repeated_records():
    with advises("Omit `steps_per_epoch` and `repeat`"):
        train(ramp(), data=rampable(records().shuffle(8).repeat(), 4), steps_per_epoch=4)
    assert train(ramp(), data=rampable(records().shuffle(8), 4)) == 8


@pytest.mark.slow
def test_a_ramp_on_a_part_of_unshuffled_data():
    for data in (samples(), samples().repeat(), records().repeat()):
        with advises("Shuffle it"):
            train(ramp(), data=rampable(data, 2), steps_per_epoch=6)
    declared = records().apply(declare(16)).shuffle(16).repeat()
    assert train(ramp(), data=rampable(declared, 2), steps_per_epoch=6) == 12
    assert train(ramp(), data=rampable(samples().shuffle(16), 2), steps_per_epoch=6) == 12


def test_a_ramp_without_a_limit():
    decay = ours.PolynomialDecay(1)
    with advises("max_batch_size"):
        train(ours.BatchSizeRamp(decay), data=rampable(samples(), 4))
    assert train(ours.BatchSizeRamp(decay, max_batch_size=8), data=rampable(samples(), 4)) == 8


@pytest.mark.slow
def test_restarts():
    with advises("key of the logs", "'loss'"):
        train(ours.OptimizerRestart(monitor="val_loss"))
    assert train(ours.OptimizerRestart(monitor="loss", mode="max")) == 6

    restart = ours.OptimizerRestart([2])
    with advises("callback in epochs", "`slots`"):
        train(restart, optimizer=Adam(schedule()))
    with advises("callback in epochs", "`slots`"):
        train(restart, ours.CosineAnnealing(6, unit="step"), optimizer=Adam())
    assert train(restart, ours.CosineAnnealing(3), optimizer=Adam()) == 2

    optimizer = Adam(schedule())
    with advises("optimizer.variables", "omit `slots`"):
        train(ours.OptimizerRestart([2], slots=["inertia"]), optimizer=optimizer)
    assert "kernel" in optimizer.variables[-1].name
    assert train(ours.OptimizerRestart([2], slots=["kernel"]), optimizer=Adam(schedule())) == 6


@pytest.mark.slow
def test_handover():
    handover = ours.OptimizerHandover(2, 2, unit="step")
    with advises("RMSpropToSGD", "Blend"):
        train(handover)
    for optimizer in (RMSpropToSGD(), Blend(Adam(), SGD())):
        assert train(handover, optimizer=optimizer, data=records().batch(8)) == 6


class OwnStep(keras.Sequential):
    log = "cost"

    @tf.function
    def train_step(self, data):
        return {self.log: super().train_step(data)["loss"]}


def own_step(optimizer, log="loss"):
    model = OwnStep([keras.Input((1,)), keras.layers.Dense(1)])
    model.log = log
    model.compile(optimizer, push)
    return model


@pytest.mark.slow
def test_a_schedule_in_a_step_that_was_traced_earlier():
    def train_twice(rate):
        model = own_step(SGD(rate))
        train(model=model)
        return train(ours.CosineAnnealing(3), model=model)

    with advises("a float", "as a callback"):
        train_twice(schedule())
    assert train_twice(0.1) == 12


@pytest.mark.slow
def test_rollback():
    with advises("`train_step`"):
        train(ours.RollbackOnDivergence(), model=own_step(SGD(), "cost"))
    with advises("check the data"):
        train(ours.RollbackOnDivergence(), data=X * np.nan, y=X)
    assert train(ours.RollbackOnDivergence(), model=own_step(SGD())) == 6


@pytest.mark.skipif(KERAS_3, reason="these are errors of Keras 2")
def test_keras_2(tmp_path):
    with advises("one of keras.optimizers"):
        train(ours.GradientNoise(), optimizer=keras.optimizers.legacy.SGD())
    assert train(ours.GradientNoise()) == 6
    saver = ours.CheckpointAndResume(tmp_path)
    with advises("Omit `steps_per_epoch` and `repeat`"):
        train(saver, ramp(), data=rampable(samples().repeat(), 4), steps_per_epoch=4)
    assert train(saver, ramp(), data=rampable(samples(), 4)) == 8


@pytest.mark.slow
def test_the_noise_scale_needs_a_monitor_and_replicas():
    with advises("NoiseScaleMonitor before it"):
        train(ours.BatchSizeRamp("noise_scale"), data=rampable(samples(), 4))
    with advises("two or more replicas"):
        train(ours.NoiseScaleMonitor())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_on_ranks():
    os.chdir(os.environ["TMPDIR"])
    lines = tf.data.TextLineDataset(text_files(8, 8)).map(lambda line: ([1.0], [1.0]))
    with HierarchicalStrategy(shard_input=True).scope():
        measured = [ours.NoiseScaleMonitor(), ours.BatchSizeRamp("noise_scale")]
        assert train(*measured, data=rampable(samples(), 4)) == 12
        assert train(ramp(), data=rampable(lines, 4)) == 8
