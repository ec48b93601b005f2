"""Losses that are more than a mean over samples, and clipping: weights and losses are those of one
process.
"""

import importlib
import re

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.integration.losses import (
    BATCH,
    KERAS_3,
    LOSSES,
    ONE_HOT,
    Pairs,
    RNG,
    SAMPLES,
    WEIGHTS,
)
from tests.support.references import plain_reference

X = RNG.normal(size=(SAMPLES, 5)).astype("float32")


OPTIMIZERS = {
    "clipvalue": lambda: keras.optimizers.SGD(0.1, momentum=0.9, clipvalue=0.02),
    "global_clipnorm": lambda: keras.optimizers.Adam(0.1, global_clipnorm=0.05),
}
if KERAS_3:
    OPTIMIZERS |= {
        "clipnorm, accumulated": lambda: keras.optimizers.SGD(
            0.1, clipnorm=0.05, gradient_accumulation_steps=2
        ),
        "clipnorm, loss scaled": lambda: keras.optimizers.LossScaleOptimizer(
            keras.optimizers.SGD(0.1, clipnorm=0.05)
        ),
    }
else:
    OPTIMIZERS |= {
        "clipnorm": lambda: keras.optimizers.SGD(0.1, momentum=0.9, clipnorm=0.05),
        "clipnorm, legacy": lambda: keras.optimizers.legacy.SGD(0.1, momentum=0.9, clipnorm=0.05),
        "global_clipnorm, of tensorflow-addons": lambda: importlib.import_module(
            "tensorflow_addons"
        ).optimizers.SGDW(weight_decay=1e-4, learning_rate=0.1, global_clipnorm=0.05),
    }


def trained(losses, sample_weight=None, optimizer=None, evaluates=True):
    """Weights and losses of a few steps, by name.

    Each loss has an output of its own, which no other loss changes.
    """
    keras.utils.set_random_seed(0)
    inputs = keras.Input((5,))
    names = {case: re.sub(r"\W+", "_", case) for case in losses}
    model = keras.Model(
        inputs,
        {name: keras.layers.Dense(3, "softplus", name=name)(inputs) for name in names.values()},
    )
    model.compile(
        optimizer or keras.optimizers.SGD(0.1, momentum=0.9),
        {names[case]: loss for case, (loss, _) in losses.items()},
    )
    labels = {names[case]: y for case, (_, y) in losses.items()}
    kwargs = {"sample_weight": sample_weight, "batch_size": BATCH, "verbose": 0}
    # Of each output alone, Keras 3 logs means in which a short last batch counts otherwise.
    losses_seen = [*model.fit(X, labels, epochs=2, shuffle=False, **kwargs).history["loss"]]
    if evaluates:
        losses_seen.append(np.ravel(model.evaluate(X, labels, **kwargs))[0])
    return {"loss": losses_seen} | {
        case: np.concatenate(
            [weight.ravel() for weight in model.get_layer(names[case]).get_weights()]
        )
        for case in losses
    }


def assert_same(key, compute):
    expected = plain_reference(("losses", key), compute)
    with tfdist.HierarchicalStrategy().scope():
        actual = compute()
    for case in reversed(expected):
        np.testing.assert_allclose(actual[case], expected[case], rtol=1e-5, atol=1e-5, err_msg=case)


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"), Layout(2, 2, "horovod"))
def test_losses_are_those_of_one_process():
    # `evaluate` calls losses as `fit` does, and the weighted ones take each way: per sample, by a
    # divisor, on the global batch.
    for weights in (None, WEIGHTS):
        cases = tuple(case for case, make in LOSSES.items() if make()[2] is weights)
        assert_same(
            cases,
            lambda cases=cases, weights=weights: trained(
                {case: LOSSES[case]()[:2] for case in cases}, weights, evaluates=weights is WEIGHTS
            ),
        )
    if KERAS_3:  # in a custom training loop, a Keras loss is already scaled
        strategy = tfdist.HierarchicalStrategy()
        loss = keras.losses.MeanSquaredError()
        batches = strategy.experimental_distribute_dataset(
            tf.data.Dataset.from_tensor_slices((ONE_HOT, X[:, :3])).batch(BATCH)
        )
        actual = [
            float(strategy.reduce("SUM", strategy.run(loss, batch), axis=None)) for batch in batches
        ]
        means = ((ONE_HOT - X[:, :3]) ** 2).mean(1)
        np.testing.assert_allclose(
            actual,
            [means[start : start + BATCH].mean() for start in range(0, SAMPLES, BATCH)],
            rtol=1e-5,
        )


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_loss_keeps_the_names_of_its_arguments():
    class ByName(keras.Sequential):
        def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
            return self.loss(p=y_pred, y=y)

    def evaluated():
        model = ByName(
            [
                keras.Input((5,)),
                keras.layers.Dense(3, kernel_initializer=keras.initializers.GlorotUniform(1)),
            ]
        )
        model.compile("sgd", Pairs())
        model.fit(X, ONE_HOT, batch_size=BATCH, shuffle=False, verbose=0)
        return {"kernel": model.get_weights()[0], "outside": Pairs()(p=model(X), y=ONE_HOT)}

    assert_same("by name", evaluated)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_the_gradient_of_the_whole_batch_is_clipped():
    for case, make in OPTIMIZERS.items():
        assert_same(
            case,
            lambda make=make: trained({"mse": ("mse", ONE_HOT)}, optimizer=make(), evaluates=False),
        )
