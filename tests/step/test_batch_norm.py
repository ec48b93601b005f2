"""By default, batch normalization uses the global batch unless shards are large and alike."""

import functools
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.steps import assert_as_one_process
from tests.support.training import dense
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import UnsupportedStepError
from tfdist.step.batch_norm import mixing

L = keras.layers
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(128, 3, 2)).astype("float32")
Y = RANDOM.normal(size=(128, 1)).astype("float32")
# In each batch of 64, one half lies far from the other.
GROUPED = X + 10 * (np.arange(128) // 32 % 2).astype("float32")[:, None, None]


def build(*first, **compiled):
    layers = [
        *first,
        L.BatchNormalization(momentum=0.5),
        L.GlobalAveragePooling1D(),
        dense(3, 1, use_bias=False),
    ]
    model = keras.Sequential([keras.Input((3, 2)), *layers, L.BatchNormalization(), dense(1, 2)])
    model.compile(keras.optimizers.SGD(0.05), "mse", **compiled)
    return model


def train(x, batch_size, *first, **compiled):
    model = build(*first, **compiled)
    model.fit(x, Y[: len(x)], batch_size, shuffle=False, verbose=0)
    return dict(enumerate(model.get_weights()))


def mode_of(model):
    return model.distribute_strategy.explain_step(model).split(": ")[1].split(",")[0]


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_small_shards_use_the_global_batch():
    assert_as_one_process(tfdist.HierarchicalStrategy(), "small", lambda: train(X[:7], 3))


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"))
def test_a_large_offset_masks_and_single_batches():
    strategy = tfdist.HierarchicalStrategy()

    def variance():
        model = keras.Sequential([keras.Input((3, 2)), L.BatchNormalization(momentum=0.0)])
        model.compile("sgd", "mse")
        model.train_on_batch(X[:64], X[:64])
        model.train_on_batch(X[:8] + 1000, X[:8])
        return model.layers[0].moving_variance.numpy()

    with strategy.scope():
        np.testing.assert_allclose(variance(), X[:8].var((0, 1)), rtol=1e-3)
    masked = np.where(RANDOM.uniform(size=(128, 3, 1)) < 0.3, 0, X)[:12]
    assert_as_one_process(strategy, "masked", lambda: train(masked, 6, L.Masking()))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_each_layer_costs_one_all_reduce_in_each_pass():
    def count(sync_batch_norm):
        strategy = tfdist.HierarchicalStrategy(sync_batch_norm=sync_batch_norm)
        group = strategy.extended.group
        with (
            strategy.scope(),
            mock.patch.object(group, "all_reduce", wraps=group.all_reduce) as spy,
        ):
            model = build(dense(2, 3), L.Lambda(tf.tanh))
            model.optimizer.build(model.trainable_weights)
            model.fit(X[:8], Y[:8], verbose=0)
            spy.reset_mock()
            model.train_function = None
            model.fit(X[:8], Y[:8], verbose=0)
        return spy.call_count

    assert 0 < count(True) - count(False) <= 4


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_large_shards_keep_their_statistics_unless_they_are_unlike():
    strategy = tfdist.distribute()
    model = build()
    model.fit(X, Y, 64, shuffle=False, verbose=0)
    assert mode_of(model) == "direct"
    # Its step is traced already, and so is one that reads its batches itself.
    for unlike in (model, build(steps_per_execution=2)):
        with pytest.raises(UnsupportedStepError, match=r"unlike.*norm=True.*norm=False"):
            unlike.fit(GROUPED, Y, 64, shuffle=False, verbose=0)
    model.fit(X, Y, 62, verbose=0)
    assert mode_of(model) == "partitioned"
    if KERAS_3:
        assert_as_one_process(strategy, "grouped", lambda: train(GROUPED, 64))


@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"))
def test_single_batches_use_the_global_batch_also_after_a_mixed_one():
    def single_batches():
        model = build()
        for x in (X, GROUPED):
            model.train_on_batch(x[:64], Y[:64])
        return dict(enumerate(model.get_weights()))

    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "single batches, normalized", single_batches)
    if KERAS_3:  # `fit` has traces of its own, and so stays as fast
        with strategy.scope():
            model = build()
            model.train_on_batch(X[:64], Y[:64])
            model.fit(X, Y, 64, shuffle=False, verbose=0)
        assert not strategy.extended.runner.has_global_outputs


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"))
def test_batches_whose_size_shows_only_when_they_are_read():
    def from_generator():
        model = build()
        batches = ((X[start : start + 4], Y[start : start + 4]) for start in (0, 4, 8))
        model.fit(batches, steps_per_epoch=3, shuffle=False, verbose=0)
        return dict(enumerate(model.get_weights()))

    assert_as_one_process(tfdist.HierarchicalStrategy(), "generator", from_generator)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_sync_policy_refuses_small_or_unlike_shards_unless_they_are_accepted():
    with tfdist.HierarchicalStrategy(sync=tfdist.sync.LocalSGD(2)).scope():
        with refused(UnsupportedStepError, samples=31):
            train(X, 62)
        with refused(UnsupportedStepError, samples=32):
            train(GROUPED, 64)
        assert train(X, 64)
    with tfdist.HierarchicalStrategy(sync=tfdist.sync.LocalSGD(2), sync_batch_norm=False).scope():
        assert train(X[:8], 4)
        assert train(GROUPED, 64)


