"""Per-rank data, with the policies FILE and OFF: each sample is trained on once, and no file is
read twice.
"""

import os
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import UnsupportedError

Dataset = tf.data.Dataset
POLICY = tf.data.experimental.AutoShardPolicy
SAMPLES_OF_FILES = (6, 2, 5, 7, 4)
FILLING_BYTES = 100_000
SAMPLES = sum(SAMPLES_OF_FILES)
BATCH = 8
EYE = np.eye(SAMPLES, dtype="float32")
FAR = np.float32([99])


def files():
    """Files of different sizes, with the same names in each rank's own folder."""
    os.makedirs("files", exist_ok=True)
    samples = iter(EYE)
    for number, count in enumerate(SAMPLES_OF_FILES):
        with tf.io.TFRecordWriter(f"files/{number}") as records:
            for _ in range(count):
                records.write(next(samples).tobytes() + bytes(FILLING_BYTES))
    return [f"files/{number}" for number in range(len(SAMPLES_OF_FILES))]


def decode(record):
    return tf.ensure_shape(
        tf.io.decode_raw(tf.strings.substr(record, 0, 4 * SAMPLES), tf.float32), [SAMPLES]
    ), FAR


def samples(own):
    return Dataset.from_tensor_slices((own, np.full((len(own), 1), FAR))).batch(4)


def by(policy, dataset):
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = policy
    return dataset.with_options(options)


def counting_model(strategy):
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((SAMPLES,)),
                keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros"),
            ]
        )
        # The gradient of a sample is -1, whatever the batch it is in, while it is far from its
        # target.
        model.compile(keras.optimizers.SGD(1.0), keras.losses.MeanAbsoluteError(reduction="sum"))
    return model


def times_seen(model):
    return model.get_weights()[0][:, 0]


def bytes_read():
    fields = dict(
        line.split(": ") for line in pathlib.Path("/proc/self/io").read_text().splitlines()
    )
    return int(fields["rchar"])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_each_file_is_read_by_one_rank():
    os.chdir(os.environ["TMPDIR"])
    strategy = tfdist.HierarchicalStrategy()
    names = files()
    readers = {
        "one after the other": Dataset.from_tensor_slices(names).flat_map(tf.data.TFRecordDataset),
        "interleaved": Dataset.from_tensor_slices(names).interleave(
            tf.data.TFRecordDataset, cycle_length=2
        ),
        "by one reader": tf.data.TFRecordDataset(names),
        "of one length": tf.data.FixedLengthRecordDataset(
            names, 4 * SAMPLES + FILLING_BYTES + 16, header_bytes=0
        ).map(lambda record: tf.strings.substr(record, 12, 4 * SAMPLES)),
        "listed": Dataset.list_files("files/*", shuffle=False).interleave(
            tf.data.TFRecordDataset, num_parallel_calls=2
        ),
    }
    of_files = sum(pathlib.Path(name).stat().st_size for name in names)
    model = counting_model(strategy)
    for reader, records in readers.items():
        model.set_weights([np.zeros((SAMPLES, 1))])
        model.fit(by(POLICY.FILE, records.map(decode).batch(BATCH)), shuffle=False, verbose=0)
        np.testing.assert_allclose(times_seen(model), 1.0, err_msg=reader)
        before = bytes_read()
        model.fit(by(POLICY.FILE, records.map(decode).batch(BATCH)), shuffle=False, verbose=0)
        read = strategy.gather(tf.constant([bytes_read() - before]), axis=0).numpy().sum()
        assert of_files <= read <= 1.05 * of_files, reader


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_wrong_use_of_a_policy_is_reported():
    os.chdir(os.environ["TMPDIR"])
    strategy = tfdist.HierarchicalStrategy()
    names = files()
    for listed, facts in (
        (names[:1], {"files": 1, "ranks": 2}),
        (names[strategy.rank :], {"different_file_lists": 2}),
    ):
        with refused(UnsupportedError, **facts):
            counting_model(strategy).fit(
                by(POLICY.FILE, tf.data.TFRecordDataset(listed).map(decode).batch(4)),
                shuffle=False,
                verbose=0,
            )
    check_the_same_data_on_all_ranks_is_refused(strategy)


