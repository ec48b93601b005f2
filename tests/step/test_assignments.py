"""A variable that ranks have assigned differently between two steps is refused."""

import tempfile
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.errors import RankMismatchError
from tfdist.step.agreement.checker import StepComparison

TWO = Layout(2, 1, "mpi")
X = np.ones((8, 1), "float32")


def create_model():
    dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((1,)), dense])
    model.compile(keras.optimizers.SGD(0.001), "mse")
    return model


def setting_rate(model, rate):
    return keras.callbacks.LambdaCallback(
        on_train_batch_begin=lambda batch, logs: model.optimizer.learning_rate.assign(rate)
    )


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(TWO)
def test_a_callback_must_set_the_same_rate_on_all_ranks():
    strategy = tfdist.distribute()
    model = create_model()

    def fit(*callbacks):
        model.optimizer.learning_rate.assign(0.001)
        model.fit(X, X, batch_size=2, verbose=0, callbacks=list(callbacks))

    on_chief = tfdist.callbacks.RankZeroOnly(setting_rate(model, 0.25))
    for callbacks in (
        [on_chief],
        [setting_rate(model, 0.25 + strategy.rank)],
        [tfdist.callbacks.StepDecay({0: 0.5}), on_chief],
    ):
        with pytest.raises(RankMismatchError, match=r"learning_rate.* on rank 0, .* on rank 1"):
            fit(*callbacks)
        assert model.get_weights()[0] == 0

    fit(setting_rate(model, 0.25 * (1 + 1e-6 * strategy.rank)))
    np.testing.assert_allclose(model.get_weights()[0], 1 - 0.5**4, rtol=1e-5)


@pytest.mark.slow
@on_ranks(TWO)
def test_equal_assignments_need_no_message_of_their_own():
    strategy = tfdist.distribute()
    model = create_model()
    x = np.ones((6000, 1), "float32")
    run = StepComparison.run
    with mock.patch.object(StepComparison, "run", autospec=True, side_effect=run) as spy:
        model.fit(x, x, batch_size=2, verbose=0, callbacks=[setting_rate(model, 0.25)])
    assert spy.call_count <= 4  # in 3,000 steps, for the trace and the input
    assert not strategy.extended.runner.initial_values.assignments.changed(None)


@pytest.mark.slow
@on_ranks(TWO)
def test_rank_0_may_assign_between_epochs_and_draw_between_steps():
    tfdist.distribute()
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dropout(0.5), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    callback = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: model(X, training=True),
        on_epoch_end=lambda epoch, logs: model.optimizer.learning_rate.assign(0.5**epoch / 4),
    )
    model.fit(X, X, 2, epochs=2, verbose=0, callbacks=[tfdist.callbacks.RankZeroOnly(callback)])
    assert model.optimizer.learning_rate.numpy() == 0.125


@pytest.mark.essential
@on_ranks(TWO)
def test_a_loop_is_refused_until_the_variable_is_broadcast():
    strategy = tfdist.distribute()
    beta = tf.Variable(1.0, trainable=False, name="beta")
    step = tfdist.data_parallel(lambda x: tf.reduce_mean(beta * x))
    step(tf.ones(4))
    beta.assign(2.0)
    assert float(step(tf.ones(4))) == 2
    if strategy.is_chief:
        beta.assign(3.0)
    for _ in range(2):
        with refused(
            RankMismatchError, differences=["beta:0: 3 on rank 0, not assigned on rank 1"]
        ):
            step(tf.ones(4))
    strategy.broadcast(beta)
    assert float(step(tf.ones(4))) == 3


@pytest.mark.every_stack
@on_ranks(TWO)
def test_rank_0_may_assign_what_the_step_does_not_use_or_restore_it():
    strategy = tfdist.distribute()
    beta = tf.Variable(1.0, trainable=False, name="beta")
    best = tf.Variable(0.0, trainable=False, name="best")
    step = tfdist.data_parallel(lambda x: tf.reduce_mean(beta * x))
    for _ in range(3):
        assert float(step(tf.ones(4))) == 1
        if strategy.is_chief:
            best.assign_add(1.0)
            beta.assign(5.0)
            beta.assign(1.0)
    with pytest.raises(RankMismatchError, match="best:0: 3 on rank 0, not assigned on rank 1"):
        tfdist.data_parallel(lambda x: tf.reduce_mean(best * x))(tf.ones(4))

    def drift():
        for _ in range(20):  # each change alone is as small as rounding
            if strategy.is_chief:
                beta.assign_add(1e-6)
            step(tf.ones(4))

    with pytest.raises(RankMismatchError, match="beta"):
        drift()


@pytest.mark.slow
@on_ranks(TWO)
def test_ranks_may_assign_in_any_order_and_to_another_model():
    strategy = tfdist.distribute()
    for run_eagerly in (False, True):
        earlier, model = (
            keras.Sequential([keras.Input((1,)), keras.layers.Dense(1), keras.layers.Dense(1)])
            for _ in range(2)
        )
        for one in (earlier, model):
            one.compile("sgd", "mse", run_eagerly=run_eagerly)
        earlier.fit(X, X, verbose=0)
        if strategy.is_chief:
            earlier.set_weights([weight + 1 for weight in earlier.get_weights()])

        def halve(batch, logs, model=model):
            for weight in model.weights[:: -1 if strategy.rank else 1]:
                weight.assign(weight / 2)

        callback = keras.callbacks.LambdaCallback(on_train_batch_end=halve)
        model.fit(X, X, 2, verbose=0, callbacks=[callback])
        with pytest.raises(RankMismatchError, match="kernel"):
            model.fit(X, X, 2, verbose=0, callbacks=[tfdist.callbacks.RankZeroOnly(callback)])


@on_ranks(TWO)
def test_rank_0_saves_a_checkpoint_alone():
    strategy = tfdist.distribute()
    beta = tf.Variable(1.0)
    step = tfdist.data_parallel(lambda x: tf.reduce_mean(beta * x))
    with tempfile.TemporaryDirectory() as folder:
        manager = tf.train.CheckpointManager(tf.train.Checkpoint(beta=beta), folder, 1)
        for _ in range(3):
            assert float(step(tf.ones(4))) == 1
            if strategy.is_chief:
                manager.save()


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(TWO)
def test_a_round_of_a_sync_policy_compares_assignments():
    def fit(callback):
        model.fit(X, X * np.arange(8)[:, None], 2, epochs=2, verbose=0, callbacks=[callback])

    def halve(index, logs=None):
        model.weights[0].assign(model.weights[0] / 2)

    for sync in (tfdist.sync.LocalSGD(2), tfdist.sync.BoundedStaleness(1)):
        with tfdist.HierarchicalStrategy(sync=sync).scope():
            model = create_model()
            fit(setting_rate(model, 0.25))
            # Within a round, each rank halves weights of its own.
            fit(keras.callbacks.LambdaCallback(on_train_batch_end=halve, on_epoch_end=halve))
            with pytest.raises(RankMismatchError, match="learning_rate.*not assigned on rank 1"):
                fit(tfdist.callbacks.RankZeroOnly(setting_rate(model, 0.125)))
        with tfdist.HierarchicalStrategy(sync=sync).scope():
            model = create_model()
            between_epochs = keras.callbacks.LambdaCallback(on_epoch_end=halve)
            with pytest.raises(RankMismatchError, match="kernel.*not assigned on rank 1"):
                fit(tfdist.callbacks.RankZeroOnly(between_epochs))
