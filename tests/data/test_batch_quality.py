"""Random pipelines over awkward data give batches as good as those of plain Keras, in both modes.

`make soak KIND=input` runs 500 of them.
"""

import glob
import itertools
import os
import random
import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.data.batch_checks import assert_as_good, BATCH, class_of, CLASSES, PLAIN_PASSES, SAMPLES
from tests.data.shards import shards_by_epoch, tiny_model, with_targets
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference

Dataset = tf.data.Dataset
PIPELINES = int(os.environ.get("TFDIST_TEST_PIPELINES", "12")) // 2  # for each number of ranks
SEED = int(os.environ.get("TFDIST_TEST_SEED", "0"))

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not hasattr(keras, "ops"), reason="Keras 2 reads within its graph"),
]
on_layouts = on_ranks(
    Layout(2, 1, "tensorflow"), Layout(3, 1, "tensorflow"), timeout_s=240 + 20 * PIPELINES
)


def write_files(rng, ids, folder):
    count = rng.choice([1, 2, CLASSES, 12, 48])
    cuts = np.arange(1, count) * SAMPLES // count
    if rng.random() < 0.5:
        cuts = sorted(rng.sample(range(1, SAMPLES), count - 1))
    names = [f"{folder}/part{number:02}.txt" for number in range(count)]
    for name, part in zip(names, np.split(ids, cuts), strict=True):
        np.savetxt(name, part, "%d")
    return names


def source(rng, folder):
    ids = np.arange(SAMPLES)  # the classes alternate
    if rng.random() < 0.6:
        ids = ids[np.argsort(class_of(ids), kind="stable")]
    kind = rng.choice(["arrays", "lines", "interleave", "listed", "inner shuffle", "reader"])
    if kind == "arrays":
        return Dataset.from_tensor_slices(ids)
    if kind == "reader":
        reader = itertools.cycle(ids.reshape(-1, BATCH))

        def read(step):
            return tf.reshape(tf.numpy_function(lambda _: next(reader), [step], tf.int64), [BATCH])

        return Dataset.range(SAMPLES // BATCH).map(read).unbatch()

    names = write_files(rng, ids, folder)
    files = Dataset.from_tensor_slices(names) if kind == "interleave" else Dataset.list_files(names)
    if kind == "lines":
        lines = tf.data.TextLineDataset(names)
    elif kind == "inner shuffle":
        lines = files.interleave(lambda name: tf.data.TextLineDataset(name).shuffle(8), 2, 1, 2)
    else:
        lines = files.interleave(tf.data.TextLineDataset, rng.choice([1, 2, CLASSES]))
    return lines.map(lambda line: tf.strings.to_number(line, tf.int64))


def rotate(key, sample):
    """Draws a key for each pass, as Hugging Face's shuffle does."""
    key = tf.cond(key < 0, lambda: tf.random.uniform([], 0, 10**6, tf.int64), lambda: key)
    return key, (sample + CLASSES * key) % SAMPLES


def pairs(sample):
    """Two views of a sample, which have its class."""
    return Dataset.from_tensor_slices([sample, sample + SAMPLES])


def pipeline(seed, folder):
    rng = random.Random(seed)
    ids = source(rng, folder)
    middle = {
        "nothing": lambda: ids,
        "filter": lambda: ids.filter(lambda sample: sample % 5 > 0),
        "random filter": lambda: ids.filter(lambda _: tf.random.uniform([]) < 0.7),
        "scan": lambda: ids.scan(tf.constant(-1, tf.int64), rotate),
        "snapshot": lambda: ids.snapshot(f"{folder}/snapshot"),
        "cache": ids.cache,
        "cache file": lambda: ids.cache(f"{folder}/cache"),
        "groups": lambda: ids.take(SAMPLES // 2).flat_map(pairs),
        "shuffled groups": lambda: ids.shuffle(SAMPLES).flat_map(pairs),
    }
    ids = middle[rng.choice(list(middle))]()
    buffer = rng.choice([0, 0, 16, 100, 2 * SAMPLES, 2 * SAMPLES])
    batches = (ids.shuffle(buffer) if buffer else ids).map(with_targets).batch(BATCH)
    return batches.shuffle(50) if rng.random() < 0.25 else batches


def plain_passes(seed):
    with tempfile.TemporaryDirectory() as folder:
        data = pipeline(seed, folder)
        return [[x.numpy()[:, 0].astype(int).tolist() for x, _ in data] for _ in range(4)]


def has_two_files(seed):
    with tempfile.TemporaryDirectory() as folder:
        source(random.Random(seed), folder)
        return len(os.listdir(folder)) == 2


def passes_of_plain_keras(seeds):
    """Each pipeline is built several times, since a cache keeps the order of its first pass."""
    results = []
    for seed in seeds:
        builds = [plain_passes(seed) for _ in range(PLAIN_PASSES // 4)]
        # Two files come in one order in all builds by a chance of 1/8, and would seem to be fixed.
        for _ in range(20 if has_two_files(seed) else 0):
            if all(sorted(build[0]) == sorted(builds[0][0]) for build in builds):
                builds[-1] = plain_passes(seed)
        results.append([batches for build in builds for batches in build])
    return results


def epochs_of_tfdist(model, seed, folder):
    strategy = model.distribute_strategy
    os.mkdir(folder)
    epochs = shards_by_epoch(model, pipeline(seed, folder))
    if any(strategy.all_gather_object(bool(glob.glob(f"{folder}/cache*")))):
        for file in glob.glob(f"{folder}/cache*") if strategy.rank == 1 else ():
            os.remove(file)  # its host is replaced
        epochs = shards_by_epoch(model, pipeline(seed, folder))
    return epochs


def check_pipelines(shard_input):
    import tfdist

    os.chdir(tempfile.mkdtemp())  # each rank has a disk of its own
    strategy = tfdist.distribute(shard_input=shard_input)
    seeds = [f"{SEED} {strategy.size} {number}" for number in range(PIPELINES)]
    plain = plain_reference(f"batch quality {seeds[-1]}", lambda: passes_of_plain_keras(seeds))
    model = tiny_model()
    failures = {}
    for number, (seed, passes) in enumerate(zip(seeds, plain, strict=True)):
        print("Pipeline", seed, flush=True)
        # Behind a cache, all epochs have one random order, which may be poorly mixed by chance.
        epochs = epochs_of_tfdist(model, seed, f"data{number}a")
        epochs += epochs_of_tfdist(model, seed, f"data{number}b")
        try:
            assert_as_good(epochs, passes, strategy.size)
        except AssertionError as error:
            failures[seed] = str(error)[:100]
    assert not failures, failures


@on_layouts
def test_default_batches_are_as_good_as_those_of_one_process():
    check_pipelines(shard_input=False)


@on_layouts
def test_split_batches_are_as_good_as_those_of_one_process():
    check_pipelines(shard_input=True)
