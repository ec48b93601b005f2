"""Ranks that read different data fail in the first step with advice, unless the pipeline can be
rewritten.
"""

import os
import pathlib
import random
import tempfile
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.training import assert_equal_on_all_ranks
from tfdist.errors import RankMismatchError

Dataset = tf.data.Dataset
SAMPLES = 16
BATCH = 8
EYE = np.eye(SAMPLES, dtype="float32")
ZEROS = np.zeros((SAMPLES, 1), "float32")


def samples(order=slice(None)):
    return Dataset.from_tensor_slices((EYE[order], ZEROS))


def counting_model(strategy):
    """After `fit`, `times_seen` says how often each sample was trained on."""
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((SAMPLES,)),
                keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros"),
            ]
        )
        model.compile(keras.optimizers.SGD(float(BATCH)), lambda y, p: p[:, 0])
    return model


def times_seen(model):
    return np.rint(-model.get_weights()[0][:, 0]).astype(int).tolist()


def seeded_by_rank():
    return np.random.default_rng(this_rank()).permutation(SAMPLES)


def files():
    """The same names in each rank's own folder."""
    folder = pathlib.Path(tempfile.mkdtemp(dir=os.environ["TMPDIR"]))
    for number in range(4):
        with tf.io.TFRecordWriter(str(folder / f"{number}")) as records:
            for sample in EYE[4 * number : 4 * number + 4]:
                records.write(sample.tobytes())
    return sorted(str(path) for path in folder.iterdir())


def decode(text):
    return tf.ensure_shape(tf.io.decode_raw(text, tf.float32), [SAMPLES]), tf.zeros([1])


def random_names(names):
    return [names[index] for index in np.random.default_rng(this_rank()).permutation(len(names))]


def classes():
    listed = ("cats", "dogs") if this_rank() else ("dogs", "cats")
    return [f"/data/{name}/{number}.png" for number in range(BATCH) for name in listed]


def of_class(name):
    return tf.ones([SAMPLES]) * tf.cast(tf.strings.length(name), tf.float32), tf.zeros([1])


# What differs, and a pattern that the advice must match.
WAYS = {
    "a seed of each rank's own": (
        lambda: samples().shuffle(SAMPLES, seed=this_rank()).batch(BATCH),
        "pass a seed: shuffle",
    ),
    "batches shuffled by such a seed": (
        lambda: samples().batch(2).shuffle(8, seed=this_rank()),
        "pass a seed: shuffle",
    ),
    "cut by hand": (
        lambda: samples().shard(2, this_rank()).batch(BATCH),
        r"\.shard.*AutoShardPolicy.OFF",
    ),
    "arrays shuffled by each rank": (
        lambda: samples(seeded_by_rank()).batch(BATCH),
        "Create the strategy before the data",
    ),
    "files in another order": (
        lambda: tf.data.TFRecordDataset(random_names(files())).map(decode).batch(BATCH),
        "Sort the list",
    ),
    "a file that is missing": (
        lambda: tf.data.TFRecordDataset(files()[this_rank() :]).map(decode).batch(BATCH),
        "copied to every host",
    ),
    "classes in another order": (
        lambda: Dataset.from_tensor_slices(classes()).map(of_class).batch(BATCH),
        "Sort the list",
    ),
    "more samples on one rank": (
        lambda: samples().repeat(1 + this_rank()).skip(4 * this_rank()).batch(BATCH),
        "length",
    ),
}


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_differing_data_is_found_in_the_first_step():
    for way, (make, remedy) in WAYS.items():
        model = counting_model(tfdist.HierarchicalStrategy())
        with pytest.raises(
            RankMismatchError, match=f"(?s)different samples on rank 0 and rank 1.*{remedy}"
        ):
            model.fit(make(), steps_per_epoch=2, shuffle=False, verbose=0)
        assert times_seen(model) == [0] * SAMPLES, way
    check_other_methods_compare_too()


def check_other_methods_compare_too():
    order = seeded_by_rank()
    for method in ("evaluate", "predict", "train_on_batch", "test_on_batch"):
        model = counting_model(tfdist.HierarchicalStrategy())
        arguments = {"x": EYE[order]} if method == "predict" else {"x": EYE[order], "y": ZEROS}
        with pytest.raises(RankMismatchError, match="different samples on rank 0 and rank 1"):
            getattr(model, method)(
                **arguments, **({} if "batch" in method else {"batch_size": BATCH, "verbose": 0})
            )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_nothing_is_compared_where_it_is_turned_off():
    model = counting_model(tfdist.HierarchicalStrategy(check_input="off"))
    model.fit(samples(seeded_by_rank()).batch(BATCH), shuffle=False, verbose=0)
    model = counting_model(tfdist.HierarchicalStrategy(check_input="first"))
    same_at_first = np.where(np.arange(SAMPLES) < BATCH, np.arange(SAMPLES), seeded_by_rank())
    os.chdir(tempfile.mkdtemp())  # each host has its own file
    np.savetxt("ids.txt", same_at_first, "%d")
    lines = tf.data.TextLineDataset("ids.txt").batch(BATCH)
    data = lines.map(
        lambda text: (tf.one_hot(tf.strings.to_number(text, tf.int32), SAMPLES), ZEROS[:BATCH])
    )
    model.fit(data, steps_per_epoch=2, shuffle=False, verbose=0)
    model = counting_model(tfdist.HierarchicalStrategy(check_input="every"))
    with pytest.raises(RankMismatchError, match="seen at batch 2"):
        model.fit(data, steps_per_epoch=2, shuffle=False, verbose=0)


