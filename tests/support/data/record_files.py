"""TFRecord files of numbered records, and the bytes that a process reads of them."""

import os

import keras
import numpy as np
import tensorflow as tf

from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World


def write_records(folder, *counts, padding=0, name="part"):
    """Writes consecutive ids into files of these lengths; records differ in size."""
    paths = [os.path.join(folder, f"{name}-{number:04d}") for number in range(len(counts))]
    for path, count, end in zip(paths, counts, np.cumsum(counts), strict=True):
        with tf.io.TFRecordWriter(path) as writer:
            for sample in range(end - count, end):
                writer.write(b"%08d" % sample + bytes(padding + sample % 3))
    return paths


def shared_records(strategy, *counts, **arguments):
    """Has rank 0 write them into the job's folder."""
    return strategy.broadcast_object(
        write_records(os.getcwd(), *counts, **arguments) if strategy.is_chief else None
    )


def id_of(record):
    return tf.strings.to_number(tf.strings.substr(record, 0, 8), tf.int64)


def ids_of(records):
    return [int(record[:8]) for record in records.as_numpy_iterator()]


def size_of(paths):
    return sum(map(os.path.getsize, paths))


def bytes_read():
    with open("/proc/self/io") as counts:
        return int(counts.readline().split()[1])


class BytesByEpoch(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.totals = []

    def on_epoch_end(self, epoch, logs=None):
        self.totals.append(bytes_read())

    @property
    def last(self):
        """The first epoch also imports modules."""
        return self.totals[-1] - self.totals[-2]


def simulated(rank, size):
    """A rank of a job with eight to a host."""
    return World(rank, Topology(tuple(str(other // 8) for other in range(size)), (1,) * size))
