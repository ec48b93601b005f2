"""`make soak KIND=input`: 5,000 steps on sorted and unequal files leak nothing, in both modes.

The file's name keeps it out of the other test runs.
"""

import os
import tempfile

import keras
import tensorflow as tf

import tfdist
from tests.data.shards import tiny_model, with_targets
from tests.support.data.counting import parse, text_files
from tests.support.harness import Layout, on_ranks
from tfdist.cli.selftest.growth import measure_growth
from tfdist.cli.selftest.resources import count_resources, counting

EPOCHS = 100  # many, since keys and checksums are renewed for each
STEPS = 50
on_two = on_ranks(Layout(2, 1, "tensorflow"))


def check_level(shard_input):
    os.chdir(tempfile.mkdtemp())
    strategy = tfdist.distribute(shard_input=shard_input)
    files = tf.data.Dataset.from_tensor_slices(text_files(20, 300, 5, 175))
    ids = files.interleave(tf.data.TextLineDataset, 2).map(parse).shuffle(500)
    data = ids.filter(lambda _: tf.random.uniform([]) < 0.9).map(with_targets).batch(8)
    assert ("each rank" in strategy.explain_input(data)) == shard_input
    samples = []
    count = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda *_: samples.append(count_resources([]))
    )
    model = tiny_model()
    with counting():
        model.fit(
            data.repeat(),
            epochs=EPOCHS,
            steps_per_epoch=STEPS,
            validation_data=ids.map(with_targets).batch(100),
            callbacks=[count],
            shuffle=False,
            verbose=0,
        )
    assert int(model.optimizer.iterations.numpy()) == EPOCHS * STEPS
    assert [str(growth) for growth in measure_growth(samples, STEPS) if not growth.is_level] == []


@on_two
def test_by_default():
    check_level(shard_input=False)


@on_two
def test_with_shard_input():
    check_level(shard_input=True)
