"""Metrics and moving statistics are those of the global batch, however it is divided."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_uneven_shards_count_by_their_samples():
    x = np.arange(6, dtype="float32").reshape(6, 1) ** 2
    with tfdist.HierarchicalStrategy(sync_batch_norm=False).scope():
        norm = keras.layers.BatchNormalization(momentum=0.5)
        model = keras.Sequential([keras.Input((1,)), norm])
        model.compile(keras.optimizers.SGD(0.0), "mse")

    # Each batch has shards of two samples and of one.
    loss = model.evaluate(x, 0 * x, batch_size=3, verbose=0)
    assert loss == pytest.approx(np.mean(x**2) / (1 + norm.epsilon), rel=1e-5)

    model.fit(x, 0 * x, batch_size=3, shuffle=False, verbose=0)
    expected = x[:3].mean() / 4 + x[3:].mean() / 2
    np.testing.assert_allclose(norm.moving_mean.numpy(), [expected], rtol=1e-6)
