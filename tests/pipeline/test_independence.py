"""A pipeline warns of layers that look across the batch."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.steps import logged
from tfdist.pipeline import PipelineModel

L = keras.layers


def text(**kwargs):
    vectorization = L.TextVectorization(vocabulary=["a"], **kwargs)
    return [
        keras.Input((), dtype="string"),
        vectorization,
        L.Embedding(3, 2),
        L.GlobalAveragePooling1D(),
    ]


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


@pytest.mark.slow(except_for=["text-1"])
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
        PipelineModel(
            keras.Sequential([*layers(), L.Dense(1)]),
            devices=1,
            schedule="gpipe",
            microbatches=2,
            balance="parameters",
        )
    assert len(lines) == warnings


def test_an_activation_that_looks_across_the_batch():
    def center(x):
        return x - tf.reduce_mean(x, 0)

    plain = keras.Sequential([keras.Input((2,)), L.Dense(2, activation=center)])
    with keras.utils.custom_object_scope({"center": center}), logged() as lines:
        PipelineModel(plain, 1, "gpipe", 2, "parameters")
    assert sum("combines different samples" in line for line in lines) == 1


@pytest.mark.slow
def test_the_check_leaves_no_trace_that_replicas_reuse():
    has_strategy = tf.function(
        lambda x: 0 * x + float(tf.distribute.has_strategy()),
        input_signature=[tf.TensorSpec([None, 2])],
    )

    class Asking(L.Layer):
        def call(self, x):
            return has_strategy(x)

    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        model = PipelineModel(
            keras.Sequential([keras.Input((2,)), L.Dense(2), Asking()]), 1, "gpipe", 2, "parameters"
        )
    assert model.predict(tf.ones([1, 2]), verbose=0).tolist() == [[1, 1]]


def test_a_function_that_needs_autograph_is_checked_under_a_strategy():
    @tf.function
    def random_scale():
        scale = tf.ones([])
        if tf.random.uniform([]) > 0.5:
            scale *= 2
        return scale

    class Scaled(L.Layer):
        @tf.autograph.experimental.do_not_convert
        def call(self, x, training=None):
            return x * random_scale()

    with tfdist.HierarchicalStrategy(pipelined=True).scope(), logged() as lines:
        PipelineModel(keras.Sequential([*centered(0), Scaled()]), 1, "gpipe", 2, "parameters")
    assert sum("combines different samples" in line for line in lines) == 1
