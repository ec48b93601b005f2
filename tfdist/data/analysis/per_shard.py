"""The wrapper behind `tfdist.data.per_shard`, which lets a function of batches run on shards."""

from collections.abc import Callable

import tensorflow as tf

from tfdist.data.batches import count_samples


class PerShard:
    """A function for `map` that combines samples, and need not see the whole batch."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function

    def __call__(self, *batch: object) -> object:
        result = self._function(*batch)
        before, after = count_samples(batch), count_samples(result)
        if before is not None and after is not None:
            message = "A function of tfdist.data.per_shard must keep the number of samples."
            tf.debugging.assert_equal(tf.cast(after, tf.int64), tf.cast(before, tf.int64), message)
        return result
