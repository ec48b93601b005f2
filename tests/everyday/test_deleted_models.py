"""A model that the script has deleted is freed, whatever it has run."""

import contextlib
import gc
import weakref

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist._compat.variables import unwrap

X = np.ones((4, 4), "float32")


class Straight(keras.layers.Layer):
    """Makes the step a partitioned one, with a custom gradient."""

    def call(self, x):
        return tf.custom_gradient(lambda x: (tf.round(x), lambda upstream: upstream))(x)


def batches(model):
    """A dataset that refers to the model, as those of KerasHub's tasks do."""
    return tf.data.Dataset.from_tensors((X, X)).map(lambda x, y: (x * len(model.layers), y))


def interrupted_fit(model):
    def interrupt(batch, logs):
        raise InterruptedError

    callback = keras.callbacks.LambdaCallback(on_train_batch_end=interrupt)
    with contextlib.suppress(InterruptedError):
        model.fit(batches(model), shuffle=False, verbose=0, callbacks=[callback])


METHODS = {
    "fit": lambda model: model.fit(batches(model), shuffle=False, verbose=0),
    "evaluate": lambda model: model.evaluate(batches(model), verbose=0),
    "predict": lambda model: model.predict(batches(model), verbose=0),
    "train_on_batch": lambda model: model.train_on_batch(X, X),
    "test_on_batch": lambda model: model.test_on_batch(X, X),
    "predict_on_batch": lambda model: model.predict_on_batch(X),
    "interrupted fit": interrupted_fit,
}


def survivors(method, *layers):
    """Returns the names of a model's parts that outlive it."""
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4), *(new() for new in layers)])
    model.compile(keras.optimizers.SGD(momentum=0.9), "mse")
    METHODS[method](model)
    parts = {"model": weakref.ref(model), "kernel": weakref.ref(unwrap(model.weights[0]))}
    del model
    for _ in range(3):
        gc.collect()
    return [name for name, part in parts.items() if part() is not None]


@on_ranks(Layout(1, 2))
def test_after_fit():
    tfdist.distribute()
    assert not survivors("fit", Straight)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_after_each_method():
    tfdist.distribute()
    assert not [method for method in METHODS if survivors(method)]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_with_a_sharded_optimizer():
    tfdist.distribute(shard_optimizer=True)
    assert not survivors("fit")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_with_sharded_weights():
    tfdist.distribute(shard_weights=True, fusion_bytes=0)
    assert not [method for method in ("fit", "evaluate") if survivors(method, Straight)]
