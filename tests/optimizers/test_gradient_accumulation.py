import os

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tests.support.training import (
    assert_equal_on_all_ranks,
    assert_same_training,
    mlp,
    some_data,
    train,
)
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import InvalidArgumentError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation


def accumulating(steps):
    """SGD with momentum over several batches: by Keras's own argument where there is one."""
    if KERAS_3:
        return keras.optimizers.SGD(0.1, momentum=0.9, gradient_accumulation_steps=steps)
    return GradientAccumulation(keras.optimizers.SGD(0.1, momentum=0.9), steps)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_equals_one_process():
    """Batches left over at the end of an epoch are carried on.

    A short last batch counts as one (keras#20582).

    Of 50 samples the last batch has 2, so some replicas have none: it is carried on in the first
    epoch, and ends an update in the second.
    """
    strategy = HierarchicalStrategy()
    adam = lambda steps: GradientAccumulation(keras.optimizers.Adam(0.01), steps)  # noqa: E731
    for make, cases in {accumulating: ((50, 2, 2), (56, 16, 2)), adam: ((53, 3, 2),)}.items():
        is_plain = KERAS_3 and make is accumulating
        for samples, steps, epochs in cases:
            results = train(
                strategy,
                mlp,
                some_data(samples),
                fit={"batch_size": 8, "epochs": epochs},
                reference=plain_reference if is_plain else tfdist_reference,
                optimizer=lambda make=make, steps=steps: make(steps),
                loss=lambda: "mse",
            )
            assert_same_training(results)
            updates = int(results[0][0].optimizer.iterations.numpy())
            assert updates == results[1][0].updates == epochs * -(-samples // 8) // steps
            assert_equal_on_all_ranks(strategy, results[0][0].get_weights())


def fit_three_batches(model, **arguments):
    model.fit(*some_data(24), batch_size=8, shuffle=False, verbose=0, **arguments)


def train_and_save(path, *, is_scaled):
    """Trains to the middle of an update; returns the model, which `ModelCheckpoint` has saved."""
    model = mlp()
    optimizer = accumulating(2)
    model.compile(LossScaleOptimizer(optimizer) if is_scaled else optimizer, "mse")
    fit_three_batches(model, callbacks=[keras.callbacks.ModelCheckpoint(path)])
    return model


def resume(path):
    model = keras.models.load_model(path)
    fit_three_batches(model)
    return model.get_weights()


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_saved_model_holds_the_pending_gradients_of_one_process():
    """Its file resumes on the replicas, and without a strategy."""

    def uninterrupted():
        model = mlp()
        model.compile(accumulating(2), "mse")
        fit_three_batches(model, epochs=2)
        return model.get_weights()

    reference = plain_reference if KERAS_3 else tfdist_reference
    expected = reference("six accumulated batches", uninterrupted)
    strategy = HierarchicalStrategy()
    results = []
    with strategy.scope():
        for is_scaled in (True, False):
            model = train_and_save(f"{is_scaled}.keras", is_scaled=is_scaled)
            results.append(resume(f"{is_scaled}.keras"))
    path = os.path.abspath("after_fit.keras")
    model.save(path)
    fit_three_batches(model)
    results += [model.get_weights(), reference(path, lambda: resume(path))]
    for weights in results:
        for ours, plain in zip(weights, expected, strict=True):
            np.testing.assert_allclose(ours, plain, atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_nothing_is_sent_but_in_the_last_batch():
    strategy = HierarchicalStrategy(algorithm="engine")
    sums = []
    control = strategy.extended.group._executor._backend.control  # all-reduces small messages
    plain = control.all_reduce_array
    control.all_reduce_array = lambda array: sums.append(array.size) or plain(array)
    with strategy.scope():
        model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(50)])
        model.compile(GradientAccumulation(keras.optimizers.SGD(0.1), 4), "mse")
    x, _ = some_data(32)
    model.fit(x, np.zeros((32, 50), "float32"), batch_size=4, shuffle=False, verbose=0)
    assert sum(size > 300 for size in sums) == 2  # 8 batches, 350 elements


def test_the_number_can_be_changed_without_a_new_trace():
    w = tf.Variable(0.0)
    optimizer = GradientAccumulation(keras.optimizers.SGD(1.0), 2)
    optimizer.build([w])
    traces = []

    @tf.function
    def step(gradient):
        traces.append(None)
        optimizer.apply_gradients([(gradient, w)])

    def run(count):
        for _ in range(count):
            step(tf.constant(1.0))
        return float(w.numpy()), int(optimizer.iterations.numpy())

    assert run(4) == (-2.0, 2)
    optimizer.steps.assign(4)
    assert run(8) == (-4.0, 4)
    assert run(3) == (-4.0, 4)
    optimizer.steps.assign(2)  # three are there already: the mean is that of four
    assert run(1) == (-5.0, 5)
    assert len(traces) == 1
    # What it began with: the number of now is saved with the variables.
    assert optimizer.get_config()["steps"] == 2


def test_an_exclusion_reaches_the_other_optimizer():
    weight = tf.Variable([1.0], name="weight")
    bias = tf.Variable([1.0], name="bias")
    optimizer = GradientAccumulation(keras.optimizers.SGD(1.0, weight_decay=0.5), 1)
    optimizer.exclude_from_weight_decay(var_names=["bias"])
    optimizer.apply_gradients([(tf.zeros([1]), weight), (tf.zeros([1]), bias)])
    assert (float(weight[0]), float(bias[0])) == (0.5, 1.0)


def test_non_finite_gradients_do_not_persist():
    """It stayed in the buffer for ever (horovod#2957)."""
    for gradients in ((1.0, np.nan), (np.nan, 1.0)):
        w = tf.Variable(0.0)
        optimizer = GradientAccumulation(keras.optimizers.SGD(1.0), 2)
        for gradient in gradients:
            optimizer.apply_gradients([(tf.constant(gradient), w)])
        assert np.isnan(w.numpy())
        assert optimizer.slot("accumulated", w).numpy() == 0


@pytest.mark.parametrize(
    ("make", "facts"),
    [
        (lambda: GradientAccumulation(keras.optimizers.SGD(0.1), 0), {"steps": 0}),
        (lambda: GradientAccumulation(keras.optimizers.SGD(0.1), 2.0), {"steps": 2.0}),
        (lambda: GradientAccumulation("sgd", 2), {"optimizer": "sgd"}),
        (
            lambda: GradientAccumulation(GradientAccumulation(keras.optimizers.SGD(0.1), 2), 2),
            {"optimizer": "GradientAccumulation"},
        ),
        (
            lambda: GradientAccumulation(LossScaleOptimizer(keras.optimizers.SGD(0.1)), 2),
            {"optimizer": "LossScaleOptimizer"},
        ),
    ],
)
def test_wrong_arguments(make, facts):
    with refused(InvalidArgumentError, **facts):
        make()