def identical_shards(*last):
    """Two batches whose shards have the statistics of the whole, and then the samples `last`."""
    rows = [*np.tile(np.arange(32), 2), *np.tile(np.arange(32, 64), 2), *last]
    return X[rows], Y[rows]


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_a_short_last_batch_uses_the_global_batch():
    def fit(last, *first, **compiled):
        model = build(*first, **compiled)
        x, y = identical_shards(*range(64, 64 + last))
        data = tf.data.Dataset.from_tensor_slices((x, y)).batch(64)
        arguments = {"x": data} if first else {"x": x, "y": y, "batch_size": 64}
        losses = model.fit(**arguments, epochs=2, shuffle=False, verbose=0).history["loss"]
        return dict(enumerate([*model.get_weights(), losses]))

    strategy = tfdist.HierarchicalStrategy()
    # Of 63 samples, one replica gets as many as of a full batch.
    assert_as_one_process(strategy, "last of 63", lambda: fit(63))
    assert_as_one_process(strategy, "last of 1", lambda: fit(1, jit_compile=True))
    assert_as_one_process(strategy, "last of 3, eager", lambda: fit(3, run_eagerly=True))
    assert_as_one_process(strategy, "last of 5, custom", lambda: fit(5, L.Lambda(tf.tanh)))
    assert_as_one_process(strategy, "last of 5, unrolled", lambda: fit(5, steps_per_execution=3))


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_a_short_batch_uses_the_global_batch_wherever_it_comes():
    x, y = identical_shards(*range(64, 69))

    def samples():
        return tf.data.Dataset.from_tensor_slices((x, y))

    def fit(data, **arguments):
        model = build()
        model.fit(data, shuffle=False, verbose=0, **arguments)
        return dict(enumerate(model.get_weights()))

    def generate():
        for start in (0, 128, 64):
            yield x[start : start + 64], y[start : start + 64]

    cases = {
        "unknown length": lambda: fit(samples().filter(lambda *_: True).batch(64)),
        "within an epoch": lambda: fit(samples().batch(64).repeat(), steps_per_epoch=4, epochs=2),
        "generator": lambda: fit(generate(), steps_per_epoch=3),
    }
    strategy = tfdist.HierarchicalStrategy()
    for name, case in cases.items():
        assert_as_one_process(strategy, f"short batch, {name}", case)


ROWS = X.reshape(-1, 2)


def assert_ends_with_variance_of(last_batch, *args, **kwargs):
    model = keras.Sequential([keras.Input((2,)), L.BatchNormalization(momentum=0.0)])
    model.compile("sgd", "mse")
    model.fit(*args, shuffle=False, verbose=0, **kwargs)
    variance = model.layers[0].moving_variance.numpy()
    np.testing.assert_allclose(variance, last_batch.var(0), rtol=1e-3)


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(1, 2))
def test_a_short_batch_uses_the_global_batch_after_the_batch_size_has_grown():
    tfdist.distribute()
    x = ROWS[:192]  # three batches of 64, but one of 190 leaves two samples
    ramp = tfdist.callbacks.BatchSizeRamp({1: 190 / 64})
    assert_ends_with_variance_of(x[190:], x, x, 64, epochs=2, callbacks=[ramp])


