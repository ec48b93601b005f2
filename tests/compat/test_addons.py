"""tensorflow-addons' optimizers and Keras 2's legacy ones, unchanged, under the strategy."""

import importlib

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.harness import Layout, on_ranks
from tests.support.references import alone, plain_reference, tfdist_reference
from tests.support.training import assert_same_training, mlp, some_data, train
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import LearningRateScaling
from tfdist.optimizers import DGC, GlobalClip, LARS

pytestmark = pytest.mark.skipif(
    KERAS_3, reason="tensorflow-addons and legacy optimizers need the addons stack"
)


def decoupled(base):
    import tensorflow_addons as tfa

    return tfa.optimizers.extend_with_decoupled_weight_decay(base)


def optimizers():
    import tensorflow_addons as tfa

    legacy = keras.optimizers.legacy
    larsw = decoupled(LARS)
    return {
        "LAMB": lambda: tfa.optimizers.LAMB(0.01),
        "NovoGrad": lambda: tfa.optimizers.NovoGrad(0.01),
        "MovingAverage": lambda: tfa.optimizers.MovingAverage(legacy.SGD(0.1)),
        "LARS": lambda: larsw(
            0.01, learning_rate=0.5, trust_coefficient=0.05, exclude_from_weight_decay=["bias"]
        ),
        "LARS, clipped": lambda: GlobalClip(
            larsw(lambda: 0.01, learning_rate=0.5), global_clipnorm=0.1
        ),
        "legacy SGD": lambda: legacy.SGD(0.1, momentum=0.9),
        "legacy Adam": lambda: legacy.Adam(0.01),
    }


def step(optimizer, weights, gradient):
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum([tf.reduce_sum(weight * gradient) for weight in weights])
    optimizer.minimize(loss, weights, tape=tape)


@pytest.mark.slow
@pytest.mark.every_stack
def test_decoupled_decay_of_lars_comes_first_and_replaces_its_own():
    kernel = tf.Variable([[3.0, 4.0]], name="dense/kernel")
    bias = tf.Variable([2.0, 0.0], name="dense/bias")
    optimizer = decoupled(LARS)(
        0.1,
        learning_rate=1.0,
        momentum=0.0,
        trust_coefficient=0.1,
        exclude_from_weight_decay=["bias"],
    )
    step(optimizer, [kernel, bias], [0.0, 2.0])
    # The norm is 4.5 after the decay, and a step 0.1 of it.
    np.testing.assert_allclose(kernel.numpy(), [[2.7, 3.6 - 0.45]], rtol=1e-6)
    np.testing.assert_allclose(bias.numpy(), [2.0, -2.0], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.every_stack
def test_decoupled_decay_of_dgc():
    kernel = tf.Variable([[3.0, 4.0]], name="dense/kernel")
    step(decoupled(DGC)(0.1, learning_rate=1.0, momentum=0.0), [kernel], [0.0, 2.0])
    np.testing.assert_allclose(kernel.numpy(), [[2.7, 3.6 - 2.0]], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.every_stack
def test_decoupled_decay_follows_a_schedule_and_is_saved():
    decay = keras.optimizers.schedules.PiecewiseConstantDecay([0], [0.5, 0.0])
    optimizer = decoupled(LARS)(decay, learning_rate=0.0)
    again = type(optimizer).from_config(optimizer.get_config())
    assert again.get_config() == optimizer.get_config()
    kernel = tf.Variable([[2.0, 4.0]], name="dense/kernel")
    for _ in range(3):
        step(again, [kernel], [1.0, 1.0])
    np.testing.assert_allclose(kernel.numpy(), [[1.0, 2.0]])


@pytest.mark.slow
@pytest.mark.every_stack
def test_what_keras_2_cannot_do_is_refused():
    with pytest.raises(TypeError, match="multiply the loss"):
        decoupled(LARS)(0.1, learning_rate=0.0).minimize(tf.constant(0.0), [], grad_loss=1.0)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_addons_and_legacy_optimizers():
    import tensorflow_addons as tfa

    strategy = HierarchicalStrategy()
    data = some_data(samples=36)
    common = {"fit": {"batch_size": 12, "epochs": 2}, "loss": lambda: "mse"}
    for name, optimizer in optimizers().items():
        reference = tfdist_reference if name.startswith("LARS") else plain_reference
        assert_same_training(
            train(strategy, mlp, data, reference=reference, optimizer=optimizer, **common)
        )

    def build():
        model = mlp()
        groups = [
            (keras.optimizers.legacy.Adam(0.01), model.layers[0]),
            (keras.optimizers.legacy.SGD(0.1), model.layers[1]),
        ]
        model.grouped = tfa.optimizers.MultiOptimizer(groups)
        return model

    results = []
    for scope in (strategy.scope, alone):
        keras.utils.set_random_seed(1)
        with scope():
            model = build()
            model.compile(model.grouped, "mse")
            results.append(
                (model, model.fit(*data, batch_size=12, epochs=2, shuffle=False, verbose=0).history)
            )
    assert_same_training(results)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "horovod"))
def test_horovods_own_way_is_left_alone():
    """Its optimizer all-reduces on Keras 2, so a program that uses only our callbacks is not
    refused as undistributed.
    """
    hvd = importlib.import_module("horovod.tensorflow.keras")
    hvd.init()
    model = mlp()
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1)), "mse")
    scaling = LearningRateScaling(8)  # this patches Keras's methods
    history = model.fit(*some_data(), batch_size=16, verbose=0, callbacks=[scaling]).history
    assert history["learning_rate"] == pytest.approx([0.2])
