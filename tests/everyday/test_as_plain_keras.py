"""Programs that depend on when Keras creates optimizer state, seeds and metrics."""

import tempfile
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import (
    Layout,
    on_ranks,
)
from tests.support.references import plain_reference
from tests.support.steps import KERAS_3, reports_of, X, Y
from tests.support.training import dense
from tfdist.errors import UnsupportedError
from tfdist.strategy import checks

pytestmark = pytest.mark.skipif(not KERAS_3, reason="the programs are written for Keras 3")


def fit(model, y=Y, **options):
    return model.fit(X[:10], y, batch_size=8, shuffle=False, verbose=0, **options).history


def stepping(descend):
    """Returns a model whose step is `descend(model, x, y)`."""

    class Net(keras.Sequential):
        def train_step(self, data):
            descend(self, *data)
            return {"loss": tf.zeros(())}  # plain Keras 3.8 fails on empty logs

    return Net([keras.Input((4,)), dense(2, 1)])


def minimize(optimizer, loss_of, variables):
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(tf.square(loss_of()))
        loss = optimizer.scale_loss(loss)
    optimizer.apply(tape.gradient(loss, variables), variables)


def outside_variable():
    scale = keras.Variable(2.0)
    model = stepping(
        lambda net, x, y: minimize(net.optimizer, lambda: scale * net(x) - y, [scale, *net.weights])
    )
    model.compile("adam")
    fit(model, Y[:10])
    return [scale.numpy(), *model.get_weights()]


def unused_optimizer():
    own = keras.optimizers.Adam()
    model = stepping(lambda net, x, y: minimize(own, lambda: net(x) - y, net.weights))
    model.compile(loss="mse")
    fit(model, Y[:10], validation_data=(X, Y))
    return [len(model.optimizer.variables), *(state.numpy() for state in own.variables)]


def with_two_optimizers(compiled, own, factor_of):
    def descend(net, x, y):
        for optimizer in (net.optimizer, own):
            minimize(optimizer, lambda: factor_of(optimizer) * net(x) - y, net.weights)

    model = stepping(descend)
    model.compile(compiled)
    model.fit(X[:16], Y[:16], batch_size=4, shuffle=False, verbose=0)
    return model.get_weights()


def growing_loss_scale():
    optimizers = keras.optimizers
    scaled = optimizers.LossScaleOptimizer(optimizers.SGD(), dynamic_growth_steps=1)
    return with_two_optimizers(scaled, optimizers.SGD(), lambda _: 1)


def reading_state():
    optimizers = [keras.optimizers.SGD(momentum=0.9) for _ in range(2)]
    return with_two_optimizers(*optimizers, lambda optimizer: len(optimizer.variables))


def unseeded_noise():
    keras.utils.set_random_seed(1)
    noise = keras.layers.Lambda(lambda x: x + keras.random.normal(keras.ops.shape(x)), (4,))
    model = keras.Sequential([keras.Input((4,)), noise, dense(2, 1)])
    model.compile("sgd", "mse")
    model(X)
    sample = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: model(X))
    fit(model, Y[:10], epochs=2, callbacks=[sample])
    return [*model.get_weights(), model(X).numpy()]


def assert_as_plain_keras(program):
    expected = plain_reference(program.__name__, program)
    for actual, value in zip(program(), expected, strict=True):
        np.testing.assert_allclose(actual, value, rtol=1e-4, atol=1e-6, err_msg=program.__name__)


@pytest.mark.slow(except_for=["mpi-2x1"])
@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2), Layout(1, 1))
def test_optimizers_are_built_when_they_are_used():
    tfdist.distribute()
    assert_as_plain_keras(outside_variable)
    assert_as_plain_keras(unused_optimizer)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_unseeded_draws_in_and_between_steps_are_one_stream():
    strategy = tfdist.distribute(global_randomness=True)
    assert_as_plain_keras(unseeded_noise)

    if strategy.is_chief:
        keras.random.normal(())
    dense_model = keras.Sequential([keras.Input((4,)), dense(2, 1)])
    dense_model.predict(X[:2], verbose=0)
    assert len(set(strategy.all_gather_object(float(keras.random.normal(()))))) == 1


@pytest.mark.essential
@on_ranks(Layout(1, 2))
def test_the_loss_of_an_output_is_the_mean_over_samples():
    tfdist.distribute(sync_batch_norm=True)
    inputs = keras.Input((4,))
    heads = [keras.layers.Dense(1, kernel_initializer="zeros", name=name) for name in "ab"]
    model = keras.Model(inputs, [head(inputs) for head in heads])
    model.compile(keras.optimizers.SGD(0.0), ["mse", "mse"])
    y = np.arange(10, dtype="float32")[:, None]
    assert fit(model, [y, y])["a_loss"] == pytest.approx([np.mean(y**2)])


