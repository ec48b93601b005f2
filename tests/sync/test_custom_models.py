"""Models that have more than one part, and scripts that do more than one `fit`: ranks are
synchronized after local steps.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.sync.local_sgd import some_rows, train
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import CheckpointError, UnsupportedError, UnsupportedStepError
from tfdist.sync import BoundedStaleness, FederatedAveraging, LocalSGD


class Pair(keras.Model):
    """A student with a teacher that follows it, and an optimizer besides the one that `compile` is
    given.
    """

    def __init__(self):
        super().__init__()
        self.student, self.teacher, self.judge = (keras.layers.Dense(1) for _ in range(3))
        self.teacher.trainable = False
        self.second = keras.optimizers.Adam(0.01)

    def call(self, x):
        return self.student(x) + 0 * self.teacher(x) + 0 * self.judge(x)

    def train_step(self, data):
        x, y = data[:2]
        with tf.GradientTape(persistent=True) as tape:
            guess = self.student(x)
            loss = tf.reduce_mean((guess - y) ** 2) + tf.reduce_mean((guess - self.teacher(x)) ** 2)
            other = tf.reduce_mean((self.judge(x) - guess) ** 2)
        for optimizer, part, value in (
            (self.optimizer, self.student, loss),
            (self.second, self.judge, other),
        ):
            weights = part.trainable_weights
            optimizer.apply_gradients(zip(tape.gradient(value, weights), weights, strict=True))
        for mine, theirs in zip(self.teacher.weights, self.student.weights, strict=True):
            mine.assign(0.9 * mine + 0.1 * theirs)
        return {"loss": loss}


def build(sync):
    strategy = tfdist.HierarchicalStrategy(sync=sync, loss_reduction="mean")
    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = Pair()
        model(np.ones((1, 6), "float32"))
        model.compile(keras.optimizers.Adam(0.01))
    return model


def assert_together(model):
    """They have the same weights, and continue with the same moments."""
    x, y = some_rows()
    for _ in range(3):
        assert_equal_on_all_ranks(
            model.distribute_strategy, [weight.numpy() for weight in model.weights]
        )
        model.train_on_batch(x[:8], y[:8])


class Stop(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        if batch == 5:
            raise InterruptedError


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_teachers_and_all_optimizers_are_synchronized():
    x, y = some_rows()
    model = build(LocalSGD(4))
    before = model.teacher.get_weights()[0]
    model.fit(x, y, batch_size=8, shuffle=False, verbose=0)
    assert abs(model.teacher.get_weights()[0] - before).max() > 0
    assert_together(model)
    with pytest.raises(InterruptedError):
        model.fit(x, y, batch_size=8, shuffle=False, verbose=0, callbacks=[Stop()])
    model.train_on_batch(x[:8], y[:8])
    assert_together(model)


class SumsItself(keras.Model):
    """Hands its optimizer what its own replicas have all-reduced."""

    def __init__(self):
        super().__init__()
        self.layer = keras.layers.Dense(1)

    def call(self, x):
        return self.layer(x)

    def train_step(self, data):
        x, y = data[:2]
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((self.layer(x) - y) ** 2)
        weights = self.layer.trainable_weights
        sums = tf.distribute.get_replica_context().all_reduce("sum", tape.gradient(loss, weights))
        for weight, total in zip(weights, sums, strict=True):
            weight.assign(weight - 0.1 * total)
        return {"loss": loss}


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_models_that_would_diverge_across_ranks_are_refused():
    x, y = some_rows()
    with tfdist.HierarchicalStrategy(sync=BoundedStaleness(2)).scope():
        model = SumsItself()
        model(x[:1])
        model.compile("sgd")
    with refused(UnsupportedStepError, fingerprints=...):
        model.fit(x, y, batch_size=8, verbose=0)

    clients = [
        tf.data.Dataset.from_tensor_slices((x[index::4], y[index::4])).batch(4)
        for index in range(4)
    ]
    look = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: model.evaluate(x, y, verbose=0)
    )
    with tfdist.HierarchicalStrategy(sync=FederatedAveraging(clients=clients)).scope():
        model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    with refused(UnsupportedError, round=1):
        model.fit(verbose=0, callbacks=[look])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_another_policy_resumes_only_at_the_end_of_an_epoch():
    """Within an epoch, ranks have what only the same way can use.

    A lower staleness is the same way.
    """

    def run(sync, epochs, *others, **steps):
        return train(
            tfdist.HierarchicalStrategy(sync=sync),
            callbacks=[CheckpointAndResume("saved", **steps), *others],
            epochs=epochs,
        )

    run(BoundedStaleness(3), 1)
    with pytest.raises(InterruptedError):
        run(LocalSGD(4), 4, Stop(), every_steps=3)
    with refused(CheckpointError, sync="BoundedStaleness", saved_with="LocalSGD"):
        run(BoundedStaleness(3), 4)
    run(LocalSGD(4, outer_optimizer=None), 4)
    with pytest.raises(InterruptedError):
        run(BoundedStaleness(3), 6, Stop(), every_steps=3)
    strategy = tfdist.HierarchicalStrategy(sync=BoundedStaleness(1))
    seen = []
    look = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: seen.append(
            [len(sent) for sent in strategy.extended.runner.sync._in_flight.values()]
        )
    )
    train(strategy, callbacks=[CheckpointAndResume("saved"), look], epochs=6)
    assert seen[0] == [1]
