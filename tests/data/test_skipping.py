"""A resumed run continues with the same batches, and does not decode those that it skips."""

import os
import random

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import (
    Batches,
    counting_model,
    features,
    IDS,
    Interrupt,
    Interrupted,
    parse,
    text_files,
    Unsaved,
)
from tests.support.data.record_files import bytes_read, id_of, shared_records
from tests.support.harness import Layout, on_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.plans.samples import plan_skip

BATCH = 6


def sizes_of(total):
    return [total // 3 + (rank < total % 3) for rank in range(3)]


@pytest.mark.parametrize("seed", range(40))
def test_the_plan_agrees_with_taking_the_samples_one_by_one(seed):
    rng = random.Random(seed)
    counts = [rng.randint(1, 20) for _ in range(3)]
    size = rng.randint(3, 12)
    joins, drops = rng.choice([(True, False), (False, True), (False, False)])
    steps = rng.randint(1, 30)
    states = {0: (0, [0, 0, 0])}
    passes, taken, joined, left = 0, [0, 0, 0], 0, sum(counts)
    for step in range(1, steps + 1 if joins or sum(counts) >= size or not drops else 0):
        while joins and joined + left < size:
            passes, taken, joined, left = passes + 1, [0, 0, 0], joined + left, sum(counts)
        taken = np.add(taken, sizes_of(size)) - sizes_of(joined)
        joined, left = 0, left - (size - joined)
        if left <= 0 or (drops and left < size):
            passes, taken, left = passes + 1, [0, 0, 0], sum(counts)
        if np.less(taken, counts).all():
            states[step] = passes, list(taken)
    skip = plan_skip(
        counts, sizes_of, size, steps, num_passes=-1, joins_passes=joins, drops_remainder=drops
    )
    assert skip == (max(states), *states[max(states)])


class Decoder(Unsaved):
    """Counts by the bytes of a file that `decode` reads, since a counter would be state."""

    BYTES = 10**6

    def __init__(self):
        super().__init__()
        self._file = f"{os.getpid()}.image"
        with open(self._file, "wb") as file:
            file.truncate(self.BYTES)
        self.before_first_step = None

    def decode(self, sample):
        return features(
            sample + tf.cast(tf.strings.length(tf.io.read_file(self._file)) < 0, tf.int64)
        )

    def on_train_begin(self, logs=None):
        self._start = bytes_read()
        self.before_first_step = None

    def on_train_batch_end(self, batch, logs=None):
        if self.before_first_step is None:
            self.before_first_step = (bytes_read() - self._start) // self.BYTES


def pipelines(strategy):
    paths = shared_records(strategy, 40, 24)
    texts = text_files(*[8] * 8)

    def numbers():
        return tf.data.Dataset.range(IDS)

    def lines():
        files = tf.data.Dataset.from_tensor_slices(texts).shuffle(8, 1)
        return files.flat_map(tf.data.TextLineDataset).shuffle(4, 2).map(parse)

    def chosen():
        return numbers().shuffle(IDS, 1, False).take(40).filter(lambda number: number < 50)

    def records():
        return tfdist.data.records(paths, shuffle=True, seed=1).map(id_of)

    return {
        "samples": lambda decode: numbers().shuffle(IDS, 1).repeat().map(decode).batch(BATCH),
        "batches": lambda decode: numbers().map(decode).shuffle(IDS, 1).batch(BATCH).repeat(),
        "in order": lambda decode: numbers().map(decode).batch(BATCH, True).repeat(),
        "files": lambda decode: lines().repeat().map(decode).batch(BATCH),
        "chosen": lambda decode: chosen().shuffle(2, 2).map(decode).batch(BATCH).repeat(),
        "records": lambda decode: records().map(decode).batch(BATCH).repeat(),
    }


def check_resuming(strategy, label, names=None):
    decoder = Decoder()
    for name, create in pipelines(strategy).items():
        if names and name not in names:
            continue

        def train(folder, *callbacks, name=name, create=create):
            with strategy.scope():
                model = counting_model()
            seen = Batches()
            checkpoints = CheckpointAndResume(f"{label}-{name}-{folder}", every_steps=1)
            callbacks = [checkpoints, decoder, seen, *callbacks]
            batches = create(decoder.decode)
            model.fit(
                batches, epochs=5, steps_per_epoch=11, shuffle=False, verbose=0, callbacks=callbacks
            )
            return seen.seen

        whole = train("whole")
        with pytest.raises(Interrupted):
            train("resumed", Interrupt(38))
        resumed = train("resumed")
        assert 10 < len(resumed) < 20, name
        assert resumed == {place: whole[place] for place in resumed}, name
        # One batch is trained on, and the others are read ahead; 38 were skipped.
        if name != "chosen":  # its samples cannot be counted without its shuffle
            assert decoder.before_first_step <= 8 * BATCH / strategy.size, name


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_by_default():
    check_resuming(tfdist.HierarchicalStrategy(), "default")


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_with_shard_input():
    check_resuming(tfdist.HierarchicalStrategy(shard_input=True), "split")


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow"), Layout(1, 2, "tensorflow"))
def test_in_one_process():
    check_resuming(tfdist.HierarchicalStrategy(), "alone", ["records"])
