"""Batches copied ahead of their step: as for GPUs, with a second logical CPU in their place."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.training import mlp, some_data, TOLERANCE, train
from tfdist.data.datasets import iterator


def stand_ins():
    """Lets other devices count as GPUs."""
    return mock.patch.object(iterator, "are_gpus", return_value=True)


def test_only_gpus_are_copied_to():
    assert iterator.are_gpus(["/device:GPU:0", "/device:GPU:1"])
    assert not iterator.are_gpus(["/device:CPU:0"])


@pytest.mark.slow
@pytest.mark.skipif(
    keras.__version__ < "3", reason="the train function of Keras 2 reads its batches itself"
)
@on_ranks(Layout(2, 1, "mpi"))
def test_training_is_the_same():
    strategy = tfdist.HierarchicalStrategy()
    with stand_ins(), mock.patch.object(iterator, "ReadAhead", wraps=iterator.ReadAhead) as begun:
        (ours, _), (plain, _) = train(
            strategy,
            mlp,
            some_data(),
            fit={"epochs": 3, "batch_size": 10},
            loss=lambda: "mse",
            optimizer=lambda: "sgd",
        )
    assert begun.called
    for a, b in zip(ours.get_weights(), plain.get_weights(), strict=True):
        np.testing.assert_allclose(a, b, atol=TOLERANCE)


@on_ranks(Layout(1, devices=2))
def test_a_batch_is_on_its_devices_and_an_iterator_is_restored():
    strategy = tfdist.HierarchicalStrategy()
    dataset = (
        tf.data.Dataset.range(12)
        .map(lambda number: (tf.cast(number, tf.float32), tf.strings.as_string(number)))
        .batch(4)
    )
    batches = iter(strategy.experimental_distribute_dataset(dataset))
    with stand_ins():
        batches.read_ahead()
    numbers, texts = next(batches)
    assert [part.device[-5:] for part in numbers.values] == ["CPU:0", "CPU:1"]
    assert texts.values[0].dtype == tf.string
    position = batches.position()
    expected = [[part.numpy().tolist() for part in numbers.values] for numbers, _ in batches]
    assert expected == [[[4, 5], [6, 7]], [[8, 9], [10, 11]]]
    batches.seek(position)
    assert [
        [part.numpy().tolist() for part in numbers.values] for numbers, _ in batches
    ] == expected
