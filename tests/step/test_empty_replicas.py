"""A last batch of one sample leaves a replica without any: some of oneDNN's kernels, the default on
Intel's CPUs, fail on that.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference


def train(strategy, **compiled):
    keras.utils.set_random_seed(0)
    with strategy.scope():
        volumes = keras.Input((2, 16, 16, 1))
        images = layers.Reshape((8, 8, 2))(layers.MaxPooling3D()(layers.Conv3D(2, 1)(volumes)))
        pooled = layers.MaxPooling2D()(layers.Conv2D(3, 3, activation="relu")(images))
        both = layers.Conv2DTranspose(2, 2)(
            pooled + layers.SeparableConv2D(3, 3, strides=2)(images)
        )
        series = layers.Reshape((4, 2))(layers.AveragePooling2D(2)(both))
        model = keras.Model(
            volumes, layers.Flatten()(layers.MaxPooling1D()(layers.Conv1D(1, 3)(series)))
        )
        model.compile(keras.optimizers.SGD(0.1), "mse", **compiled)
    x = np.random.default_rng(0).normal(size=(5, 2, 16, 16, 1))
    model.fit(x, np.ones((5, 1)), batch_size=4, shuffle=False, verbose=0)
    return [*model.get_weights(), model.predict(x, batch_size=4, verbose=0)]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_convolutions_and_pooling_give_the_weights_of_one_process():
    expected = plain_reference("empty replicas", lambda: train(tf.distribute.get_strategy()))
    # Only one rank has computed the reference, so layer names would differ.
    keras.backend.clear_session()
    for compiled in ({}, {"run_eagerly": True}):
        for actual, other in zip(
            train(tfdist.HierarchicalStrategy(), **compiled), expected, strict=True
        ):
            np.testing.assert_allclose(actual, other, atol=1e-5)