@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"))
def test_the_rule_holds_for_datasets_that_the_script_has_distributed():
    strategy = tfdist.distribute()

    def batches(x, size):
        return tf.data.Dataset.from_tensor_slices((x, x)).batch(size)

    for size, last in ((64, ROWS[128:130]), (10, ROWS[120:130])):
        data = strategy.experimental_distribute_dataset(batches(ROWS[:130], size))
        assert_ends_with_variance_of(last, data, steps_per_epoch=-(-130 // size))

    # In the last step the ranks have 65 samples, but rank 1 has only one of them.
    own = (ROWS[:128], ROWS[128:193])[strategy.rank]
    data = strategy.distribute_datasets_from_function(lambda context: batches(own, 64))
    assert_ends_with_variance_of(ROWS[np.r_[64:128, 192]], data, steps_per_epoch=2)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 reads its batches within the traced step")
@on_ranks(Layout(1, 2))
def test_only_a_short_last_batch_is_traced_with_global_statistics():
    runner = tfdist.distribute().extended.runner

    def traces(samples):
        seen = []
        model = build()
        run = runner.run

        def recording(*args, **kwargs):
            seen.append(runner.batch_norm.in_short_step)
            return run(*args, **kwargs)

        with mock.patch.object(runner, "run", recording):
            model.fit(X[:samples], Y[:samples], 64, epochs=2, verbose=0)
        assert mode_of(model) == "direct"
        return seen

    full = traces(128)
    assert not any(full)
    assert traces(70) == [*full, True]


def fit_with_function(method, last, copies=1, **options):
    """Trains a model whose `call` or `train_step` is a `tf.function` with these options."""

    class Model(keras.Model):
        def __init__(self):
            super().__init__()
            self.inner = keras.Sequential(build().layers)

        def call(self, x):
            return self.inner(x, training=True)

    setattr(Model, method, tf.function(getattr(Model, method), **options))
    model = Model()
    model.inner.build(X.shape)
    model.built = True
    model.compile(keras.optimizers.SGD(0.05), "mse")
    rows = copies * list(range(64, 64 + last))
    model.fit(*identical_shards(*rows), 64, shuffle=False, verbose=0)
    return dict(enumerate(model.get_weights()))


SPECS = tf.TensorSpec([None, 3, 2]), tf.TensorSpec([None, 1])


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 reads its batches within the traced step")
@on_ranks(Layout(2, 1, "mpi"))
def test_a_tf_function_as_the_step_is_traced_again_for_a_short_last_batch():
    # Rank 0 gets as many samples as of a full batch.
    fit = functools.partial(fit_with_function, "train_step", 63)
    assert_as_one_process(tfdist.HierarchicalStrategy(), "traced step", fit)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 reads its batches within the traced step")
@on_ranks(Layout(2, 1, "mpi"))
def test_a_tf_function_with_a_signature_is_traced_again_for_a_short_last_batch():
    fit = functools.partial(fit_with_function, "train_step", 2, input_signature=[SPECS])
    assert_as_one_process(tfdist.HierarchicalStrategy(), "traced step with a signature", fit)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 reads its batches within the traced step")
@on_ranks(Layout(2, 1, "mpi"))
def test_a_tf_function_in_the_step_is_traced_again_for_a_short_last_batch():
    fit = functools.partial(fit_with_function, "call", 2)
    assert_as_one_process(tfdist.HierarchicalStrategy(), "traced call", fit)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 reads its batches within the traced step")
@on_ranks(Layout(2, 1, "mpi"))
def test_a_step_on_shards_does_not_run_the_trace_of_its_check():
    strategy = tfdist.HierarchicalStrategy(partition_steps=False, sync_batch_norm=False)
    fit = functools.partial(fit_with_function, "call", 4, copies=2)
    assert_as_one_process(strategy, "traced call, identical short shards", fit)


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"))
def test_a_tf_function_in_a_step_on_shards_is_refused_with_remedies():
    strategy = tfdist.HierarchicalStrategy(partition_steps=False)
    # With a signature, the trace for full batches would fit the short one too.
    for signature in (None, SPECS[:1]):
        remedies = r"drop_remainder=True.*sync_batch_norm=False"
        with strategy.scope(), pytest.raises(UnsupportedStepError, match=remedies):
            fit_with_function("call", 2, input_signature=signature)
    fit = functools.partial(fit_with_function, "call", 0)
    assert_as_one_process(strategy, "traced call, full batches", fit)

    with tfdist.HierarchicalStrategy(partition_steps=False, sync_batch_norm=True).scope():
        with pytest.raises(UnsupportedStepError, match="sync_batch_norm=False") as caught:
            fit()
    assert "drop_remainder" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"))
def test_a_hand_written_step_uses_the_global_batch():
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        layer = L.BatchNormalization(momentum=0.0)
        layer.build(X.shape)
        outputs = tfdist.data_parallel(lambda x: layer(x, training=True))(tf.constant(GROUPED[:64]))
    mean, variance = GROUPED[:64].mean((0, 1)), GROUPED[:64].var((0, 1))
    expected = (GROUPED[:64] - mean) / np.sqrt(variance + layer.epsilon)
    np.testing.assert_allclose(outputs, expected, atol=1e-4)


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(2, 1, "mpi"))
def test_masked_statistics_are_synchronized_in_a_step_on_shards():
    masked = np.where(np.random.default_rng(1).uniform(size=(13, 3, 1)) < 0.3, 0, X[:13])
    masked[:, 0] = X[:13, 0]

    def fit(synchronized):
        normalization = L.BatchNormalization(momentum=0.5, synchronized=synchronized)
        layers = [L.Masking(), dense(2, 1), normalization, L.GlobalAveragePooling1D(), dense(1, 2)]
        model = keras.Sequential([keras.Input((3, 2)), *layers])
        model.compile(keras.optimizers.SGD(0.05), "mse")
        model.fit(masked, Y[:13], 6, shuffle=False, verbose=0)
        return dict(enumerate(model.get_weights()))

    for synchronized in (True, False):
        options = {"sync_batch_norm": False} if synchronized else {"partition_steps": False}
        strategy = tfdist.HierarchicalStrategy(**options)
        assert_as_one_process(strategy, "masked on shards", functools.partial(fit, synchronized))


CHURNING = Layout(2, 1, "tensorflow", lost=(1,), most=3)


def train_elastic(x, *callbacks):
    """Trains on batches that give 32 samples to each of three ranks."""
    model = build()
    rows = np.arange(5 * 96) % len(x)
    model.fit(x[rows], Y[rows], 96, epochs=4, shuffle=False, verbose=0, callbacks=list(callbacks))
    return model.get_weights()


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(CHURNING)
def test_an_elastic_job_uses_the_global_batch():
    from tests.support.elastic.features import assert_close, Churn, distribute

    expected = plain_reference("grouped, elastic", lambda: train_elastic(GROUPED))
    keras.backend.clear_session()
    distribute()
    assert_close(train_elastic(GROUPED, Churn()), expected, atol=1e-4)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow", most=2))
def test_a_sync_policy_in_an_elastic_job_refuses_unlike_shards():
    tfdist.distribute(sync=tfdist.sync.LocalSGD(2))
    assert train(X, 64)
    with refused(UnsupportedStepError, samples=32):
        train(GROUPED, 64)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(CHURNING)
def test_a_worker_that_joins_local_steps_examines_no_batch():
    from tests.support.elastic.features import Churn, distribute

    group = distribute(sync=tfdist.sync.LocalSGD(2)).extended.group
    kernel = train_elastic(X, Churn())[-2]
    assert (group.all_gather_stacked(kernel) == kernel).all()


def summaries(shards, *arrays):
    parts = zip(*(np.array_split(array, shards) for array in arrays), strict=True)
    return np.stack([mixing.summarize(part) for part in parts])


@pytest.mark.parametrize("shards", [2, 4, 16])
@pytest.mark.parametrize("classes", [2, 10, 1000])
def test_shuffled_shards_are_alike_and_grouped_ones_are_not(shards, classes):
    random = np.random.default_rng(shards * classes)
    for _ in range(100):
        labels = random.integers(0, classes, 32 * shards)
        images = random.normal(size=(len(labels), 2, 3)) + 3 * labels[:, None, None]
        one_hot = np.eye(classes)[labels]
        assert not mixing.are_unlike(summaries(shards, labels, one_hot, images))
    order = np.argsort(labels)
    assert mixing.are_unlike(summaries(shards, images[order]))
    if classes <= 10:
        assert mixing.are_unlike(summaries(shards, labels[order]))
        assert mixing.are_unlike(summaries(shards, one_hot[order]))


def test_constants_text_and_empty_shards_are_not_unlike():
    arrays = (np.full((64, 3), 0.1), np.array(["a"] * 32 + ["b"] * 32), np.zeros((64, 0)))
    assert not mixing.are_unlike(summaries(2, *arrays))
    assert not mixing.are_unlike(summaries(3, np.arange(1.0, 2.0)))
