"""A pipeline warns of layers that look across the batch."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.steps import logged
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


@pytest.mark.parametrize(("global_batch_size", "warnings"), [(None, 0), (8, 1)])
def test_a_sum_that_a_layer_adds_only_in_a_replica(global_batch_size, warnings):
    class Penalized(L.Layer):
        def call(self, x):
            if tf.distribute.get_replica_context():
                self.add_loss(
                    tf.nn.compute_average_loss(x[:, 0], global_batch_size=global_batch_size)
                )
            return x

    with tfdist.HierarchicalStrategy(pipelined=True).scope(), logged() as lines:
        PipelineModel(
            keras.Sequential([keras.Input((2,)), L.Dense(2), Penalized()]),
            1,
            "gpipe",
            2,
            "parameters",
        )
    assert sum("adds a sum" in line for line in lines) == warnings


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
