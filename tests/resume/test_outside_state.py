"""Every variable that a step uses is saved, whoever holds it; or the first step is refused."""

import functools
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import Stop
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import CheckpointAndResume, RollbackOnDivergence
from tfdist.errors import ArgumentTypeError, CheckpointError, UnsupportedError

X = np.random.default_rng(0).normal(size=(16, 2)).astype("float32")
HIDDEN = {}


def network():
    return keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])


def stepping(step, **compiled):
    """Returns a model whose training step is `step(model, x)`."""

    class Custom(keras.Sequential):
        def train_step(self, data):
            return {"loss": step(self, data[0])}

    model = Custom([keras.Input((2,)), network()])
    model.compile(**compiled)
    return model


def descend(optimizer, weights, compute_loss):
    with tf.GradientTape() as tape:
        loss = compute_loss()
    optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
    return loss


def annealed_loss(**compiled):
    class Annealed(keras.losses.Loss):
        def __init__(self):
            super().__init__()
            self.beta = tf.Variable(0.0, trainable=False)

        def call(self, y, prediction):
            return tf.reduce_mean((y - prediction) ** 2 + self.beta * abs(prediction), axis=-1)

    loss = Annealed()
    model = network()
    model.compile("sgd", loss, **compiled)
    # A resumed run repeats both hooks.
    anneal = keras.callbacks.LambdaCallback(
        on_train_begin=lambda logs: loss.beta.assign(0.5),
        on_epoch_begin=lambda epoch, logs: loss.beta.assign_add(1.0),
    )
    return model, [anneal], lambda: [loss.beta]


def optimizer_of_a_submodel():
    def step(model, x):
        critic = model.layers[0]
        return descend(critic.optimizer, critic.weights, lambda: tf.reduce_mean(critic(x) ** 2))

    model = stepping(step)  # its own optimizer is never applied
    model.layers[0].compile("adam")
    return model, [], lambda: [model.layers[0].optimizer.iterations]


def optimizer_and_weight_of_the_script():
    optimizer = keras.optimizers.Adam(0.1)
    scale = keras.layers.Dense(2)
    scale.build((None, 2))

    def step(model, x):
        weights = [*model.weights, *scale.weights]
        return descend(optimizer, weights, lambda: tf.reduce_mean(scale(model(x)) ** 2))

    return stepping(step), [], lambda: scale.weights


def teacher_in_a_global():
    HIDDEN["state"] = types.SimpleNamespace(teacher=network())

    def step(model, x):
        teacher = HIDDEN["state"].teacher
        target = teacher(x)
        loss = descend(
            model.optimizer, model.weights, lambda: tf.reduce_mean((model(x) - target - 1) ** 2)
        )
        for slow, fast in zip(teacher.weights, model.weights, strict=True):
            slow.assign(0.5 * slow + 0.5 * fast)
        return loss

    return stepping(step, optimizer="sgd"), [], lambda: HIDDEN["state"].teacher.weights


def global_generator():
    class Noise(keras.layers.Layer):
        def call(self, x):
            return x + keras.random.normal(keras.ops.shape(x))

        def compute_output_shape(self, shape):
            return shape

    model = keras.Sequential([keras.Input((2,)), Noise(), keras.layers.Dense(2)])
    model.compile("sgd", "mse")
    return model, [], list


PROGRAMS = {
    "annealed_loss": annealed_loss,
    "eager": functools.partial(annealed_loss, run_eagerly=True),
    "optimizer_of_a_submodel": optimizer_of_a_submodel,
    "optimizer_and_weight_of_the_script": optimizer_and_weight_of_the_script,
    "teacher_in_a_global": teacher_in_a_global,
    **({"global_generator": global_generator} if KERAS_3 else {}),
}


def train(strategy, program, folder, *others, seed=0, epochs=3, **options):
    if KERAS_3:  # Keras 3.8 draws a seed for its global generator only once in a process
        keras.random.normal((1,))
    keras.utils.set_random_seed(seed)
    with strategy.scope():
        model, callbacks, outside = program()
    callbacks = [CheckpointAndResume(folder, every_steps=1, **options), *callbacks, *others]
    model.fit(X, X, batch_size=4, epochs=epochs, shuffle=False, verbose=0, callbacks=callbacks)
    return [*model.get_weights(), *(variable.numpy() for variable in outside())]


def check_resumes(strategy, name, folder):
    expected = train(strategy, PROGRAMS[name], f"{folder}/whole")
    for position in ((1, 0), (2, 2)):
        with pytest.raises(InterruptedError):
            train(strategy, PROGRAMS[name], f"{folder}/parts", Stop(*position), seed=position[1])
        strategy.barrier()
    actual = train(strategy, PROGRAMS[name], f"{folder}/parts", seed=1)
    np.testing.assert_equal(actual, expected, err_msg=name)


@pytest.mark.every_stack
@pytest.mark.slow(except_for=["annealed_loss", "optimizer_of_a_submodel"])
@pytest.mark.parametrize("name", PROGRAMS)
def test_one_process_resumes(name, tmp_path):
    check_resumes(tfdist.HierarchicalStrategy(), name, tmp_path)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_resume():
    strategy = tfdist.HierarchicalStrategy()
    for name in PROGRAMS:
        check_resumes(strategy, name, name)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="sharded weights need Keras 3")
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_resume_with_sharded_weights():
    strategy = tfdist.HierarchicalStrategy(shard_weights=True, fusion_bytes=0)
    for name in ("annealed_loss", "teacher_in_a_global"):
        check_resumes(strategy, name, name)


