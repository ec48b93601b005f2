"""All-gathers the slices of several tables in two messages: one of keys, and one of rows."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.gather import Gather
from tfdist.comm.tensors import with_lengths


class FusedGather:
    """Gathers the keys of each table, and then rows that correspond to them.

    ```
    received   rank 0: a0 b0   rank 1: a1 b1
    returned   table a: a0 a1  table b: b0 b1
    ```

    The constructor is a collective: every rank must call it. The number of ranks may change, so it
    never becomes a constant of the graph. The class avoids `tf.where` and `tf.dynamic_partition`,
    whose consumers XLA would not compile.

    Attributes:
        keys: For each table, the keys of all ranks.
    """

    def __init__(self, keys: Sequence[tf.Tensor], gather: Gather) -> None:
        self._gather = gather
        with tf.device("CPU:0"):
            dtype = tf.int32 if all(own.dtype == tf.int32 for own in keys) else tf.int64
            # A sentinel after each table's keys saves a message for their lengths.
            end = tf.constant([dtype.min], dtype)
            parts = []
            for own in keys:
                # XLA tolerates invalid indices, which must not be taken for the sentinel.
                parts += [tf.maximum(tf.cast(own, dtype), dtype.min + 1), end]
            received = gather(tf.concat(parts, 0))
            is_end = tf.cast(tf.equal(received, end), tf.int64)
            lengths = tf.math.segment_sum(1 - is_end, tf.cumsum(is_end, exclusive=True))
            lengths = tf.reshape(lengths, [-1, len(keys)])  # by rank and table
            self._rank_lengths = tf.reduce_sum(lengths, 1)
            self._table_lengths = tf.reduce_sum(lengths, 0)
            self._row_order = _order_by_table(lengths, gap=0)
            self.keys = self._split(tf.gather(received, _order_by_table(lengths, gap=1)), keys)

    def rows(self, rows: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns, for each table, the rows of all ranks.

        The rows of all tables must have the same shape and dtype.

        This is a collective: every rank must call it.
        """
        received = self._gather(with_lengths(tf.concat(list(rows), 0), self._rank_lengths))
        if len(rows) == 1:
            return [received]
        return self._split(tf.gather(received, self._row_order), rows)

    def _split(self, ordered: tf.Tensor, like: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        parts = tf.split(ordered, self._table_lengths, num=len(like))
        results = []
        for part, own in zip(parts, like, strict=True):
            part.set_shape(tf.TensorShape([None]).concatenate(own.shape[1:]))
            results.append(tf.cast(part, own.dtype))
        return results


def _order_by_table(lengths: tf.Tensor, gap: int) -> tf.Tensor:
    """Returns the positions that sort a message by table; `gap` elements follow each part."""
    starts = tf.cumsum(tf.reshape(lengths + gap, [-1]), exclusive=True)
    starts = tf.transpose(tf.reshape(starts, tf.shape(lengths)))
    limits = starts + tf.transpose(lengths)
    return tf.ragged.range(tf.reshape(starts, [-1]), tf.reshape(limits, [-1])).flat_values