def fine_tune(distribute=lambda: None):
    base = keras.Sequential([keras.Input((4,)), dense(3, 1)])
    traced_before = tf.function(base).get_concrete_function(X)
    base.predict(X, verbose=0)
    distribute()
    model = keras.Sequential([keras.Input((4,)), base, dense(2, 2)])
    model.compile("adam", "mse")
    fit(model, Y[:10])
    return [*model.get_weights(), traced_before(X).numpy(), base.predict(X, verbose=0)]


@pytest.mark.slow
@pytest.mark.every_stack(only=["none-1x2"])
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_a_base_from_before_distribute_is_fine_tuned():
    expected = plain_reference("earlier base", fine_tune)
    for actual, value in zip(fine_tune(tfdist.distribute), expected, strict=True):
        np.testing.assert_allclose(actual, value, atol=1e-5)


@on_ranks(Layout(1, 2))
def test_a_model_of_an_earlier_strategy_is_refused():
    tfdist.distribute()
    base = keras.Sequential([keras.Input((4,)), dense(2, 1)], name="base")
    base.compile("sgd", "mse")
    tfdist.distribute(sync_batch_norm=True)
    with refused(UnsupportedError, name="base"):
        fit(base, Y[:10])
    model = keras.Sequential([keras.Input((4,)), base])
    model.compile("sgd", "mse")
    with refused(UnsupportedError, name=base.weights[0].path):
        fit(model, Y[:10])


@pytest.mark.essential
@on_ranks(Layout(1, 2))
def test_the_weights_of_an_earlier_strategy_can_be_copied_and_saved():
    def build():
        return keras.Sequential([keras.Input((4,)), keras.layers.BatchNormalization(), dense(2, 1)])

    tfdist.distribute()
    old = build()
    old.compile("adam", "mse")
    fit(old, Y[:10])
    trained = old.get_weights()
    tfdist.distribute(sync_batch_norm=True)
    new = build()
    new.set_weights(old.get_weights())
    np.testing.assert_equal(new.get_weights(), trained)
    with tempfile.TemporaryDirectory() as folder:
        old.save(f"{folder}/old.keras")
        np.testing.assert_equal(
            keras.saving.load_model(f"{folder}/old.keras").get_weights(), trained
        )


def with_row_sums():
    def pool(x):
        rows = tf.ragged.boolean_mask(x, x > -0.5)
        full_rows = tf.RaggedTensor.from_tensor(x)
        return tf.stack([tf.reduce_sum(rows, 1), tf.reduce_sum(full_rows, 1)], 1)

    model = keras.Sequential([keras.Input((4,)), dense(4, 1), keras.layers.Lambda(pool, (2,))])
    model.compile("sgd", "mse", run_eagerly=True)
    return [fit(model, Y[:10])["loss"], *model.get_weights()]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ragged_row_sums_in_eager_steps():
    for partition_steps in (True, False):
        tfdist.distribute(partition_steps=partition_steps)
        assert_as_plain_keras(with_row_sums)


def forward_forward():
    def descend(net, x, y):
        brightest = tf.reduce_max(x)  # the function captures it, so `map_fn` is gathered

        def overlay(sample):
            image, label = sample
            return tf.concat([label * brightest, image[2:]], 0), label

        def goodness(images):
            def settle(state):
                return [tf.tile(tf.tanh(net(state)), [1, 2])]

            return tf.while_loop(lambda _: True, settle, [images], maximum_iterations=2)[0]

        def errors():
            return tf.concat([1 - goodness(positive), goodness(negative)], 0)

        positive, _ = tf.map_fn(overlay, (x, y))
        negative, _ = tf.map_fn(overlay, (x, tf.roll(y, 1, 0)))
        minimize(net.optimizer, errors, net.weights)

    model = stepping(descend)
    model.compile("sgd")
    model.fit(X, Y, batch_size=14, shuffle=False, verbose=0)
    return model.get_weights()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_products_after_a_gathered_map_fn_are_sharded():
    strategy = tfdist.distribute()
    assert_as_plain_keras(forward_forward)
    assert {report.sharded_fraction for report in reports_of(strategy)} == {1}, reports_of(strategy)


def test_a_keras_distribution_is_warned_of_once(monkeypatch, caplog):
    monkeypatch.setattr(keras.distribution, "distribution", type("ModelParallel", (), {}))
    checks.warn_of_keras_distribution()
    checks.warn_of_keras_distribution()
    assert caplog.text.count("shard_weights=True") == 1


