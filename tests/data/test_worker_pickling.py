"""Since Python 3.14, the worker processes of a `PyDataset` get it by pickle, not by `fork`."""

import pickle

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist._compat.inputs import py_dataset_class
from tfdist.integration.fit import inputs

X = np.arange(64, dtype="float32").reshape(32, 2)


class Batches(py_dataset_class()):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return X[8 * index :][:8], X[8 * index :][:8, :1]


class PartialBatches(Batches):
    def num_rows(self, index):
        return 8

    def rows(self, index, start, stop):
        return tuple(part[start:stop] for part in self[index])


@pytest.mark.essential
@on_ranks(Layout(2, 1, "tensorflow"))
def test_each_wrapper_of_a_py_dataset_can_be_sent_to_a_worker():
    sent = []

    def send(wrapper):
        copy = pickle.loads(pickle.dumps(wrapper))
        np.testing.assert_equal(copy[0], wrapper[0])
        sent.append(type(copy).__name__)

    inputs._WrappedPyDataset.on_epoch_end = inputs.SplitPyDataset.on_epoch_end = send
    for shard_input, data in [(False, PartialBatches()), (True, Batches())]:
        tfdist.distribute(shard_input=shard_input)
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("adam", "mse")
        model.fit(data, verbose=0)
    assert set(sent) == {"ShardedPyDataset", "SplitPyDataset"}
