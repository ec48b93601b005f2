"""Variables that a step uses besides those of its model must be equal on all ranks."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import dense
from tfdist.errors import RankMismatchError

X = np.random.default_rng(0).normal(size=(15, 2)).astype("float32")


def network(seed):
    return keras.Sequential([keras.Input((2,)), dense(2, seed)])


def load(teacher):
    teacher.set_weights([weight + 1 for weight in teacher.get_weights()])


def student_of(teacher, **compiled):
    student = network(2)
    student.compile("sgd", lambda y, p: tf.reduce_mean((teacher(y) - p) ** 2, -1), **compiled)
    return student


def fit(student, **arguments):
    # The last batch has 4 and 3 samples on two ranks, so one of them may trace alone.
    student.fit(X, X, 8, shuffle=False, verbose=0, **arguments)
    return student.get_weights()[0]


def distill():
    teacher = network(1)
    load(teacher)
    return fit(student_of(teacher))


def is_refused():
    return pytest.raises(RankMismatchError, match="not part of its model")


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_a_teacher_that_only_rank_0_has_loaded_is_refused():
    expected = plain_reference("outside teacher", distill)
    strategy = tfdist.distribute()
    teacher = network(1)
    if strategy.is_chief:
        load(teacher)
    student = student_of(teacher)
    before = student.get_weights()
    for _ in range(2):
        with is_refused():
            fit(student)
    np.testing.assert_equal(student.get_weights(), before)
    with is_refused():
        student.evaluate(X, X, verbose=0)

    if not strategy.is_chief:
        load(teacher)
    np.testing.assert_allclose(fit(student), expected, rtol=1e-5)

    on_chief = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: load(teacher))
    with refused(RankMismatchError, differences=...):
        fit(student, epochs=2, callbacks=[tfdist.callbacks.RankZeroOnly(on_chief)])
    strategy.broadcast(teacher)
    fit(student)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_teacher_from_before_the_strategy_and_other_kinds_of_steps():
    early = network(1)
    strategy = tfdist.distribute()
    late = network(1)
    if strategy.is_chief:
        load(early)
        load(late)

    class Taught(keras.layers.Layer):
        def call(self, x):
            return late(x)

    for call in (
        lambda: fit(student_of(early)),
        lambda: fit(student_of(late, steps_per_execution=2)),
        lambda: fit(student_of(late, jit_compile=True)),
        lambda: student_of(late).train_on_batch(X, X),
        lambda: keras.Sequential([keras.Input((2,)), Taught()]).predict(X, verbose=0),
    ):
        with is_refused():
            call()
    strategy.broadcast(early)
    fit(student_of(early))

    student = student_of(late)
    with is_refused():
        student.train_on_batch(X, X)
    if not strategy.is_chief:
        load(late)
    student.train_on_batch(X, X)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_what_may_differ_between_ranks_is_accepted():
    strategy = tfdist.distribute()
    is_chief = strategy.is_chief
    logged = tf.Variable(strategy.rank, dtype=tf.int64, trainable=False)
    rounded = tf.Variable(1 + 1e-6 * strategy.rank, trainable=False)
    steps = tf.Variable(0.0, trainable=False)
    generator = tf.random.Generator.from_seed(strategy.rank)

    class Custom(keras.Sequential):
        def train_step(self, data):
            x, y = data
            if is_chief:
                tf.print(logged)
            steps.assign_add(rounded)
            return super().train_step((x + generator.normal(tf.shape(x)), y))

    model = Custom([keras.Input((2,)), dense(2, 1)])
    model.compile("sgd", "mse")
    count = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: logged.assign_add(1)
    )
    fit(model, epochs=2, callbacks=[tfdist.callbacks.RankZeroOnly(count)])
    assert float(steps) == pytest.approx(4, rel=1e-4)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_teacher_is_compared_with_other_features():
    for options in ({"sync": tfdist.sync.LocalSGD(2)}, {"shard_optimizer": True}):
        strategy = tfdist.HierarchicalStrategy(**options)
        with strategy.scope():
            fit(student_of(network(1)))
            with is_refused():
                fit(student_of(network(strategy.rank)))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_rank_may_trace_again_within_the_first_round():
    tfdist.distribute(sync=tfdist.sync.LocalSGD(4))
    beta = tf.Variable(1.0, trainable=False)
    anneal = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: beta.assign(beta / 2)
    )
    fit(student_of(lambda y: beta * y), callbacks=[anneal])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_variable_that_only_rank_0_logs_hides_no_other():
    strategy = tfdist.distribute()
    is_chief = strategy.is_chief
    logged = tf.Variable(7.0, trainable=False)
    beta = tf.Variable(1.0 + strategy.rank, trainable=False)

    class Custom(keras.Sequential):
        def train_step(self, data):
            x, y = data
            if is_chief:
                tf.print(logged)
            return super().train_step((beta * x, y))

    model = Custom([keras.Input((2,)), dense(2, 1)])
    model.compile("sgd", "mse")
    with is_refused():
        fit(model)
    beta.assign(1.0)
    fit(model)
