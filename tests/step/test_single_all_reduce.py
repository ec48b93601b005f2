"""Keras's own step sends its metrics and moving statistics with the gradients."""

from unittest import mock

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist._compat.keras_version import KERAS_3
from tfdist.step.step import Step


class Doubling(keras.layers.Layer):
    def call(self, x):
        return 2 * x


def train(kind, jit_compile=False):
    """Takes two steps on shards of 3 and 2 samples; returns the weights and the logs."""
    inputs = keras.Input((2,))
    dense = keras.layers.Dense(2, kernel_initializer="ones")
    # Its output counts for nothing, since it depends on the shard.
    norm = keras.layers.BatchNormalization(momentum=0.5, center=False, scale=False)
    outputs = keras.layers.Add()([dense(inputs), keras.layers.Rescaling(0.0)(norm(inputs))])
    model = keras.Model(inputs, Doubling()(outputs) if kind == "partitioned" else outputs)

    def bias(y_true, y_pred):
        return 0 * y_pred + dense.bias

    metric = bias if kind == "reads weights" else "mae"
    model.compile("sgd", "mse", metrics=[metric], jit_compile=jit_compile)
    x = np.random.default_rng(0).normal(size=(10, 2)).astype("float32")
    logs = model.fit(x, x + 1, 5, shuffle=False, verbose=0).history
    return [*dense.get_weights(), norm.moving_mean.numpy(), *map(logs.get, sorted(logs))]


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 updates its metrics after the weights")
@on_ranks(Layout(2, 1, "mpi"))
def test_one_all_reduce_unless_a_metric_may_read_the_weights():
    tfdist.distribute(sync_batch_norm=False)
    for kind, jit_compile, num_reductions in [
        ("built in", True, 1),
        ("partitioned", True, 1),
        ("partitioned", False, 1),
        ("reads weights", False, 2),
    ]:
        with mock.patch.object(
            Step, "record_reduction", autospec=True, side_effect=Step.record_reduction
        ) as record:
            values = train(kind, jit_compile)
        expected = plain_reference(f"single all-reduce, {kind}", lambda kind=kind: train(kind))
        for value, reference in zip(values, expected, strict=True):
            np.testing.assert_allclose(value, reference, atol=1e-5, err_msg=kind)
        steps = [call.args[0] for call in record.call_args_list]
        assert steps.count(steps[-1]) == num_reductions, (kind, record.call_args_list)
