"""A pipeline refuses layers that look across the batch."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import UnsupportedStepError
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


def train(plain):
    model = PipelineModel(plain, 1, "gpipe", 2, "parameters")
    model.compile("sgd", "mse")
    x = tf.fill([64], "a") if plain.inputs[0].dtype == "string" else tf.ones([64, 2])
    return model.fit(x, tf.ones([64, 1]), batch_size=64, verbose=0).epoch


@pytest.mark.slow(except_for=["text-True"])
@pytest.mark.parametrize(
    ("layers", "is_refused"),
    [
        (text, True),
        (lambda: text(output_sequence_length=4), False),
        (lambda: centered(0), True),
        (lambda: centered(1), False),
    ],
)
def test_layers_that_look_across_the_batch(layers, is_refused):
    plain = keras.Sequential([*layers(), L.Dense(1)])
    if is_refused:
        with pytest.raises(UnsupportedStepError, match="loss_reduction"):
            train(plain)
    else:
        assert train(plain) == [0]


def normalizing(devices, microbatches):
    layers = [keras.Input((2,)), L.Dense(2), L.BatchNormalization(), L.Dense(1)]
    model = PipelineModel(keras.Sequential(layers), devices, "gpipe", microbatches, "parameters")
    model.compile("sgd", "mse")
    return model


MIXED = np.random.default_rng(0).normal(size=(64, 2)).astype("float32")
GROUPED = MIXED + np.repeat([[0], [10]], 32, 0).astype("float32")


def assert_only_unlike_halves_are_refused(model):
    assert model.fit(MIXED, MIXED[:, :1], 64, shuffle=False, verbose=0).epoch == [0]
    with refused(UnsupportedStepError, samples=32):
        model.fit(GROUPED, MIXED[:, :1], 64, shuffle=False, verbose=0)


@pytest.mark.slow
@pytest.mark.versioned
def test_unlike_microbatches_must_be_accepted():
    assert_only_unlike_halves_are_refused(normalizing(1, 2))
    with refused(UnsupportedStepError, samples=32):
        normalizing(1, 2).train_on_batch(GROUPED, MIXED[:, :1])
    with tfdist.HierarchicalStrategy(pipelined=True, sync_batch_norm=False).scope():
        assert normalizing(1, 2).fit(GROUPED, MIXED[:, :1], 64, shuffle=False, verbose=0).epoch


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_all_ranks_refuse_unlike_microbatches():
    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        assert_only_unlike_halves_are_refused(normalizing(None, 1))
    with tfdist.HierarchicalStrategy(pipelined=2).scope():
        assert_only_unlike_halves_are_refused(normalizing(None, 2))


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow", most=2))
def test_an_elastic_job_refuses_unlike_microbatches():
    with tfdist.HierarchicalStrategy(pipelined=True, elastic=True).scope():
        assert_only_unlike_halves_are_refused(normalizing(None, 1))


def test_an_activation_that_looks_across_the_batch():
    def center(x):
        return x - tf.reduce_mean(x, 0)

    plain = keras.Sequential([keras.Input((2,)), L.Dense(2, activation=center)])
    with keras.utils.custom_object_scope({"center": center}):
        with pytest.raises(UnsupportedStepError, match="combines different samples"):
            train(plain)
        with tfdist.HierarchicalStrategy(pipelined=True, loss_reduction="mean").scope():
            assert train(plain) == [0]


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

    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        model = PipelineModel(
            keras.Sequential([*centered(0), Scaled()]), 1, "gpipe", 2, "parameters"
        )
    assert "combines different samples" in model._hidden.batch_dependence
