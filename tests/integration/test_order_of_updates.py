import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.integration.order_of_updates import unordered, unordered_updates
from tests.support.harness import Layout, on_ranks

L = keras.layers


class Critic(keras.Model):
    """Takes two steps a batch by a loss that is linear in its output: of the last weights, no
    gradient needs the values.
    """

    def __init__(self):
        super().__init__()
        self.first = L.Dense(4, activation="tanh")
        self.last = L.Dense(1)

    def call(self, inputs):
        return self.last(self.first(inputs))

    def train_step(self, data):
        x = data[0] if isinstance(data, tuple) else data
        for _ in range(2):
            with tf.GradientTape() as tape:
                loss = (
                    tf.reduce_mean(self(x, training=True))
                    / self.distribute_strategy.num_replicas_in_sync
                )
            self.optimizer.apply_gradients(
                zip(
                    tape.gradient(loss, self.trainable_weights), self.trainable_weights, strict=True
                )
            )
        return {"loss": loss}


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_weights_are_read_before_they_are_updated():
    strategy = tfdist.HierarchicalStrategy()
    # No labels, and unequal shards.
    samples = np.random.default_rng(0).normal(size=(39, 6)).astype("float32")
    for batch_size in (8, 13):
        with unordered_updates() as unordered:
            with strategy.scope():
                model = Critic()
                model.compile(keras.optimizers.SGD(0.1))
            model.fit(samples, batch_size=batch_size, shuffle=False, verbose=0)
        assert not unordered, "\n".join(unordered)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_custom_training_loop_that_all_reduces_gradients_itself():
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        model = keras.Sequential([keras.Input((6,)), L.Dense(4, activation="tanh"), L.Dense(1)])

    def step(samples):
        for _ in range(2):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(model(samples))
            gradients = tf.distribute.get_replica_context().all_reduce(
                "SUM", tape.gradient(loss, model.trainable_variables)
            )
            for variable, gradient in zip(model.trainable_variables, gradients, strict=True):
                variable.assign(variable - 0.1 * gradient)
        return loss

    dataset = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices(tf.ones([39, 6])).batch(8)
    )
    run = tf.function(lambda samples: strategy.run(step, args=(samples,)))
    with unordered_updates() as unordered:
        for batch in dataset:
            run(batch)
    assert not unordered, "\n".join(unordered)


@pytest.mark.slow(except_for=["none-1x2"])
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_the_gradient_of_an_all_reduce_is_an_all_reduce():
    """As of MirroredStrategy; a normalisation over all replicas takes it."""
    strategy = tfdist.HierarchicalStrategy()

    def gradients():
        context = tf.distribute.get_replica_context()
        number = tf.cast(context.replica_id_in_sync_group, tf.float32) + 1
        with tf.GradientTape() as tape:
            tape.watch(number)
            sums = context.all_reduce("SUM", {"once": number, "twice": 2 * number})
            loss = number * (sums["once"] + 10 * sums["twice"])
        return sums["twice"], tape.gradient(loss, number)

    twice, gradient = (
        strategy.experimental_local_results(per_replica)
        for per_replica in tf.function(lambda: strategy.run(gradients))()
    )
    # loss = n * 21 * (1 + 2): 63 by the first factor, and 21 * (1 + 2) through the sums, from both
    # replicas.
    assert [float(value) for value in twice] == [6.0] * len(twice)
    assert [float(value) for value in gradient] == [126.0] * len(gradient)


def test_an_unordered_read_and_write_is_found():
    def graph(*, ordered):
        with tf.Graph().as_default() as made:
            handle = tf.raw_ops.VarHandleOp(dtype=tf.float32, shape=[], shared_name="weight")
            read = tf.raw_ops.ReadVariableOp(resource=handle, dtype=tf.float32)
            with tf.control_dependencies([read] if ordered else []):
                tf.raw_ops.AssignVariableOp(resource=handle, value=tf.constant(1.0))
        return made.as_graph_def()

    assert unordered(graph(ordered=True)) == []
    assert unordered(graph(ordered=False)) == ["VarHandleOp: ReadVariableOp and AssignVariableOp"]


def test_branches_of_a_condition_need_no_order():
    variable = tf.Variable(1.0)

    @tf.function
    def choose(x):
        tf.cond(x > 0, lambda: variable.assign(x), lambda: variable.assign_add(x))
        return variable.read_value()

    with unordered_updates() as unordered:
        choose(tf.constant(2.0))
    assert not unordered
