"""Custom training loops, as TensorFlow's guides write them: the weights are those of one
process.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference

SAMPLES, BATCH = 26, 8  # the last batch has 2 samples
X = np.random.default_rng(0).normal(size=(SAMPLES, 5)).astype("float32")
Y = X[:, :1] * 2


def over_a_captured_dataset(strategy, dataset, step):
    @tf.function
    def epoch():
        total = 0.0
        for x, y in dataset:
            total += strategy.reduce("SUM", strategy.run(step, (x, y)), axis=None)
        return total

    return epoch()


def over_an_argument(strategy, dataset, step):
    @tf.function
    def epoch(batches):
        total = 0.0
        count = 0
        for batch in batches:
            total += strategy.reduce("SUM", strategy.run(step, batch), axis=None)
            count += 1
        tf.debugging.assert_equal(count, -(-SAMPLES // BATCH))
        return total

    return epoch(dataset)


def over_an_iterator(strategy, dataset, step):
    @tf.function
    def steps(iterator):
        total = 0.0
        for _ in tf.range(SAMPLES // BATCH):
            total += strategy.reduce("SUM", strategy.run(step, next(iterator)), axis=None)
        return total

    return steps(iter(dataset))


def in_python(strategy, dataset, step):
    @tf.function
    def once(batch):
        return strategy.reduce("SUM", strategy.run(step, batch), axis=None)

    return sum(once(batch) for batch in dataset)


def by_a_function_for_each_replica(strategy, dataset, step):
    """TensorFlow traces it at the first batch, and again for the last one.

    A metric counts in it.
    """
    mean = keras.metrics.Mean()

    @tf.function
    def counted(x, y):
        loss = step(x, y)
        if tf.shape(x)[1] > 2:  # a user's `if` over tensors, which needs no other replica
            mean.update_state(x)
        return loss

    total = sum(
        strategy.reduce("SUM", strategy.run(counted, batch), axis=None) for batch in dataset
    )
    return total + mean.result()


def trained(loop):
    """The loss of two epochs, and the weights after them.

    The second is traced with an optimizer that is built.
    """
    strategy = tf.distribute.get_strategy()
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((5,)), keras.layers.Dense(1)])
    optimizer = keras.optimizers.SGD(0.1)
    dataset = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH)
    )

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss((model(x) - y)[:, 0] ** 2, global_batch_size=BATCH)
        optimizer.apply_gradients(
            zip(
                tape.gradient(loss, model.trainable_variables),
                model.trainable_variables,
                strict=True,
            )
        )
        return loss

    losses = [float(loop(strategy, dataset, step)) for _ in range(2)]
    return [losses, *model.get_weights()]


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_loops():
    for loop in (
        over_a_captured_dataset,
        over_an_argument,
        over_an_iterator,
        in_python,
        by_a_function_for_each_replica,
    ):
        expected = plain_reference(("loops", loop.__name__), lambda loop=loop: trained(loop))
        with tfdist.HierarchicalStrategy().scope():
            actual = trained(loop)
        for mine, other in zip(actual, expected, strict=True):
            np.testing.assert_allclose(mine, other, rtol=1e-5, atol=1e-6, err_msg=loop.__name__)


@pytest.mark.essential
@on_ranks(Layout(2, 2, "mpi"))
def test_what_scripts_do_around_their_steps():
    """A model without an input's shape, a mean that is counted between steps, files of rank 0
    alone.
    """
    strategy = tfdist.HierarchicalStrategy()
    dataset = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH)
    counted = []
    with strategy.scope():
        model = keras.Sequential([keras.layers.Dense(1, kernel_initializer="ones")])
        optimizer = keras.optimizers.SGD(0.0)
        mean = keras.metrics.Mean()
        checkpoint = tf.train.Checkpoint(model=model, optimizer=optimizer)
    strategy.broadcast(model, optimizer)

    @tf.function
    def step(batch):
        def replica(x, y):
            with tf.GradientTape() as tape:
                # Of two views of each sample, there are twice as many values.
                loss = tf.nn.compute_average_loss(tf.repeat((model(x) - y)[:, 0] ** 2, 2))
            optimizer.apply_gradients(
                zip(
                    tape.gradient(loss, model.trainable_variables),
                    model.trainable_variables,
                    strict=True,
                )
            )
            return loss

        return strategy.reduce("SUM", strategy.run(replica, batch), axis=None)

    for _ in range(2):
        with strategy.scope():
            for batch in strategy.experimental_distribute_dataset(dataset):
                mean.update_state(step(batch))
            counted.append(float(mean.result()))
            if strategy.is_chief:
                checkpoint.save("loop/checkpoint")
    errors = (X.sum(1) - Y[:, 0]) ** 2
    expected = np.mean([errors[start : start + BATCH].mean() for start in range(0, SAMPLES, BATCH)])
    np.testing.assert_allclose(counted, expected, rtol=1e-5)
