"""A pipeline warns of layers that look across the batch."""

import keras
import pytest
import tensorflow as tf

from tests.steps import logged
from tfdist.pipeline import PipelineModel

L = keras.layers


def text(**kwargs):
    vectorization = L.TextVectorization(vocabulary=["a"], **kwargs)
    return [keras.Input((), dtype="string"), vectorization, L.Embedding(3, 2), L.GlobalAveragePooling1D()]


class Centered(L.Layer):
    def __init__(self, axis, **kwargs):
        super().__init__(**kwargs)
        self.axis = axis

    def call(self, x):
        return x - tf.reduce_mean(x, self.axis, keepdims=True)

    def get_config(self):
        return super().get_config() | {"axis": self.axis}


def centered(axis):
    return [keras.Input((2,)), L.Dense(2), L.BatchNormalization(), Centered(axis)]


@pytest.mark.parametrize(
    ("layers", "warnings"),
    [
        (text, 1),
        (lambda: text(output_sequence_length=4), 0),
        (lambda: centered(0), 1),
        (lambda: centered(1), 0),
    ],
)
def test_layers_that_look_across_the_batch(layers, warnings):
    with logged() as lines:
        PipelineModel(keras.Sequential([*layers(), L.Dense(1)]), devices=1, schedule="gpipe", microbatches=2, balance="parameters")
    assert len(lines) == warnings
