"""Datasets as users write them: each transformation alone, and how tutorials combine them."""

import atexit
import functools
import pathlib
import shutil
import tempfile

import keras
import numpy as np
import tensorflow as tf

from tfdist.data import augment, rampable

Dataset = tf.data.Dataset
AUTOTUNE = tf.data.AUTOTUNE
SAMPLES = 23
X = np.random.default_rng(0).normal(size=(SAMPLES, 4)).astype("float32")
Y = np.arange(SAMPLES)


def samples():
    return Dataset.from_tensor_slices((X, Y))


def double(x, y):
    return x * 2, y


def normalise(x, y):
    return (x - 1) / 3, tf.one_hot(y, SAMPLES)


def decode(text):
    return tf.ensure_shape(tf.io.decode_raw(text, tf.float32), [4])


def words(number):
    """A sample whose length depends on its number."""
    return tf.range(number % 5 + 1)


def centre(x, y):
    return x - tf.reduce_mean(x, 0), y


def noisy(x, y):
    return x + tf.random.uniform([4], seed=5), y


def noisy_per_sample(x, y):
    return x + tf.random.stateless_uniform([4], tf.stack([7, y])), y


def add_noise(x, y, seed):
    return x + tf.random.stateless_uniform([4], seed), y


def python_function(x, y):
    return tf.ensure_shape(tf.numpy_function(lambda a: a + 1, [x], tf.float32), [4]), y


def pure_python_function(x, y):
    return tf.ensure_shape(
        tf.numpy_function(lambda a: a + 1, [x], tf.float32, stateful=False), [4]
    ), y


@functools.cache
def folder():
    """Text, records and images, created once for a process."""
    path = pathlib.Path(tempfile.mkdtemp(prefix="tfdist-chains-"))
    atexit.register(shutil.rmtree, path, ignore_errors=True)
    for number in range(3):
        with tf.io.TFRecordWriter(str(path / f"{number}.tfrecord")) as records:
            for sample in X[number::3]:
                records.write(sample.tobytes())
        (path / f"{number}.txt").write_text(
            "\n".join(f"{number} line {line}" for line in range(7 + number)) + "\n"
        )
    (path / "fixed").write_bytes(X.tobytes())
    for name in ("a", "b"):
        (path / "images" / name).mkdir(parents=True)
        for number in range(6):
            pixels = np.full((5, 4, 3), 10 * number + (name == "b"), "uint8")
            (path / "images" / name / f"{number}.png").write_bytes(tf.io.encode_png(pixels).numpy())
    return path


def files(pattern):
    return sorted(str(path) for path in folder().glob(pattern))


def images(**arguments):
    return keras.utils.image_dataset_from_directory(
        str(folder() / "images"), image_size=(4, 4), batch_size=5, **{"seed": 3, **arguments}
    )


def parse_example(text):
    features = tf.io.parse_single_example(
        text,
        {"x": tf.io.FixedLenFeature([4], tf.float32), "y": tf.io.FixedLenFeature([], tf.int64)},
    )
    return features["x"], features["y"]


def examples():
    def text(x, y):
        features = {
            "x": tf.train.Feature(float_list={"value": x}),
            "y": tf.train.Feature(int64_list={"value": [y]}),
        }
        return tf.train.Example(features=tf.train.Features(feature=features)).SerializeToString()

    return Dataset.from_tensor_slices([text(x, y) for x, y in zip(X, Y, strict=True)])


def count():
    yield from ((X[number], number) for number in range(SAMPLES))


def generated():
    return Dataset.from_generator(
        count, output_signature=(tf.TensorSpec([4], tf.float32), tf.TensorSpec([], tf.int64))
    )


def options(dataset):
    chosen = tf.data.Options()
    chosen.threading.private_threadpool_size = 1
    return dataset.with_options(chosen)


def ragged():
    return tf.ragged.constant([[1.0] * (number % 4) for number in range(SAMPLES)])


