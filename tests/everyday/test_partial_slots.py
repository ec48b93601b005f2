"""A custom step that trains only some variables has optimizer state only for those."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.steps import KERAS_3, X, Y
from tests.support.training import dense

pytestmark = pytest.mark.skipif(not KERAS_3, reason="Keras 2 builds an optimizer on first use")


@keras.utils.register_keras_serializable("tests")
class Tuned(keras.Sequential):
    trained = slice(1, None)

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(x) - y))
        variables = [weight for layer in self.layers[self.trained] for weight in layer.weights]
        self.optimizer.apply(tape.gradient(loss, variables), variables)
        return {"loss": loss}


def build(optimizer="adam"):
    model = Tuned([keras.Input((4,)), dense(3, 1), dense(2, 2)])
    model.compile(optimizer)
    return model


def fit(model, epochs=1, **options):
    model.fit(X[:10], Y[:10], 8, epochs, verbose=0, shuffle=False, **options)
    return [variable.numpy() for variable in (*model.weights, *model.optimizer.variables)]


def assert_close(actual, expected):
    for one, other in zip(actual, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-4, atol=1e-6)


def head_only():
    return fit(build(), 2) + fit(build("adamax"), 2)


@pytest.mark.slow(except_for=["mpi-2x1"])
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_only_the_trained_variables_have_slots():
    tfdist.distribute()
    assert_close(head_only(), plain_reference("partial slots", head_only))


def head_then_all(is_built=True):
    model = build()
    if is_built:  # Keras by itself cannot train other variables later
        model.optimizer.build(model.trainable_variables)
    fit(model)
    model.trained = slice(None)
    model.make_train_function(force=True)
    return fit(model)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_later_step_may_train_the_other_variables():
    tfdist.distribute()
    assert_close(head_then_all(is_built=False), plain_reference("head then all", head_then_all))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_every_kind_of_file_restores_the_slots():
    strategy = tfdist.distribute()
    expected = fit(build(), 2)[:4]
    model = build()
    saved = fit(model)
    if strategy.is_chief:
        model.save("model.keras")
        model.save_weights("model.weights.h5")
        tf.train.Checkpoint(optimizer=model.optimizer).write("optimizer")
    strategy.barrier()
    assert_close(fit(model)[:4], expected)
    assert len(model.optimizer.variables) == 6

    assert_close(fit(keras.saving.load_model("model.keras"))[:4], expected)
    for hook in ("on_train_begin", "on_train_end"):
        load = {hook: lambda _: strategy.is_chief and model.load_weights("model.weights.h5")}
        loaded = fit(model, callbacks=[keras.callbacks.LambdaCallback(**load)])
    assert_close(loaded, saved)
    assert_close(fit(model)[:4], expected)

    restored = build()
    restored.set_weights(saved[:4])
    tf.train.Checkpoint(optimizer=restored.optimizer).read("optimizer").expect_partial()
    assert_close(fit(restored)[:4], expected)

    def set_weights(_):
        if strategy.is_chief:
            restored.set_weights(saved[:4])
            restored.optimizer.set_weights(saved[4:])

    restored = build()
    callback = keras.callbacks.LambdaCallback(on_train_begin=set_weights)
    assert_close(fit(restored, callbacks=[callback])[:4], expected)
    for epochs in (1, 2):
        resumed = fit(build(), epochs, callbacks=[tfdist.callbacks.CheckpointAndResume("run")])
    assert_close(resumed[:4], expected)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_custom_loop_may_follow_a_checkpoint_of_one_rank():
    strategy = tfdist.distribute()
    model = build()
    fit(model)
    if strategy.is_chief:
        tf.train.Checkpoint(optimizer=model.optimizer).write("optimizer")
    step = tfdist.data_parallel(lambda x, y: model.train_step((x, y))["loss"])
    step(X[:8], Y[:8])
    assert_close([model.get_weights()[2]], [strategy.all_gather_object(model.get_weights()[2])[0]])
    assert int(model.optimizer.iterations.numpy()) == 3