@pytest.mark.slow
def test_state_is_saved_without_our_strategy(tmp_path):
    strategy = tf.distribute.get_strategy()
    expected = train(strategy, annealed_loss, tmp_path / "whole")
    train(strategy, annealed_loss, tmp_path / "parts", epochs=2)
    np.testing.assert_equal(train(strategy, annealed_loss, tmp_path / "parts"), expected)


def with_loss(loss):
    model = network()
    model.compile("sgd", loss)
    return model, [], list


def test_what_a_restart_could_not_find_is_refused_at_the_first_step_unless_excluded(tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        layer = keras.layers.Dense(2)
        layer.build((None, 2))

    def program():
        in_a_set = {layer}
        return with_loss(lambda y, p: tf.reduce_mean(next(iter(in_a_set))(p) ** 2, -1))

    with refused(UnsupportedError, variables=...):
        train(strategy, program, tmp_path)
    assert not list(tmp_path.iterdir())
    train(strategy, program, tmp_path, exclude=[layer])
    assert (tmp_path / "epoch-000003.tfdist").exists()


@pytest.mark.slow
def test_a_variable_that_the_step_creates_is_refused(tmp_path):
    def program():
        late = keras.layers.Dense(2, use_bias=False)
        return stepping(lambda model, x: tf.reduce_mean(late(model(x)))), [], list

    with pytest.raises(UnsupportedError, match=r"created during `fit`.*> late.*kernel \(2, 2\)"):
        train(tfdist.HierarchicalStrategy(), program, tmp_path)


@pytest.mark.slow
def test_a_table_that_the_step_changes_is_refused_unless_excluded(tmp_path):
    table = tf.lookup.experimental.MutableHashTable(tf.int64, tf.float32, 0.0)

    def step(model, x):
        table.insert(tf.constant(1, tf.int64), tf.reduce_sum(x))
        return tf.reduce_mean(model(x))

    strategy = tfdist.HierarchicalStrategy()
    with pytest.raises(UnsupportedError, match="lookup table"):
        train(strategy, lambda: (stepping(step), [], list), tmp_path)
    train(strategy, lambda: (stepping(step), [], list), tmp_path, exclude=table)


@pytest.mark.slow
def test_an_excluded_variable_keeps_the_value_of_the_script(tmp_path):
    def run(value, epochs, excludes):
        with tfdist.HierarchicalStrategy().scope():
            weight = tf.Variable(value, trainable=False)
            model, _, _ = with_loss(lambda y, p: weight * tf.reduce_mean(p**2, -1))
        checkpoint = CheckpointAndResume(tmp_path, exclude=[weight] if excludes else [])
        model.fit(X, X, epochs=epochs, verbose=0, callbacks=[checkpoint])
        return float(weight.numpy())

    assert [run(1.0, 1, False), run(2.0, 2, False), run(3.0, 3, True)] == [1, 1, 3]


@pytest.mark.slow
def test_state_that_the_script_has_lost_is_named(tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    train(strategy, teacher_in_a_global, tmp_path, epochs=1)

    def program():
        HIDDEN.clear()
        return stepping(lambda model, x: tf.reduce_mean(model(x)), optimizer="sgd"), [], list

    with pytest.raises(CheckpointError, match=r"HIDDEN\['state'\].teacher"):
        train(strategy, program, tmp_path)
    train(strategy, program, tmp_path, allow_changes=True)


@pytest.mark.every_stack
def test_moments_never_go_to_another_layer(tmp_path):
    def run(frozen, epochs):
        with tfdist.HierarchicalStrategy().scope():
            layers = [keras.layers.Dense(2, name=name) for name in ("first", "second")]
            model = keras.Sequential([keras.Input((2,)), *layers])
            layers[frozen].trainable = False
            model.compile("adam", "mse")
        checkpoint = CheckpointAndResume(tmp_path, allow_changes=True)
        model.fit(X, X, epochs=epochs, verbose=0, callbacks=[checkpoint])

    run(0, 1)
    with pytest.raises(CheckpointError, match="trains other weights"):
        run(1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("bad_step", [1, 2])
def test_a_rollback_restores_state_outside_the_model(bad_step):
    with tfdist.HierarchicalStrategy().scope():
        total = tf.Variable(0.0, trainable=False)
        model, _, _ = with_loss(lambda y, p: 0 * total.assign_add(tf.reduce_mean(y)) + p[:, 0] * 0)
    y = np.ones((16, 1), "float32")
    y[4 * bad_step] = np.nan
    model.fit(X, y, batch_size=4, shuffle=False, verbose=0, callbacks=[RollbackOnDivergence()])
    assert float(total.numpy()) == 3 - bad_step  # the steps after the bad one


@pytest.mark.parametrize("exclude", ["teacher", [keras.callbacks.History], [None]])
def test_exclude_takes_objects(exclude):
    with refused(ArgumentTypeError, type=...):
        CheckpointAndResume("run", exclude=exclude)
