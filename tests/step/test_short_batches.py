"""The arguments of `fit` show which batches may be short, as reading the batches confirms."""

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tfdist._compat.calls import Call
from tfdist.step.batch_norm.short_batches import short_batches, ShortBatches

pytestmark = pytest.mark.versioned
NONE, LAST, ANY = ShortBatches
LIMIT = 8


def found(x, **arguments):
    return short_batches(Call("fit", None, {"x": x, **arguments}), LIMIT)


def samples(count):
    return tf.data.Dataset.range(count)


def per_rank(dataset):
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    return dataset.with_options(options)


DATASETS = {
    "no remainder": (lambda: samples(30).batch(10), NONE),
    "large remainder": (lambda: samples(28).batch(10).shuffle(3).repeat(2), NONE),
    "dropped remainder": (lambda: samples(27).filter(lambda x: x > 1).batch(10, True), NONE),
    "endless": (lambda: samples(27).repeat().batch(10).take(5), NONE),
    "small remainder": (lambda: samples(27).batch(10).map(tf.abs).cache().prefetch(1), LAST),
    "padded": (lambda: samples(27).map(tf.range).padded_batch(10), LAST),
    "one small batch": (lambda: samples(7).batch(10), LAST),
    "repeated batches": (lambda: samples(27).batch(10).repeat(2), ANY),
    "shuffled batches": (lambda: samples(27).batch(10).shuffle(3), ANY),
    "unknown length": (lambda: samples(30).filter(lambda x: x > 4).batch(10), ANY),
    "concatenated": (lambda: samples(30).batch(10).concatenate(samples(3).batch(10)), ANY),
    "per rank": (lambda: per_rank(samples(30).batch(10)), ANY),
    "rampable": (lambda: tfdist.data.rampable(samples(30), 10), ANY),
}


@pytest.mark.parametrize("name", DATASETS)
def test_datasets(name):
    create, expected = DATASETS[name]
    assert found(create()) is expected
    sizes = [len(batch) for batch in create()]
    full = {NONE: sizes, LAST: sizes[:-1], ANY: []}[expected]
    assert all(size >= LIMIT for size in full)


def test_arrays():
    x = {"image": np.zeros((40, 2))}
    assert found(x, batch_size=10) is NONE
    assert found(x, batch_size=11) is LAST
    assert found(x, batch_size=10, validation_split=0.1) is LAST
    assert found(x, batch_size=12, validation_split=0.1) is NONE
    assert found(x, batch_size=12, validation_split=0.1, validation_data=(x,)) is LAST
    assert found(x, batch_size=11, steps_per_epoch=3) is ANY
    ramp = tfdist.callbacks.BatchSizeRamp({1: 33})
    assert found(x, batch_size=10, callbacks=[ramp]) is ANY


def test_generators():
    assert found(np.zeros((10, 2)) for _ in range(3)) is ANY
