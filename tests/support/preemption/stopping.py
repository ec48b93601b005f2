"""A small model, callbacks and checks for stopping `fit` from each hook."""

import time

import keras
import numpy as np
import tensorflow as tf

import tfdist

X = np.random.default_rng(0).normal(size=(12, 4)).astype("float32")
STEPS = 8
BATCH_END = "on_train_batch_end"


def layers(width=8):
    keras.utils.set_random_seed(0)
    hidden = [keras.layers.Dense(width, "tanh") for _ in range(2)]
    return keras.Sequential([keras.Input((4,)), *hidden, keras.layers.Dense(4)])


def compiled(model, **options):
    model.compile(keras.optimizers.SGD(0.01, momentum=0.9), "mse", **options)
    return model


def batches(count=None):
    return tf.data.Dataset.from_tensors((X, X)).repeat(count)


def steps_of(model):
    return int(model.optimizer.iterations.numpy())


def fit(model, *callbacks, steps=STEPS, **options):
    """Trains for up to three epochs, and returns the number of steps."""
    before = steps_of(model)
    model.fit(
        batches(),
        epochs=3,
        steps_per_epoch=steps,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
        **options,
    )
    return steps_of(model) - before


def at(hook, number, action, ranks=None):
    """Returns a callback that acts on the model in one call of a hook, counted from 1."""
    calls = []

    def count(self, *args, **kwargs):
        calls.append(hook)
        if len(calls) == number and (ranks is None or self.model.distribute_strategy.rank in ranks):
            action(self.model)

    return type("Act", (keras.callbacks.Callback,), {hook: count})()


def stop(model):
    model.stop_training = True


def assert_same_on_all_ranks(model):
    state = np.concatenate([[steps_of(model)], *map(np.ravel, model.get_weights())])
    for other in model.distribute_strategy.extended.group.all_gather_stacked(state):
        np.testing.assert_array_equal(other, state)


def check_each_hook():
    strategy = tfdist.distribute()
    model = compiled(layers())
    for hook, number, rank, expected in (
        ("on_train_begin", 1, 1, 2),
        ("on_epoch_begin", 2, 0, STEPS + 2),
        ("on_train_batch_begin", 3, 1, 4),
        (BATCH_END, 3, 0, 4),
        (BATCH_END, STEPS, 1, STEPS),
        ("on_test_batch_end", 1, 1, STEPS),
        ("on_epoch_end", 2, 0, 2 * STEPS),
        ("on_epoch_end", 3, 1, 3 * STEPS),
    ):
        stopping = at(hook, number, stop, [rank])
        assert fit(model, stopping, validation_data=batches(2)) == expected, hook
        assert model.stop_training

    # A slow rank still has its vote.
    delay = at(BATCH_END, 3, lambda model: time.sleep(0.6), [0])
    assert fit(model, delay, at(BATCH_END, 3, stop)) == 3
    assert_same_on_all_ranks(model)

    model = compiled(layers(), steps_per_execution=2)
    assert fit(model, at(BATCH_END, 2, stop)) == 4
    assert fit(model, at(BATCH_END, 2, stop, [strategy.size - 1])) == 6
