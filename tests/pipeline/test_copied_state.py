"""A pipeline trains a copy of the model: what a layer's config does not hold must be in the copy
too.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit, fit_plain
from tests.support.training import dense, some_data
from tests.support.versions import keras_3_before
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import unwrap
from tfdist.errors import UnsupportedError
from tfdist.pipeline import PipelineModel

L = keras.layers
TWO_STAGES = ["CPU:0"] * 2


class Block(L.Layer):
    """Its config holds neither `gain` nor anything about its sublayers."""

    def __init__(self, gain=1.0, **kwargs):
        super().__init__(**kwargs)
        self.gain = gain
        self.first = dense(6, 1)
        self.second = dense(6, 2)
        self.dropout = L.Dropout(0.5)

    def build(self, shape):
        self.first.build(shape)
        self.second.build(shape)

    def call(self, x):
        return self.gain * self.second(self.dropout(tf.tanh(self.first(x))))

    def get_config(self):
        return {"name": self.name}


def in_a_model(*layers):
    return keras.Sequential([keras.Input((6,)), *layers, dense(1, 3)])


def fine_tuned():
    """Each block was changed after it was built."""
    keras.utils.set_random_seed(0)
    frozen = Block(gain=0.5)
    adapted = Block()
    model = in_a_model(frozen, adapted)
    frozen.first.trainable = False
    frozen.second.activation = tf.sin
    frozen.dropout.rate = adapted.dropout.rate = 0.0
    if KERAS_3:
        frozen.second.bias.trainable = False
        frozen.second.kernel.regularizer = keras.regularizers.L2(0.1)
        scaling = {} if keras_3_before("3.10") else {"lora_alpha": 6}
        adapted.first.enable_lora(2, **scaling)
        adapted.second.bias.constraint = keras.constraints.NonNeg()
        model.layers[-1].enable_lora(1)
        model.layers[-1].lora_kernel_a.trainable = False
    else:
        adapted.trainable = False
        adapted.trainable = True
        adapted.first.kernel_regularizer = keras.regularizers.L2(0.1)  # too late to have an effect
        model.layers[-1].kernel_regularizer = keras.regularizers.L2(0.1)
    return model


@pytest.mark.slow
def test_frozen_weights_lora_and_changed_attributes():
    data = some_data(samples=16)
    plain = fit_plain("fine-tuned", lambda: compiled(fine_tuned()), data)
    model = compiled(PipelineModel(fine_tuned(), TWO_STAGES, "gpipe", 2, [1, 2]))
    assert len(model.trainable_weights) == len(fine_tuned().trainable_weights)
    np.testing.assert_allclose(fit(model, data)["loss"], plain.history["loss"], rtol=1e-5)
    assert_close(model.unpipelined().get_weights(), plain.get_weights())
    assert not {id(unwrap(weight)) for weight in model.weights} & {
        id(unwrap(weight)) for weight in model.unpipelined().weights
    }


@pytest.mark.slow
@pytest.mark.skipif(
    not KERAS_3, reason="Keras 2 neither quantizes nor keeps the state of dropout in a variable"
)
def test_quantized_layers_and_seed_generators():
    plain = in_a_model(Block())
    x = some_data(samples=4)[0]
    plain.layers[0].first.quantize("int8")
    plain.layers[0].first.enable_lora(2)
    plain.layers[1].quantize("int8")
    plain(x, training=True)
    model = PipelineModel(plain, TWO_STAGES, balance=[1, 1])
    np.testing.assert_allclose(model(x, training=True), plain(x, training=True), atol=1e-6)


def test_adapted_layers():
    lookup = L.IntegerLookup(output_mode="tf_idf")
    normalization = L.Normalization()
    x = np.array([[3, 5], [5, 8], [9, 5]])
    lookup.adapt(x)
    normalization.adapt(lookup(x))
    plain = keras.Sequential([keras.Input((2,), dtype="int64"), lookup, normalization, dense(1, 1)])
    np.testing.assert_allclose(
        PipelineModel(plain, TWO_STAGES, balance=[2, 1])(x), plain(x), atol=1e-6
    )


@pytest.mark.slow
def test_nested_models_that_were_trained():
    class Head(keras.Model):
        def __init__(self, **kwargs):
            super().__init__(**kwargs)
            self.inner = dense(1, 5)

        def build(self, shape):
            self.inner.build(shape)
            self.built = True

        def call(self, x):
            return self.inner(x)

    data = some_data(samples=4)
    base = keras.Sequential([keras.Input((6,)), dense(6, 1), dense(6, 2)])
    head = Head()
    for submodel in (base, head):
        fit(compiled(submodel), data, epochs=1)
    base.layers[0].trainable = False
    plain = keras.Sequential([keras.Input((6,)), base, head])
    model = PipelineModel(plain, TWO_STAGES, balance=[1, 1])
    assert len(model.trainable_weights) == 4
    np.testing.assert_allclose(model(data[0]), plain(data[0]), atol=1e-6)


def swap_sublayers(block):
    vars(block).update(first=block.second, second=block.first)


def patch_call(block):
    call = block.call
    block.call = lambda x: 2 * call(x)


def add_a_loss(block):
    block.add_loss(lambda: tf.reduce_sum(block.first.kernel))


@pytest.mark.parametrize("change", [swap_sublayers, patch_call, *([] if KERAS_3 else [add_a_loss])])
def test_a_change_that_cannot_be_copied_is_refused(change):
    plain = in_a_model(Block(name="changed"))
    change(plain.layers[0])
    with refused(UnsupportedError, layer="changed", difference=...):
        PipelineModel(plain, TWO_STAGES, balance=[1, 1])


@pytest.mark.slow
@pytest.mark.skipif(KERAS_3, reason="Keras 3 has no `add_loss` for symbolic tensors")
def test_a_loss_of_the_graph_is_refused():
    inputs = keras.Input((6,))
    hidden = dense(6, 1)(inputs)
    plain = keras.Model(inputs, dense(1, 2)(hidden))
    plain.add_loss(tf.reduce_mean(hidden))
    with refused(UnsupportedError, add_loss=...):
        PipelineModel(plain, 1, balance="parameters")
