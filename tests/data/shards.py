"""Records the shards that each rank trains on, for datasets whose samples are integer ids."""

import contextlib
from unittest import mock

import keras
import tensorflow as tf


def with_targets(ids):
    """Works on one id, and on a batch of them."""
    x = tf.cast(ids, tf.float32)[..., None]
    return x, x * 0


def tiny_model():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.0), "mse")
    return model


@contextlib.contextmanager
def recording_shards(record):
    from tfdist.data.datasets.iterator import RankIterator

    distribute = RankIterator._distribute

    def record_and_distribute(self, element):
        shard = distribute(self, element)
        record(shard[0].numpy()[:, 0].astype(int).tolist())
        return shard

    with mock.patch.object(RankIterator, "_distribute", record_and_distribute):
        yield


def shards_by_epoch(model, data, epochs=2, **arguments):
    """Trains, and returns for each epoch and step the shards of all ranks. Needs Keras 3."""
    own = []
    begin = keras.callbacks.LambdaCallback(on_epoch_begin=lambda *_: own.append([]))
    callbacks = [begin, *arguments.pop("callbacks", ())]
    with recording_shards(lambda ids: own[-1].append(ids) if own else None):
        model.fit(data, epochs=epochs, shuffle=False, verbose=0, callbacks=callbacks, **arguments)
    by_rank = model.distribute_strategy.all_gather_object(own)
    return [list(zip(*of_ranks, strict=True)) for of_ranks in zip(*by_rank, strict=True)]


def batches_of(epoch):
    return [sum(shards, []) for shards in epoch]


def samples_of(epoch):
    return sum(batches_of(epoch), [])
