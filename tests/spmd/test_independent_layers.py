"""A built-in layer that its rule clears gives a sample the same result in any batch."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.spmd.layer_cases import LAYERS
from tfdist._compat.keras_version import KERAS_3
from tfdist.spmd.rules.keras_layers import is_per_sample_model

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not KERAS_3, reason="the cases are written for Keras 3"),
    pytest.mark.filterwarnings("ignore:Layer .* was passed an input with a mask:UserWarning"),
]

# Replicas agree on its padded length; see tests/integration/test_batch_shapes.py.
PADDED = "TextVectorization-longest"


def build(case):
    """Returns a case's layer, a function that calls it, its inputs and its variables."""
    layer_class = LAYERS.member(case.partition("-")[0])
    if layer_class is None:
        pytest.skip("not in this version of Keras")
    layers = []

    def create(*args, **kwargs):
        layers.append(layer_class(*args, **kwargs))
        return layers[0]

    with LAYERS.skipping_older_failure(case):
        fn, inputs, variables = LAYERS.cases[case](create, 5)
    return layers[0], fn, inputs, variables


def dense(tensor):
    return tf.sparse.to_dense(tensor) if isinstance(tensor, tf.SparseTensor) else tensor


@pytest.mark.parametrize("case", [case for case in LAYERS.cases if case != PADDED])
def test_a_cleared_layer_treats_samples_alone(case):
    layer, fn, inputs, variables = build(case)
    if case.endswith("-batch") and len(inputs) == 1:  # in a model, it would know its input's rank
        layer(keras.Input(batch_shape=inputs[0].shape, dtype=inputs[0].dtype.name))
    if not is_per_sample_model(keras.Sequential([layer])):
        return
    if isinstance(layer, keras.layers.BatchNormalization) and layer.trainable:
        pytest.skip("its statistics are per replica by default")
    initial_values = [variable.numpy() for variable in variables]

    def outputs(indices):
        for variable, value in zip(variables, initial_values, strict=True):
            variable.assign(value)
        keras.utils.set_random_seed(0)
        tensors, _, _ = fn(*[array[indices] for array in inputs])
        return [np.asarray(dense(tensor)) for tensor in tensors]

    # The sample keeps its position and the batch its size, so random draws stay the same.
    in_batch = outputs([0, 1, 2, 3, 4])
    for index in (0, 4):
        for expected, actual in zip(in_batch, outputs([index] * 5), strict=True):
            assert len(actual) == 5
            np.testing.assert_allclose(actual[index], expected[index], atol=1e-5)