def cached_samples(file):
    return samples().map(lambda x, y: (x, y)).cache(file).batch(BATCH)


def cached_batches(file):
    return samples().batch(BATCH).cache(file)


def random_image(x, y):
    """Drawn by parallel calls, in any order."""
    return x + tf.random.uniform([SAMPLES]), y


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_random_changes_may_differ():
    strategy = tfdist.HierarchicalStrategy()
    for images, labels in ((EYE, ZEROS), (EYE, np.arange(SAMPLES)[:, None])):
        model = counting_model(strategy)
        noisy = Dataset.from_tensor_slices((images, labels)).map(random_image, 4).batch(BATCH)
        model.fit(noisy, epochs=2, shuffle=False, verbose=0)
        assert int(model.optimizer.iterations.numpy()) == 2 * SAMPLES // BATCH
        assert_equal_on_all_ranks(strategy, model.get_weights())
        # Each weight has lost 1 an epoch for its own sample, and a draw from [0, 1) for every
        # sample: mean 0.5, variance 1/12.
        draws = 2 * SAMPLES
        mean_draw = (-model.get_weights()[0].mean() - 2) / draws
        assert abs(mean_draw - 0.5) < 6 * np.sqrt(1 / 12 / (draws * SAMPLES))


def slowly(text):
    def nap(value):
        time.sleep(random.SystemRandom().random() * 0.02)
        return value

    return decode(tf.numpy_function(nap, [text], tf.string))


def images():
    folder = pathlib.Path(tempfile.mkdtemp(dir=os.environ["TMPDIR"]), "a")
    folder.mkdir()
    for number in range(SAMPLES):
        keras.utils.save_img(
            str(folder / f"{number:02}.png"), np.full((4, 4, 1), number + 1.0), scale=False
        )
    batches = keras.utils.image_dataset_from_directory(
        str(folder.parent), labels=None, color_mode="grayscale", image_size=(4, 4), batch_size=BATCH
    )
    return batches.map(
        lambda x: (
            tf.one_hot(tf.cast(x[:, 0, 0, 0], tf.int32) - 1, SAMPLES),
            tf.zeros((tf.shape(x)[0], 1)),
        )
    )


def windows():
    data = keras.utils.timeseries_dataset_from_array(
        EYE, ZEROS, sequence_length=1, batch_size=BATCH, shuffle=True
    )
    return data.map(lambda x, y: (x[:, 0], y))


def unordered():
    records = Dataset.from_tensor_slices(files()).interleave(
        lambda name: tf.data.TFRecordDataset(name).map(slowly),
        cycle_length=4,
        num_parallel_calls=4,
        deterministic=False,
    )
    return records.batch(BATCH)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_unseeded_unordered_and_cached_data_is_equal_on_all_ranks():
    strategy = tfdist.HierarchicalStrategy()
    model = counting_model(strategy)
    for make in (
        images,
        windows,
        unordered,
        lambda: samples(np.random.permutation(SAMPLES)).batch(BATCH),
    ):
        model.set_weights([ZEROS])
        model.fit(make(), epochs=4, shuffle=False, verbose=0)
        assert times_seen(model) == [4] * SAMPLES
    check_each_rank_has_its_own_cache_file(strategy, model)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_reading_further_into_a_repeated_shuffle_is_named_as_the_cause():
    strategy = tfdist.HierarchicalStrategy()
    model = counting_model(strategy)
    data = samples().shuffle(SAMPLES).repeat().batch(BATCH)
    list(data.take(1 + 4 * strategy.rank))  # as prefetching may in an earlier `fit`
    with pytest.raises(RankMismatchError, match="anew for each `fit`"):
        model.fit(data, steps_per_epoch=2, shuffle=False, verbose=0)


def check_each_rank_has_its_own_cache_file(strategy, model):
    for number, make in enumerate((cached_samples, cached_batches)):
        file = pathlib.Path(os.environ["TMPDIR"], f"samples{number}")
        model.set_weights([ZEROS])
        model.fit(make(str(file)), epochs=2, shuffle=False, verbose=0)
        assert times_seen(model) == [2] * SAMPLES
        suffix = f".rank{strategy.rank}of2" if strategy.rank else ""
        assert list(file.parent.glob(f"{file.name}{suffix}.index"))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_with_different_seeds_use_that_of_rank_0():
    strategy = tfdist.HierarchicalStrategy()
    keras.utils.set_random_seed(strategy.rank)
    model = counting_model(strategy)
    model.fit(EYE, ZEROS, batch_size=BATCH, epochs=4, verbose=0)
    assert times_seen(model) == [4] * SAMPLES
