"""A model with two batch normalization layers."""

import keras

from tests.support.training import dense

L = keras.layers


def with_statistics():
    return keras.Sequential(
        [
            keras.Input((6,)),
            dense(6, 1),
            L.BatchNormalization(momentum=0.5),
            dense(6, 2),
            L.BatchNormalization(momentum=0.5),
            dense(1, 3),
        ]
    )