@pytest.mark.essential
@on_ranks(Layout(3, 1, "mpi"))
def test_ranks_may_have_more_samples_than_others():
    strategy = tfdist.HierarchicalStrategy()
    cut = [0, 15, 18, SAMPLES] if strategy.size == 3 else [0, 18, SAMPLES]
    own = EYE[cut[strategy.rank] : cut[strategy.rank + 1]]
    model = counting_model(strategy)
    model.fit(by(POLICY.OFF, samples(own)), epochs=2, shuffle=False, verbose=0)
    np.testing.assert_allclose(times_seen(model), 2.0)


def check_the_same_data_on_all_ranks_is_refused(strategy):
    with pytest.raises(UnsupportedError, match="all ranks have the same"):
        counting_model(strategy).fit(by(POLICY.OFF, samples(EYE)), shuffle=False, verbose=0)
    model = counting_model(tfdist.HierarchicalStrategy(check_input="off"))
    model.fit(by(POLICY.OFF, samples(EYE)), shuffle=False, verbose=0)
    np.testing.assert_allclose(times_seen(model), 2.0)


def from_function(strategy, dataset):
    return strategy.distribute_datasets_from_function(lambda context: dataset)


def generated(rows):
    """The pipeline is the same for any rows, and so are the labels."""
    signature = tf.TensorSpec([SAMPLES]), tf.TensorSpec([1], tf.int32)
    pairs = [(row, [99 + number % 2]) for number, row in enumerate(rows)]
    return Dataset.from_generator(lambda: iter(pairs), output_signature=signature).batch(4)


@on_ranks(Layout(2, 1, "mpi"))
def test_a_function_that_does_not_shard_is_refused():
    os.chdir(os.environ["TMPDIR"])
    strategy = tfdist.HierarchicalStrategy()
    with refused(UnsupportedError, ranks=2, same="pipeline"):
        from_function(strategy, samples(EYE).shuffle(4))

    def augment(number, _):
        return tf.random.uniform([3], seed=strategy.rank), tf.argmax(number)

    records = tf.data.TFRecordDataset(files()).map(decode).map(augment).repeat().batch(32)
    with refused(UnsupportedError, same="first batch"):
        next(iter(from_function(strategy, records)))
    if KERAS_3:  # the `fit` of Keras 2 reads within a `tf.function`
        data = from_function(strategy, generated(EYE))
        with refused(UnsupportedError, same="first batch"):
            counting_model(strategy).fit(data, steps_per_epoch=2, shuffle=False, verbose=0)
    next(iter(from_function(tfdist.HierarchicalStrategy(check_input="off"), samples(EYE))))


@on_ranks(Layout(2, 1, "mpi"))
def test_a_function_may_give_constant_data_or_shard_out_of_sight():
    strategy = tfdist.HierarchicalStrategy()
    own = EYE[strategy.rank :: 2]
    offset = tf.Variable(float(strategy.rank))

    def look_up(index):
        return tf.numpy_function(lambda index: own[index], [index], tf.float32, stateful=False)

    ragged = tf.ragged.constant([[strategy.rank], [2, 3]])
    for dataset in (
        samples(own),
        samples(np.ones_like(EYE)),
        Dataset.from_tensors((EYE, EYE)).repeat().prefetch(1),
        Dataset.range(8).map(lambda _: EYE[0]).batch(4),
        Dataset.range(8).map(lambda _: EYE[0]).batch(1),
        Dataset.from_tensor_slices(EYE).batch(4).map(lambda x: tf.split(x, 2)[strategy.rank]),
        generated(own),
        Dataset.range(8).map(look_up).batch(4),
        samples(EYE).map(lambda x, y: (x + offset, y)),
        Dataset.from_tensor_slices((ragged, [0, 1])).batch(2),
        tf.function(lambda: samples(own), autograph=False)(),
    ):
        next(iter(from_function(strategy, dataset)))
