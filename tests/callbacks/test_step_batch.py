"""Scaling and the ramp go by the batches that steps see."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.probes import build, fit, interrupt_at, Interrupted, moves, samples, X
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import mlp, some_data
from tfdist import callbacks as ours
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.data import rampable
from tfdist.errors import InvalidArgumentError, UnsupportedError

keras_3_only = pytest.mark.skipif(not KERAS_3, reason="Keras 2 refuses this")


def buckets():
    numbered = samples().batch(5).unbatch().enumerate()
    batches = numbered.bucket_by_sequence_length(lambda n, _: tf.cast(n, "int32"), [4], [2, 6])
    return batches.map(lambda _, batch: batch)


def two_views(x, y):
    return tf.concat([x, x], 0), tf.concat([y, y], 0)


DECLARED = {
    "remainder": (lambda: samples().batch(6), [6, 6, 6]),
    "mapped remainder": (lambda: samples().batch(6).map(lambda x, y: (x, y)), [6, 6, 6]),
    "two remainders": (lambda: samples(10).batch(8).concatenate(samples(3).batch(8)), [8] * 3),
    "few samples": (lambda: samples().batch(64), [16]),
    "batched again": (lambda: samples().batch(2).unbatch().batch(8), [8, 8]),
}
MEASURED = {
    "unbatched": (lambda: samples().batch(8).batch(2).unbatch(), [8, 8]),
    "two sizes": (lambda: samples().batch(8).concatenate(samples(4).batch(2)), [8, 8, 2, 2]),
    "buckets": (buckets, [2, 2, 6, 6]),
    "two views": (lambda: samples().batch(8).map(two_views), [16, 16]),
}


def assert_scaling(model):
    for name, (data, sizes) in (DECLARED | (MEASURED if KERAS_3 else {})).items():
        seen = moves(model, [ours.LearningRateScaling(1)], data(), epochs=2)
        assert seen == pytest.approx(sizes * 2, rel=1e-4), name


@pytest.mark.slow
@pytest.mark.every_stack
def test_scaling():
    assert_scaling(build())


@pytest.mark.slow
@keras_3_only
def test_a_subclass_may_limit_the_scale_beside_a_nested_list():
    class Limited(ours.LearningRateScaling):
        def on_epoch_begin(self, epoch, logs=None):
            super().on_epoch_begin(epoch, logs)
            self.scale = min(self.scale, 2)

    nested = keras.callbacks.CallbackList([keras.callbacks.TerminateOnNaN()])
    data = samples().batch(4).map(lambda x, y: (x, y))
    assert moves(build(), [Limited(1), nested], data, epochs=2) == [2] * 8


@pytest.mark.slow
def test_a_ramp_may_be_zipped_with_batches_of_a_fixed_size():
    pairs = tf.data.Dataset.zip((rampable(samples(), 8), samples().batch(2).repeat()))
    data = pairs.map(lambda batch, _: batch)
    assert moves(summing(), [ours.BatchSizeRamp({1: 2})], data, epochs=2) == [8, 8, 16]


def test_a_size_that_cannot_be_measured_is_refused():
    with refused(UnsupportedError, batch_size=None):
        fit(
            build(steps_per_execution=2),
            [ours.LearningRateScaling(1)],
            buckets(),
            steps_per_epoch=4,
        )


def train_on_arrays(callbacks, sizes):
    model = mlp()
    model.compile(keras.optimizers.SGD(0.05, 0.9), "mse")
    x, y = some_data(50)
    for size in sizes:
        model.fit(
            x.astype("float64"),
            y,
            sample_weight=np.linspace(0, 1, 50),
            batch_size=size,
            epochs=3 // len(sizes),
            validation_split=0.1,
            shuffle=False,
            verbose=0,
            callbacks=callbacks,
        )
    return model.get_weights()


def assert_ramp_on_arrays():
    expected = plain_reference("ramp on arrays", lambda: train_on_arrays([], [4, 8, 24]))
    actual = train_on_arrays([ours.BatchSizeRamp({1: 2, 2: 3})], [4])
    for ramped, plain in zip(actual, expected, strict=True):
        np.testing.assert_allclose(ramped, plain, atol=1e-5)


@pytest.mark.slow
@pytest.mark.every_stack
def test_ramp_on_arrays():
    assert_ramp_on_arrays()


def summing():
    """Returns a model whose steps move it by the number of their samples."""
    model = build()
    model.compile(keras.optimizers.SGD(1.0), lambda y, p: -tf.reduce_sum(p))
    return model


@pytest.mark.slow
def test_ramp_with_steps_per_epoch():
    model = summing()
    endless = [rampable(samples().repeat(), 4).prefetch(3), rampable(samples(), 4).repeat()]
    shuffled = rampable(samples().shuffle(16).repeat(), 4).map(lambda x, y: (x, y)).prefetch(3)
    for data in (*endless, shuffled, rampable(samples(), 4)):
        seen = moves(model, [ours.BatchSizeRamp({2: 2})], data, epochs=4, steps_per_epoch=4)
        assert seen == [4] * 8 + [8] * 4
    arguments = {"y": X, "batch_size": 4, "steps_per_epoch": 4, "epochs": 2}
    assert moves(model, [ours.BatchSizeRamp({1: 2})], X, **arguments) == [4, 4, 4, 4, 8, 8]


@pytest.mark.slow
def test_the_rate_falls_once_the_batch_is_the_whole_dataset():
    history = fit(build(), [ours.BatchSizeRamp({1: 4})], rampable(samples(), 8), epochs=2)
    assert (history["batch_size"], history["learning_rate"]) == ([8, 16], [1, 0.5])


@keras_3_only
@pytest.mark.slow
@pytest.mark.parametrize("steps_per_epoch", [None, 3, 6])
def test_a_ramp_on_shuffled_arrays_resumes_exactly(steps_per_epoch, tmp_path):
    def train(folder, last_update=-1):
        keras.utils.set_random_seed(0)
        with HierarchicalStrategy().scope():
            model = mlp()
            model.compile("adam", "mse")
        saver = ours.CheckpointAndResume(tmp_path / folder, every_steps=1)
        callbacks = [ours.BatchSizeRamp({2: 2}), saver, interrupt_at(model, last_update)]
        model.fit(*some_data(28), 4, 5, 0, callbacks, steps_per_epoch=steps_per_epoch)
        return model.get_weights()[0]

    for last_update in (5, 8, 11):
        with pytest.raises(Interrupted):
            train("interrupted", last_update)
    np.testing.assert_array_equal(train("interrupted"), train("whole"))


@pytest.mark.slow(except_for=["val_accuracy-auto-sizes0"])
@pytest.mark.parametrize(
    ("monitor", "mode", "sizes"),
    [
        ("val_accuracy", "auto", [2, 2, 2, 2]),
        ("score", "max", [2, 2, 2, 2]),
        ("neg_accuracy", "auto", [2, 2, 4, 8]),
        ("accuracy", "min", [2, 2, 4, 8]),
    ],
)
def test_the_direction_of_a_plateau_with_one_fit_per_epoch(monitor, mode, sizes):
    rising = keras.callbacks.LambdaCallback(on_epoch_end=lambda n, logs: logs.update({monitor: n}))
    callbacks = [rising, ours.BatchSizeRamp("plateau", monitor=monitor, mode=mode, patience=1)]
    model, data = build(), rampable(samples(), 2)
    for epoch, size in enumerate(sizes):
        history = fit(model, callbacks, data, initial_epoch=epoch, epochs=epoch + 1)
        assert history["batch_size"] == [size]


@pytest.mark.essential
@on_ranks(Layout(2, 2, "mpi"))
def test_on_ranks():
    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = build()
        assert_ramp_on_arrays()
    assert_scaling(model)

    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    own = samples().shard(2, strategy.rank).with_options(options)
    scaling = ours.LearningRateScaling(1)
    assert moves(model, [scaling], own.batch(4)) == pytest.approx([8, 8], rel=1e-4)
    history = fit(model, [scaling, ours.BatchSizeRamp({1: 2})], rampable(own, 2), epochs=2)
    assert history["batch_size"] == history["learning_rate"] == [4, 8]


@pytest.mark.slow
def test_a_ramp_starts_again_with_a_new_optimizer():
    ramp = ours.BatchSizeRamp("plateau", patience=1, monitor="constant")
    log = keras.callbacks.LambdaCallback(on_epoch_end=lambda _, logs: logs.update(constant=1.0))
    data = rampable(samples(), 2)
    assert fit(build(), [log, ramp], data, epochs=3)["batch_size"] == [2, 2, 4]
    assert fit(build(), [log, ramp], data, epochs=3)["batch_size"] == [2, 2, 4]
    with refused(InvalidArgumentError, schedule="plateau", initial_epoch=3):
        fit(build(), [log, ramp], data, initial_epoch=3, epochs=4)