# What a user writes, and whether each rank maps its own samples only.
CHAINS = {
    # One transformation.
    "map": (lambda: samples().map(double).batch(8), True),
    "map in parallel": (lambda: samples().map(double, AUTOTUNE).batch(8), True),
    "map of batches": (lambda: samples().batch(8).map(normalise), True),
    "map of batches with a number of samples": (
        lambda: samples().batch(8, drop_remainder=True).map(normalise),
        True,
    ),
    "map that needs the whole batch": (lambda: samples().map(double).batch(8).map(centre), False),
    "prefetch": (lambda: samples().map(double).prefetch(2).batch(8).prefetch(AUTOTUNE), True),
    "options": (lambda: options(options(samples().map(double)).batch(8)), True),
    "zip": (
        lambda: Dataset.zip((samples().map(double), Dataset.range(30).map(abs))).batch(8),
        True,
    ),
    "zip of batches": (
        lambda: Dataset.zip(
            {"a": samples().map(double).batch(8), "b": Dataset.range(SAMPLES).batch(8)}
        ),
        True,
    ),
    "a number for each batch": (
        lambda: Dataset.zip(
            (samples().map(double).batch(8), Dataset.from_tensor_slices([0.1, 0.2, 0.3]))
        ),
        True,
    ),
    "enumerate": (lambda: samples().map(double).enumerate().batch(8), True),
    "enumerate of batches": (lambda: samples().map(double).batch(8).enumerate(), True),
    "cache": (lambda: samples().map(double).cache().batch(8).repeat(2), True),
    "map after cache": (
        lambda: samples().map(double).cache().skip(1).map(double).batch(8).repeat(2),
        True,
    ),
    "cache of batches": (lambda: samples().map(double).batch(8).cache().repeat(2), True),
    "batch without its remainder": (
        lambda: samples().map(double).batch(8, drop_remainder=True),
        True,
    ),
    "padded_batch": (
        lambda: Dataset.range(SAMPLES).map(words).padded_batch(8, [6], tf.constant(-1, tf.int64)),
        True,
    ),
    "padded_batch to the longest": (
        lambda: Dataset.range(SAMPLES).map(words).padded_batch(8),
        True,
    ),
    "map of padded batches": (
        lambda: Dataset.range(SAMPLES).map(words).padded_batch(8).map(lambda x: x + 1),
        True,
    ),
    "ragged_batch": (lambda: Dataset.range(SAMPLES).map(words).ragged_batch(8), True),
    "unbatch": (
        lambda: samples().map(double).batch(5).prefetch(1).unbatch().map(double).batch(8),
        True,
    ),
    "rebatch": (lambda: samples().map(double).batch(5).rebatch(8), True),
    "rebatch, sizes in turns": (lambda: samples().map(double).batch(5).rebatch([8, 4]), False),
    "repeat before batch": (lambda: samples().map(double).repeat(3).batch(8), True),
    "repeat after batch": (lambda: samples().map(double).batch(8).repeat(3), True),
    "take and skip": (
        lambda: samples().map(double).skip(2).take(17).batch(4).skip(1).take(3),
        True,
    ),
    "assert_cardinality": (
        lambda: (
            samples().map(double).apply(tf.data.experimental.assert_cardinality(SAMPLES)).batch(8)
        ),
        True,
    ),
    "range": (lambda: Dataset.range(SAMPLES).map(lambda number: number + 1).batch(8), True),
    "records": (lambda: tf.data.TFRecordDataset(files("*.tfrecord")).map(decode).batch(8), True),
    "lines": (lambda: tf.data.TextLineDataset(files("*.txt")).map(tf.strings.upper).batch(8), True),
    "records of fixed length": (
        lambda: tf.data.FixedLengthRecordDataset(files("fixed"), 16).map(decode).batch(8),
        True,
    ),
    "shuffle before map": (
        lambda: samples().shuffle(9, seed=1).map(double).batch(8).repeat(2),
        True,
    ),
    "shuffle after map": (
        lambda: samples().map(double).shuffle(9, seed=1).batch(8).repeat(2),
        True,
    ),
    "shuffle once": (
        lambda: (
            samples().map(double).shuffle(9, 1, reshuffle_each_iteration=False).batch(8).repeat(2)
        ),
        True,
    ),
    "shuffle, repeat": (
        lambda: samples().map(double).shuffle(9, seed=1).repeat(2).batch(8).repeat(2),
        True,
    ),
    "shuffle, map, repeat": (
        lambda: samples().shuffle(9, seed=1).map(double).repeat(2).batch(8).repeat(2),
        True,
    ),
    "shuffle, prefetch, repeat": (
        lambda: samples().map(double).batch(4).shuffle(9, seed=1).prefetch(1).repeat(2).repeat(2),
        True,
    ),
    "shuffle of batches": (
        lambda: samples().map(double).batch(4).shuffle(9, seed=1).repeat(2),
        True,
    ),
    "rampable": (lambda: rampable(samples().map(double), 8).map(normalise), True),
    "shard": (lambda: samples().map(double).shard(2, 0).batch(4), True),
    "concatenate": (lambda: samples().concatenate(samples()).map(double).batch(8), True),
    # What needs all samples.
    "filter": (lambda: samples().map(double).filter(lambda x, y: y % 3 > 0).batch(8), False),
    "filter before map": (
        lambda: samples().filter(lambda x, y: y % 3 > 0).map(double).batch(8),
        True,
    ),
    "filter of batches": (
        lambda: samples().map(double).batch(4).filter(lambda x, y: y[0] > 3),
        False,
    ),
    "flat_map": (
        lambda: samples().map(double).flat_map(lambda x, y: Dataset.from_tensor_slices(x)).batch(8),
        False,
    ),
    "interleave": (
        lambda: Dataset.range(4).interleave(lambda number: Dataset.range(number + 3)).batch(8),
        False,
    ),
    "scan": (
        lambda: (
            Dataset.range(SAMPLES)
            .scan(tf.constant(0, tf.int64), lambda s, e: (s + e, s + e))
            .batch(8)
        ),
        False,
    ),
    "window": (
        lambda: (
            Dataset.range(SAMPLES)
            .window(3, 1, drop_remainder=True)
            .flat_map(lambda w: w.batch(3))
            .map(abs)
            .batch(8)
        ),
        False,
    ),
    "group_by_window": (
        lambda: (
            samples()
            .map(double)
            .group_by_window(lambda x, y: y % 2, lambda key, window: window.batch(4), 4)
        ),
        False,
    ),
    "sample_from_datasets": (
        lambda: (
            Dataset.sample_from_datasets([samples(), samples()], seed=1, stop_on_empty_dataset=True)
            .map(double)
            .batch(8)
        ),
        True,
    ),
    "generator": (lambda: generated().map(double).batch(8), True),
    "ignore_errors": (lambda: samples().map(double).apply(_ignore_errors).batch(8), False),
    "a function in Python": (lambda: samples().map(python_function).batch(8), False),
    "a function in Python without a state": (
        lambda: samples().map(pure_python_function).batch(8),
        True,
    ),
    # Kinds of samples.
    "dictionary": (
        lambda: (
            Dataset.from_tensor_slices({"a": X, "b": {"c": Y}})
            .map(lambda sample: {**sample, "d": sample["a"] + 1})
            .batch(8)
        ),
        True,
    ),
    "a tuple of one": (
        lambda: Dataset.from_tensor_slices((X,)).map(lambda x: (x + 1,)).batch(8),
        True,
    ),
    "strings": (
        lambda: Dataset.from_tensor_slices([f"{y}" * y for y in Y]).map(tf.strings.length).batch(8),
        True,
    ),
    "ragged samples": (lambda: Dataset.from_tensor_slices(ragged()).ragged_batch(8), False),
    "sparse batches": (lambda: Dataset.from_tensor_slices(tf.sparse.from_dense(X)).batch(8), False),
    "endless": (lambda: samples().map(double).repeat().batch(8).take(7), True),
    "fewer samples than replicas": (lambda: samples().map(double).batch(2), True),
    "one batch": (lambda: samples().map(double).batch(100), True),
    # As tutorials write it.
    "images from a folder": (
        lambda: images().map(lambda x, y: (x / 255, y)).prefetch(AUTOTUNE),
        True,
    ),
    "images, cached": (
        lambda: images(shuffle=False).cache().shuffle(10, seed=1).prefetch(AUTOTUNE).repeat(2),
        True,
    ),
    "images, shuffled and cached": (
        lambda: images().cache().shuffle(10, seed=1).prefetch(AUTOTUNE).repeat(2),
        False,
    ),
    "records of many files": (
        lambda: (
            Dataset.from_tensor_slices(files("*.tfrecord"))
            .interleave(tf.data.TFRecordDataset, cycle_length=2, num_parallel_calls=AUTOTUNE)
            .shuffle(20, seed=1)
            .map(decode, AUTOTUNE)
            .batch(8)
            .prefetch(AUTOTUNE)
        ),
        True,
    ),
    "examples": (
        lambda: (
            examples()
            .map(parse_example, AUTOTUNE)
            .cache()
            .shuffle(SAMPLES, seed=1)
            .batch(8)
            .repeat(2)
        ),
        False,  # a cached sample may go to any rank
    ),
    "text": (
        lambda: (
            tf.data.TextLineDataset(files("*.txt"))
            .map(tf.strings.split)
            .shuffle(9, seed=1)
            .padded_batch(8, [5], "-")
        ),
        True,
    ),
    "time series": (
        lambda: keras.utils.timeseries_dataset_from_array(
            X, Y, sequence_length=3, batch_size=8, shuffle=True, seed=1
        ),
        True,
    ),
    "random changes": (lambda: samples().map(noisy).batch(8), False),
    "random changes by sample": (
        lambda: samples().map(noisy_per_sample, AUTOTUNE).shuffle(9, seed=1).batch(8),
        True,
    ),
    "augment": (
        lambda: samples().shuffle(9, seed=1).apply(augment(add_noise, seed=3)).batch(8).repeat(2),
        True,
    ),
    "normalised batches": (
        lambda: samples().shuffle(SAMPLES, seed=1).batch(8).map(normalise, AUTOTUNE).prefetch(1),
        True,
    ),
}


def _ignore_errors(dataset):
    return (
        dataset.ignore_errors()
        if hasattr(dataset, "ignore_errors")
        else dataset.apply(tf.data.experimental.ignore_errors())
    )