@pytest.mark.parametrize("is_set_first", [True, False])
def test_a_keras_distribution_is_warned_of_before_any_method_runs(is_set_first, caplog):
    checks._warn_of_distribution.cache_clear()
    distribution = type("ModelParallel", (), {})()
    calls = [tfdist.HierarchicalStrategy, lambda: keras.distribution.set_distribution(distribution)]
    try:
        for call in reversed(calls) if is_set_first else calls:
            call()
    finally:
        keras.distribution.set_distribution(None)
        checks._warn_of_distribution.cache_clear()
    assert caplog.text.count("shard_weights=True") == 1


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_only_a_large_gather_is_logged_and_once_for_all_methods():
    tfdist.distribute()
    for width, expected in ((4, 0), (2**15, 1)):
        layer = keras.layers.Lambda(lambda x: tf.cumsum(x, 0), (width,))
        model = keras.Sequential([keras.Input((width,)), layer, dense(2, 1)])
        model.compile("sgd", "mse")
        x = np.zeros((8, width), "float32")
        with mock.patch("tfdist.step.global_batch.reports.notice") as notice:
            model.fit(x, Y[:8], batch_size=8, validation_data=(x, Y[:8]), verbose=0)
        assert notice.call_count == expected


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_a_step_may_use_optimizer_state_before_the_update():
    tfdist.distribute()
    assert_as_plain_keras(growing_loss_scale)
    assert_as_plain_keras(reading_state)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_optimizer_that_is_built_on_first_use_resumes():
    def train(folder, epochs):
        model = stepping(lambda net, x, y: minimize(net.optimizer, lambda: net(x) - y, net.weights))
        model.compile(keras.optimizers.SGD(0.1, momentum=0.9))
        callbacks = [
            tfdist.callbacks.LearningRateWarmup(epochs=2),
            tfdist.callbacks.CheckpointAndResume(folder),
        ]
        model.fit(X[:8], Y[:8], 4, epochs, verbose=0, callbacks=callbacks, shuffle=False)
        return model.get_weights()[0]

    tfdist.distribute()
    train("resumed", 1)
    np.testing.assert_allclose(train("resumed", 2), train("whole", 2), atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_rank_0_can_restore_the_optimizer_of_a_custom_step():
    strategy = tfdist.HierarchicalStrategy()

    def train(restore=lambda model: None, epochs=1):
        with strategy.scope():
            model = stepping(
                lambda net, x, y: minimize(net.optimizer, lambda: net(x) - y, net.weights)
            )
            model.compile(keras.optimizers.SGD(0.1, momentum=0.9))
        callback = keras.callbacks.LambdaCallback(
            on_train_begin=lambda logs: strategy.is_chief and restore(model)
        )
        fit(model, Y[:10], epochs=epochs, callbacks=[callback])
        return model

    def copy(model):
        model.set_weights(first.get_weights())
        model.optimizer.set_weights([variable.numpy() for variable in first.optimizer.variables])

    first = train()
    first.save_weights("first.weights.h5")
    expected = train(epochs=2).get_weights()[0]
    for restore in (copy, lambda model: model.load_weights("first.weights.h5")):
        np.testing.assert_allclose(train(restore).get_weights()[0], expected, atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_teacher_from_outside_the_scope_stays_usable_on_one_rank():
    strategy = tfdist.HierarchicalStrategy()
    teacher = keras.Sequential([keras.Input((4,)), dense(2, 2)])
    teacher.compile("sgd", "mse")
    expected = teacher.evaluate(X, Y, verbose=0)

    class Distiller(keras.Model):
        def call(self, x):
            return self.student(x) - self.teacher(x)

        def train_step(self, data):
            minimize(self.optimizer, lambda: self(data[0]), self.student.weights)
            return {}

    with strategy.scope():
        model = Distiller()
        model.student = keras.Sequential([keras.Input((4,)), dense(2, 1)])
        model.teacher = teacher
        model.compile("sgd")
    fit(model, Y[:10])
    if strategy.is_chief:
        assert teacher.evaluate(X, Y, verbose=0) == expected


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_predict_sees_late_rows_that_only_rank_0_has_loaded():
    strategy = tfdist.distribute()
    model = keras.Sequential([keras.Input((), dtype="int32"), keras.layers.Embedding(2000, 1)])
    last_row = np.full(4, 1999)
    model.predict(last_row, verbose=0)
    if strategy.is_chief:
        (table,) = model.get_weights()
        table[-1] = 7
        model.set_weights([table])
    np.testing.assert_array_equal(model.predict(last_row, verbose=0), 7)
