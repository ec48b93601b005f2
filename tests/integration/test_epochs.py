"""Epochs of arrays, and single batches beside them."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import mlp, some_data, TOLERANCE
from tfdist._compat.keras_version import KERAS_3
from tfdist.data.datasets.dataset import RankDataset


def assert_as_in_one_process(name, run):
    def results(strategy):
        keras.utils.set_random_seed(1)
        with strategy.scope():
            model = mlp()
            model.compile(keras.optimizers.SGD(0.5), "mse")
        return tf.nest.flatten([run(model), model.get_weights()])

    actual = results(tfdist.HierarchicalStrategy())
    for ours, plain in zip(
        actual, plain_reference(name, lambda: results(tf.distribute.get_strategy())), strict=True
    ):
        np.testing.assert_allclose(ours, plain, atol=TOLERANCE)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(1, 2))
def test_single_batches_of_the_size_of_a_shard():
    """The step of a single batch shards it, and must not be reused for a shard of the same shape,
    or the other way round.
    """
    x, y = some_data(32)
    batch = (x[:8], y[:8], y[:8, 0] + 1)
    options = {"batch_size": 16, "verbose": 0}

    def run(model):
        return [
            model.predict(tf.data.Dataset.from_tensor_slices((x,)).batch(16), verbose=0),
            model.predict_on_batch(x[:8]),
            model.test_on_batch(*batch),
            model.evaluate(x, y, sample_weight=y[:, 0] + 1, **options),
            model.train_on_batch(*batch),
            model.fit(x, y, sample_weight=y[:, 0] + 1, shuffle=False, **options).history,
        ]

    assert_as_in_one_process("single batches", run)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 keeps one iterator over arrays")
def test_shuffled_arrays_take_one_iterator_an_epoch():
    with mock.patch.object(
        RankDataset, "__iter__", autospec=True, side_effect=RankDataset.__iter__
    ) as create:
        assert_as_in_one_process(
            "arrays",
            lambda model: model.fit(*some_data(), batch_size=16, epochs=3, verbose=0).history,
        )
    assert create.call_count == 3
