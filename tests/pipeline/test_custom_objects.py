"""A pipeline copies functions and classes that are not registered with Keras."""

import keras
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit, fit_plain
from tests.support.training import dense, some_data
from tfdist.errors import UnsupportedError
from tfdist.pipeline import PipelineModel

L = keras.layers


class Halved(L.Layer):
    def call(self, x):
        return x / 2


def first_columns(count):
    def select(x):
        return x[:, :count]

    return select


def unregistered():
    nested = keras.Sequential([keras.Input((5,)), L.Lambda(first_columns(3)), Halved()])
    return keras.Sequential(
        [
            keras.Input((6,)),
            dense(6, 1, activation=lambda x: tf.sin(x) / 2),
            L.Lambda(first_columns(5)),
            nested,
            L.Lambda(lambda x, by: tf.tanh(x) * by, lambda shape: shape, arguments={"by": 2.0}),
            dense(1, 2),
        ]
    )


@pytest.mark.slow
def test_unregistered_objects_train_as_in_the_plain_model():
    original = unregistered()
    function = original.layers[1].function
    registered = dict(keras.saving.get_custom_objects())
    model = PipelineModel(original, ["CPU:0"] * 2, "gpipe")
    assert original.layers[1].function is function
    assert keras.saving.get_custom_objects() == registered

    fit(compiled(model), some_data(8))
    plain = fit_plain("unregistered", lambda: compiled(unregistered()), some_data(8))
    assert_close(model.unpipelined().get_weights(), plain.get_weights())


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__ < "3", reason="Keras 2 checks the variables of a Lambda")
def test_a_function_that_reads_a_weight_of_the_original_is_refused():
    first = dense(6, 1)
    tied = L.Lambda(lambda x: x @ first.kernel)
    plain = keras.Sequential([keras.Input((6,)), first, tied, dense(1, 2)])
    with refused(UnsupportedError, weight=first.kernel.path):
        fit(compiled(PipelineModel(plain, 1, "gpipe", balance=[3])), some_data(4))


class Residual(L.Layer):
    def __init__(self, inner, **kwargs):
        super().__init__(**kwargs)
        self.inner = inner

    def call(self, x):
        return x + self.inner(x)

    def get_config(self):
        return {"name": self.name, "inner": self.inner}


@pytest.mark.slow
def test_a_sublayer_that_the_copy_shares_is_trained():
    def build():
        return keras.Sequential([keras.Input((6,)), Residual(dense(6, 1)), dense(1, 2)])

    model = PipelineModel(build(), ["CPU:0"] * 2, "gpipe", balance=[1, 1])
    fit(compiled(model), some_data(8))
    plain = fit_plain("shared sublayer", lambda: compiled(build()), some_data(8))
    assert_close(model.unpipelined().get_weights(), plain.get_weights())
