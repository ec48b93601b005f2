"""Gradients and the loss in one bucket, by either way of packing."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.errors import refused
from tests.harness import Layout, on_ranks
from tests.training import assert_same_training, dense, some_data, train
from tfdist.comm.reducers.packing import Packer
from tfdist.errors import InvalidArgumentError


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_small_and_large_tensors_of_several_devices():
    strategy = tfdist.HierarchicalStrategy()
    # TensorFlow concatenates the tensors of the first, and NumPy those of the second.
    for width in (128, 512):

        def build(width=width):
            return keras.Sequential(
                [keras.Input((width,)), dense(width, 1, activation="tanh"), dense(1, 2)]
            )

        data = some_data(16, width)
        fit = {"batch_size": 8}
        assert_same_training(
            train(strategy, build, data, fit=fit, optimizer=lambda: "sgd", loss=lambda: "mse")
        )


@pytest.mark.parametrize("length", [1, 2**16])
def test_values_with_different_numbers_of_copies_are_refused(length):
    with refused(InvalidArgumentError, copies=[2, 1]):
        Packer().pack([[tf.ones(length)] * 2, [tf.ones(length)]])
