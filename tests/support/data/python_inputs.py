"""Python input as scripts write it, and a check that all ranks fail when they read other data."""

import time

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.data.counting import IDS, numpy_features

BATCH = 8
STEPS = IDS // BATCH
ALL_IDS = list(range(IDS))


def fails_on_all_ranks(model, data, cause, **kwargs):
    """Ranks that read different data say so, and why."""
    with pytest.raises(Exception, match="All ranks must read the same samples") as caught:
        model.fit(data, verbose=0, **kwargs)
    assert cause in str(caught.value), str(caught.value)


def shuffled_batches(rng=None):
    """Yields all ids in each epoch, without end. By default, no seed reaches their order."""
    rng = rng or np.random.default_rng()
    while True:
        yield from map(numpy_features, rng.permutation(IDS).reshape(STEPS, BATCH))


def as_dataset(generator):
    signature = tf.TensorSpec([None, 2 * IDS]), tf.TensorSpec([None, 1])
    return tf.data.Dataset.from_generator(generator, output_signature=signature)


class Shuffled(keras.utils.Sequence):
    """Shuffles with NumPy's global generator, from which it also draws for some batches."""

    def __init__(self, ids=ALL_IDS, read_s=0.0, **arguments):
        super().__init__(**arguments)
        self.order = np.array(ids)
        self.read_s = read_s
        self.num_reads = 0

    def __len__(self):
        return len(self.order) // BATCH

    def __getitem__(self, index):
        self.num_reads += 1
        ids = self.order[BATCH * index : BATCH * (index + 1)].copy()
        time.sleep(self.read_s)
        np.random.rand(ids[0] % 3)
        return numpy_features(ids)

    def on_epoch_end(self):
        np.random.shuffle(self.order)
