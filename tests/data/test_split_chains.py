"""Random pipelines under `shard_input`, interrupted and resumed: each sample is trained on once.

`make soak KIND=input` runs 200 of them.
"""

import os
import random

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import (
    Batches,
    counting_model,
    features,
    Interrupt,
    Interrupted,
    logged_lines,
    MAX_DRAW,
    parse,
    text_files,
)
from tests.support.harness import Layout, on_ranks
from tfdist.data.analysis.chain import read_chain
from tfdist.data.split import nodes

Dataset = tf.data.Dataset
CHAINS = int(os.environ.get("TFDIST_TEST_CHAINS", "4"))  # for each layout
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))
EPOCHS = 2


def source(rng):
    """Returns a dataset, and the function that makes an id of an element."""
    count = rng.randint(24, 44)
    kind = rng.choice(["range", "slices", "zip", "lines", "interleave", "concatenate"])
    if kind == "range":
        return Dataset.range(count), tf.abs
    if kind == "slices":
        return Dataset.from_tensor_slices(np.arange(count)), tf.abs
    if kind == "zip":  # unless the pairs stay together, the sums are other ids
        return Dataset.zip((Dataset.range(0, 2 * count, 2), Dataset.range(0, -99, -1))), tf.add
    if kind == "concatenate":
        return Dataset.range(9).concatenate(Dataset.range(9, count)), tf.abs
    cuts = sorted(rng.choices(range(count), k=rng.randint(0, 6)))
    files = text_files(*np.diff([0, *cuts, count]))
    if kind == "lines":
        return tf.data.TextLineDataset(files), parse
    return Dataset.from_tensor_slices(files).interleave(tf.data.TextLineDataset, 2, 1, 2), parse


def fail_on_some(sample):
    tf.debugging.assert_none_equal(sample, np.int64(11))
    return sample + 0


SPLITS = [
    lambda data: data,
    lambda data: data.take(19),
    lambda data: data.skip(5),
    lambda data: data.skip(2).take(20),
    lambda data: data.shuffle(50, 1, reshuffle_each_iteration=False).skip(6),
]
TRANSFORMATIONS = [
    lambda data: data.filter(lambda sample: sample % 6 != 0),
    lambda data: data.map(fail_on_some).ignore_errors(),
    lambda data: data.shuffle(16, 2),
    lambda data: data.shuffle(64, 3),
    lambda data: data.cache(),
    lambda data: data.prefetch(3),
    lambda data: data.batch(3).unbatch(),
]


def draw_in_tensorflow(sample):
    return features(sample, tf.random.uniform(tf.shape(sample), 0, MAX_DRAW, tf.int32))


def draw_in_python(sample):
    draw = tf.numpy_function(
        lambda _: np.int64(np.random.randint(MAX_DRAW)), [sample], tf.int64, stateful=False
    )
    return features(sample, tf.ensure_shape(draw, []))


def draw_from_seed(sample, seed):
    return features(sample, tf.random.stateless_uniform([], seed, 0, MAX_DRAW, tf.int32))


ENDS = [
    lambda data, size: data.map(draw_in_tensorflow).batch(size),
    lambda data, size: data.map(draw_in_tensorflow, 2).batch(size).prefetch(2),
    lambda data, size: data.batch(size).map(draw_in_tensorflow),
    lambda data, size: data.map(draw_in_python).batch(size),
    lambda data, size: data.apply(tfdist.data.augment(draw_from_seed, 1)).batch(size),
]


def chain(seed):
    """Returns the ids, their batches, and the batch size."""
    rng = random.Random(seed)
    elements, to_id = source(rng)
    ids = rng.choice(SPLITS)(elements).map(to_id)
    for transformation in rng.sample(TRANSFORMATIONS, rng.randint(0, 3)):
        ids = transformation(ids)
    if rng.random() < 0.7:  # without it, only some chains can be split
        ids = ids.shuffle(4, 4)
    size = rng.randint(3, 5)
    return ids, rng.choice(ENDS)(ids, size), size


def check_chain(model, seed, folder):
    keras.utils.set_random_seed(1)  # it decides the members of a shuffled split
    ids, _, size = chain(seed)
    members = sorted(map(int, ids))  # as one process reads them
    sizes = [len(members[start : start + size]) for start in range(0, len(members), size)]
    rng = random.Random(seed)
    is_endless = rng.random() < 0.25
    step = rng.randrange(1, len(sizes) - 1)  # no checkpoint precedes the last step
    stop = rng.randrange(EPOCHS) * len(sizes) + step
    batches = Batches()

    def train(*callbacks):
        keras.utils.set_random_seed(1)
        data = chain(seed)[1]
        model.fit(
            data.repeat() if is_endless else data,
            steps_per_epoch=len(sizes) if is_endless else None,
            epochs=EPOCHS,
            shuffle=False,
            verbose=0,
            callbacks=[
                tfdist.callbacks.CheckpointAndResume(folder, every_steps=step, background=False),
                *callbacks,
            ],
        )

    with pytest.raises(Interrupted):
        train(batches, Interrupt(stop))
    batches.assert_independent_draws()
    resumed = Batches()
    train(resumed)
    assert len(resumed.seen) == EPOCHS * len(sizes) - stop
    batches.seen |= resumed.seen
    for epoch in range(EPOCHS):
        assert batches.samples(epoch) == members
        assert batches.sizes(epoch) == sizes


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"), Layout(3, 1, "tensorflow"), timeout_s=240 + 30 * CHAINS)
def test_each_sample_is_seen_once_over_a_restart():
    os.chdir(os.environ["TMPDIR"])
    strategy = tfdist.distribute(shard_input=True)
    shared = strategy.broadcast_object(os.getcwd())
    lines = logged_lines()
    model = counting_model()
    for number in range(CHAINS):
        seed = f"{SEED} {strategy.size} {number}"
        print("chain", seed, flush=True)
        check_chain(model, seed, f"{shared}/{number}")
        batches = chain(seed)[1]
        if nodes.is_shuffled(read_chain(chain(seed)[0], is_batched=False)):
            assert "Despite" not in strategy.explain_input(batches)
    assert not [line for line in lines if "may differ" in line]
