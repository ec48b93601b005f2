"""Data that each rank reads for itself, by the policies FILE and OFF: each row is trained on once, and no file is read twice."""

import logging
import os
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.harness import Layout, on_ranks

Dataset = tf.data.Dataset
POLICY = tf.data.experimental.AutoShardPolicy
ROWS_OF_FILES, FILLING_BYTES = (6, 2, 5, 7, 4), 100_000
ROWS, BATCH = sum(ROWS_OF_FILES), 8
EYE, FAR = np.eye(ROWS, dtype="float32"), np.float32([99])


def files():
    """Of other sizes; the same names on all ranks, in a folder of each rank's own."""
    os.makedirs("files", exist_ok=True)
    rows = iter(EYE)
    for number, count in enumerate(ROWS_OF_FILES):
        with tf.io.TFRecordWriter(f"files/{number}") as records:
            for _ in range(count):
                records.write(next(rows).tobytes() + bytes(FILLING_BYTES))
    return [f"files/{number}" for number in range(len(ROWS_OF_FILES))]


def decode(record):
    return tf.ensure_shape(tf.io.decode_raw(tf.strings.substr(record, 0, 4 * ROWS), tf.float32), [ROWS]), FAR


def rows(own):
    return Dataset.from_tensor_slices((own, np.full((len(own), 1), FAR))).batch(4)


def by(policy, dataset):
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = policy
    return dataset.with_options(options)


def counting_model(strategy):
    with strategy.scope():
        model = keras.Sequential([keras.Input((ROWS,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
        # The gradient of a row is -1, whatever the batch it is in, while it is far from its target.
        model.compile(keras.optimizers.SGD(1.0), keras.losses.MeanAbsoluteError(reduction="sum"))
    return model


def times_seen(model):
    return model.get_weights()[0][:, 0]


def bytes_read():
    fields = dict(line.split(": ") for line in pathlib.Path("/proc/self/io").read_text().splitlines())
    return int(fields["rchar"])


@on_ranks(Layout(2, 1, "mpi"), Layout(2, 2, "mpi"))
def test_each_file_is_read_by_one_rank():
    os.chdir(os.environ["TMPDIR"])
    strategy, names = tfdist.HierarchicalStrategy(), files()
    readers = {
        "one after the other": Dataset.from_tensor_slices(names).flat_map(tf.data.TFRecordDataset),
        "interleaved": Dataset.from_tensor_slices(names).interleave(tf.data.TFRecordDataset, cycle_length=2),
        "by one reader": tf.data.TFRecordDataset(names),
        "of one length": tf.data.FixedLengthRecordDataset(names, 4 * ROWS + FILLING_BYTES + 16, header_bytes=0).map(
            lambda record: tf.strings.substr(record, 12, 4 * ROWS)
        ),
        "listed": Dataset.list_files("files/*", shuffle=False).interleave(tf.data.TFRecordDataset, num_parallel_calls=2),
    }
    of_files = sum(pathlib.Path(name).stat().st_size for name in names)
    for reader, records in readers.items():
        model = counting_model(strategy)
        model.fit(by(POLICY.FILE, records.map(decode).batch(BATCH)), shuffle=False, verbose=0)
        np.testing.assert_allclose(times_seen(model), 1.0, err_msg=reader)
        before = bytes_read()
        model.fit(by(POLICY.FILE, records.map(decode).batch(BATCH)), shuffle=False, verbose=0)
        read = strategy.gather(tf.constant([bytes_read() - before]), axis=0).numpy().sum()
        assert of_files <= read <= 1.05 * of_files, reader


@on_ranks(Layout(2, 1, "mpi"))
def test_files_that_cannot_be_shared():
    os.chdir(os.environ["TMPDIR"])
    strategy, names = tfdist.HierarchicalStrategy(), files()
    for listed, message in ((names[:1], "Received: 1 files, 2 ranks"), (names[strategy.rank :], "other files on some ranks")):
        with pytest.raises(ValueError, match=message):
            counting_model(strategy).fit(
                by(POLICY.FILE, tf.data.TFRecordDataset(listed).map(decode).batch(4)), shuffle=False, verbose=0
            )


@on_ranks(Layout(2, 1, "mpi"), Layout(3, 1, "horovod"))
def test_ranks_may_have_more_rows_than_others():
    strategy = tfdist.HierarchicalStrategy()
    cut = [0, 15, 18, ROWS] if strategy.size == 3 else [0, 18, ROWS]
    own = EYE[cut[strategy.rank] : cut[strategy.rank + 1]]
    model = counting_model(strategy)
    model.fit(by(POLICY.OFF, rows(own)), epochs=2, shuffle=False, verbose=0)
    np.testing.assert_allclose(times_seen(model), 2.0)


@on_ranks(Layout(2, 1, "mpi"))
def test_the_same_data_on_all_ranks_is_said():
    warnings = []
    handler = logging.Handler()
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("tfdist").addHandler(handler)
    strategy = tfdist.HierarchicalStrategy()
    model = counting_model(strategy)
    model.fit(by(POLICY.OFF, rows(EYE)), shuffle=False, verbose=0)
    np.testing.assert_allclose(times_seen(model), 2.0)
    assert any("all ranks seem to be given the same rows" in each for each in warnings) == strategy.is_chief
