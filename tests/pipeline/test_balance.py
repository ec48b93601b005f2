"""Where a model is cut."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.steps import logged
from tfdist._compat.keras_version import KERAS_3
from tfdist.cli.sources.layers import activation_bytes, measure_layers
from tfdist.errors import UnsupportedError
from tfdist.pipeline.balance import stage_starts
from tfdist.pipeline.cut import cut

L = keras.layers


def uneven():
    """One layer takes far longer than all others together, and has fewer parameters than the
    last.
    """
    inputs = keras.Input((64, 64, 4))
    x = L.ReLU()(L.Conv2D(64, 7, padding="same")(L.ReLU()(inputs)))
    x = L.GlobalAveragePooling2D()(x)
    return keras.Model(inputs, L.Dense(400)(L.Dense(200)(x)))


@pytest.mark.slow
def test_by_time_by_parameters_and_by_list():
    model = uneven()
    assert stage_starts(model, 2, "parameters") == [0, 5]
    assert stage_starts(model, 2, "time") in ([0, 1], [0, 2])
    assert stage_starts(model, 3, [1, 4, 1]) == [0, 1, 5]


def test_activation_sizes_between_layers():
    inputs = keras.Input((4,))
    first = L.Dense(3)(inputs)
    second = L.Dense(2)(first)
    model = keras.Model(inputs, [L.Dense(1)(L.Concatenate()([second, first])), second])
    # 3 numbers; those and 2; the 5 together, and the 2 that are an output; both outputs
    assert activation_bytes(model) == [12.0, 20.0, 28.0, 12.0]


def test_unknown_lengths_are_guessed_for_the_balance_but_not_for_a_plan():
    model = keras.Sequential([keras.Input((None, 3)), L.Dense(2), L.Dense(2)])
    with refused(UnsupportedError, shape=(None, None, 3)):
        measure_layers(model)
    with logged() as lines:
        assert stage_starts(model, 2, "time") == [0, 1]
    assert not lines
    assert stage_starts(model, 2, "parameters") == [0, 1]


def test_parts_and_what_goes_between_them():
    inputs = keras.Input((4,))
    first = L.Dense(4)(inputs)
    second = L.Dense(4)(first)
    third = L.Dense(4)(second)
    model = keras.Model(inputs, [L.Add()([third, first, inputs]), second])
    model_cut = cut(model, [0, 1, 2])
    numbers = [(part.inputs, part.outputs, part.carries) for part in model_cut.parts]
    # 0: the input; 1, 2, 3: the layers; 4: the sum
    assert numbers == [([0], [1], [0]), ([1], [2], [0, 1]), ([0, 1, 2], [4], [2])]
    assert (model_cut.inputs, model_cut.outputs) == ([0], [4, 2])
    x = np.ones((2, 4), "float32")
    tensors = {0: tf.constant(x)}
    for part in model_cut.parts:
        stage_inputs = [tensors[i] for i in part.inputs]
        tensors[part.outputs[0]] = part.model(stage_inputs)[0]
    np.testing.assert_allclose(tensors[4], model(x)[0])


def test_layers_that_cannot_be_cut():
    inputs = keras.Input((6,))
    twice = L.Dense(6, name="twice")
    model = keras.Model(inputs, L.Dense(1)(L.ReLU()(twice(L.ReLU()(twice(inputs))))))
    with refused(UnsupportedError, layer="twice", stages=(0, 1)):
        cut(model, [0, 2])
    cut(model, [0, 3])
    recurrent = keras.Sequential(
        [keras.Input((3, 2), batch_size=4), L.LSTM(2, stateful=True, name="keeps"), L.Dense(1)]
    )
    with refused(UnsupportedError, layer="keeps", stateful=True):
        cut(recurrent, [0, 1])


@pytest.mark.skipif(not KERAS_3, reason="Keras 2 inserts no casts")
@pytest.mark.parametrize(("layers", "starts"), [([2, 1], [0, 3]), ([2, 3], [0, 2])])
def test_a_list_may_leave_out_casts(layers, starts):
    inputs = keras.Input((2,))
    x = keras.ops.cast(inputs, "float32")
    x = keras.layers.Dense(2)(keras.layers.Dense(2)(x))
    outputs = keras.layers.Dense(2)(keras.ops.cast(x, "float32"))
    assert stage_starts(keras.Model(inputs, outputs), 2, layers) == starts
