"""`is_per_sample_loss`, which saves planning a built-in loss, agrees with its values."""

import inspect

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist._compat.keras_version import KERAS_3
from tfdist.spmd.rules.keras_losses import is_per_sample_loss

needs_keras_3 = pytest.mark.skipif(not KERAS_3, reason="the cases are written for Keras 3")
SIZE = 4


def cases():
    for name, cls in inspect.getmembers(keras.losses, inspect.isclass):
        if cls is keras.losses.Loss or not issubclass(cls, keras.losses.Loss):
            continue
        if "axis" not in inspect.signature(cls).parameters:
            yield pytest.param(cls, {}, id=name)
            continue
        yield pytest.param(cls, {"axis": -1}, id=name)
        if not name.startswith("Sparse"):  # TensorFlow takes only the last axis there
            yield pytest.param(cls, {"axis": 0}, id=f"{name}-batch")


@needs_keras_3
@pytest.mark.parametrize(("cls", "options"), list(cases()))
def test_a_loss_is_listed_only_if_it_ignores_other_samples(cls, options):
    rng = np.random.default_rng(0)
    labels, predictions = rng.uniform(0.1, 0.9, (2, SIZE, SIZE)).astype("float32")
    if cls.__name__.startswith(("Sparse", "Circle", "CategoricalGeneralized")):
        labels = np.array([0, 1, 0, 1])
    if cls.__name__ == "CTC":
        labels = np.ones((SIZE, 1), "int32")
        predictions = predictions.reshape(SIZE, 2, 2)

    loss = cls(**options)
    in_batch = loss.call(tf.constant(labels), tf.constant(predictions))
    first = [0] * SIZE
    alone = loss.call(tf.constant(labels[first]), tf.constant(predictions[first]))
    assert is_per_sample_loss(loss, predictions.ndim) == np.isclose(in_batch[0], alone[0])


def test_the_function_of_every_metric_class_is_listed():
    base = keras.metrics.MeanMetricWrapper
    for name, cls in inspect.getmembers(keras.metrics, inspect.isclass):
        if issubclass(cls, base) and cls is not base:
            assert is_per_sample_loss(cls(), 2), name
