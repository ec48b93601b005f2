"""Datasets whose batch size can change, and random changes of rows."""

from collections.abc import Callable
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist.arguments import check_number
from tfdist.data.datasets.chain import sources
from tfdist.state.host_variable import host_variable

_ONE_TO_ONE = ("MapDataset", "ParallelMapDataset", "PrefetchDataset", "OptionsDataset")


def rampable(dataset: tf.data.Dataset, batch_size: int) -> tf.data.Dataset:
    """Batches rows by a size that `BatchSizeRamp` may change from epoch to epoch.

    Shuffle before it; `map` and `prefetch` may follow. The last batch of an epoch may be smaller.

    Args:
        dataset: Its elements are rows.
        batch_size: The first global batch size, 1 or more.

    Returns:
        The dataset of batches.

    Raises:
        ValueError: If the batch size is no whole number of 1 or more.

    Example:
        >>> batches = rampable(tf.data.Dataset.range(8), 2)
        >>> [len(batch) for batch in batches]
        [2, 2, 2, 2]
        >>> _ = batches.tfdist_ramp.size.assign(5)
        >>> [len(batch) for batch in batches]
        [5, 3]
    """
    check_number("batch_size", batch_size, lambda n: isinstance(n, int) and n >= 1, "a whole number of rows, 1 or more")
    ramp = Ramp(host_variable(batch_size, tf.int64), batch_size, int(dataset.cardinality()))
    batches = ramp.batch(dataset)
    batches.tfdist_ramp = ramp
    return batches


def augment(function: Callable[..., Any], seed: int) -> Callable[[tf.data.Dataset], tf.data.Dataset]:
    """Changes each row at random, in the same way on any number of ranks.

    ```
    draw of a row = f(seed, epoch, number of the row)
    ```

    Functions that draw from a generator with a state, as `tf.random.uniform` and Keras's layers do, draw in the order in which they
    are called: there all ranks must call them for all rows. These are called for a rank's own rows.

    Args:
        function: Takes a row, as `map` hands it over, and `seed=`, two whole numbers for TensorFlow's stateless functions.
        seed: Another one gives other changes.

    Returns:
        What to give to `dataset.apply`, before `batch`.

    Example:
        >>> def flip(image, label, seed):
        ...     return tf.image.stateless_random_flip_left_right(image, seed), label
        >>> images = tf.data.Dataset.from_tensor_slices((np.ones((4, 8, 8, 3)), np.ones(4)))
        >>> batches = images.apply(augment(flip, seed=1)).batch(2)
    """

    def apply(dataset: tf.data.Dataset) -> tf.data.Dataset:
        is_tuple = type(dataset.element_spec) is tuple

        def call(row: Any, draw: Any) -> Any:
            return function(*(row if is_tuple else (row,)), seed=tf.stack([draw, seed]))

        draws = tf.data.Dataset.random(seed, rerandomize_each_iteration=True)
        return tf.data.Dataset.zip((dataset, draws)).map(call, tf.data.AUTOTUNE)

    return apply


class Ramp(NamedTuple):
    """The batch size of a rampable dataset."""

    size: Any  # the variable
    first: int  # the first size
    rows: int  # those of an epoch; below 0 if that is not known

    def batch(self, rows: tf.data.Dataset) -> tf.data.Dataset:
        """Batches of the size that the variable has when each begins."""
        return rows.group_by_window(
            key_func=lambda *row: tf.zeros([], tf.int64),
            reduce_func=lambda key, window: window.batch(self.size),
            window_size_func=lambda key: self.size.read_value(),
        )

    @property
    def steps(self) -> int | None:
        """The batches of an epoch."""
        return -(-self.rows // int(self.size.numpy())) if self.rows >= 0 else None


def steps_of(dataset: Any) -> int | None:
    """The batches in an epoch of a rampable dataset, where they can be counted, else None."""
    for inner in sources(dataset):
        if hasattr(inner, "tfdist_ramp"):
            return inner.tfdist_ramp.steps
        if not any(name in type(inner).__name__ for name in _ONE_TO_ONE):
            return None
    return None
