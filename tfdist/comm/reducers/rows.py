"""Lays out a tensor that is split by rows as a matrix with one flat shard for each rank.

```
5 rows on 2 ranks     a b | c d e     matrix    a b .     shards are padded to the longest,
                                                c d e     with values that nobody reads
```

Each function adds the same few operations to a graph, for any number of ranks.
"""

import math

import numpy as np
import tensorflow as tf

from tfdist.plans.shards import split_rows


def to_shards(tensor: tf.Tensor, ranks: int) -> tf.Tensor:
    """Returns the matrix of all shards, on the tensor's device."""
    num_rows = tensor.shape[0]
    with tf.device(tensor.device):
        if num_rows % ranks:
            indices, _ = _padded_rows(num_rows, ranks)
            tensor = tf.gather(tensor, indices)
        return tf.reshape(tensor, [ranks, -1])


def from_shards(shards: tf.Tensor, shape: tf.TensorShape) -> tf.Tensor:
    """Undoes `to_shards`, given the tensor's shape."""
    with tf.device(shards.device):
        padded = tf.reshape(shards, [-1, *shape[1:]])
        if padded.shape == shape:
            return padded
        _, is_real = _padded_rows(shape[0], shards.shape[0])
        return tf.gather(padded, np.flatnonzero(is_real))


def pad_shard(rows: tf.Tensor, shape: tf.TensorShape, ranks: int) -> tf.Tensor:
    """Returns the flat shard that holds one rank's rows of a tensor of this shape."""
    missing = math.ceil(shape[0] / ranks) - rows.shape[0]
    with tf.device(rows.device):
        if missing:
            rows = tf.concat([rows, tf.zeros([missing, *shape[1:]], rows.dtype)], 0)
        return tf.reshape(rows, [-1])


def unpad_shard(shard: tf.Tensor, shape: tf.TensorShape, ranks: int, rank: int) -> tf.Tensor:
    """Undoes `pad_shard`."""
    rows = split_rows(shape[0], ranks)[rank]
    count = rows.stop - rows.start
    with tf.device(shard.device):
        padded = tf.reshape(shard, [-1, *shape[1:]])
        return padded if padded.shape[0] == count else padded[:count]


def _padded_rows(num_rows: int, ranks: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns two arrays with an entry for each row of the padded shards.

    The first holds the row's index in the tensor, and the second is False where the row is padding.
    """
    bounds = np.array([(rows.start, rows.stop) for rows in split_rows(num_rows, ranks)], np.int64)
    indices = bounds[:, :1] + np.arange(math.ceil(num_rows / ranks))
    is_real = indices < bounds[:, 1:]
    return np.where(is_real, indices, 0).ravel(), is_real.ravel()
