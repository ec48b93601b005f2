"""Public dataset transformations: a changing batch size, augmentation, and caches."""

import os
from collections.abc import Callable

import tensorflow as tf

from tfdist.arguments import check_number
from tfdist.comm.tensors import host_variable
from tfdist.data.analysis.chain import sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.analysis.per_shard import PerShard
from tfdist.data.analysis.ramp import Ramp
from tfdist.data.caches.cache_files import stating_path
from tfdist.errors import ArgumentTypeError

_ONE_TO_ONE = ("MapDataset", "ParallelMapDataset", "PrefetchDataset", "OptionsDataset")


def rampable(dataset: tf.data.Dataset, batch_size: int) -> tf.data.Dataset:
    """Batches samples by a size that `BatchSizeRamp` may change from epoch to epoch.

    Shuffle and cache before it; `map` and `prefetch` may follow. The last batch of an epoch may be
    smaller.

    Args:
        dataset: An unbatched dataset.
        batch_size: The first global batch size, 1 or more.

    Returns:
        The dataset of batches.

    Raises:
        ValueError: If the batch size is not an integer of 1 or more.

    Example:
        >>> batches = rampable(tf.data.Dataset.range(8), 2)
        >>> [len(batch) for batch in batches]
        [2, 2, 2, 2]
        >>> _ = batches.tfdist_ramp.size.assign(5)
        >>> [len(batch) for batch in batches]
        [5, 3]
    """
    check_number(
        "batch_size", batch_size, lambda n: isinstance(n, int) and n >= 1, "an integer, 1 or more"
    )
    ramp = Ramp(host_variable(batch_size, tf.int64), batch_size, int(dataset.cardinality()))
    batches = ramp.batch(dataset)
    DatasetInfo(batches).ramp = ramp
    return batches


def augment(
    function: Callable[..., object], seed: int
) -> Callable[[tf.data.Dataset], tf.data.Dataset]:
    """Augments each sample at random, with the same result on any number of ranks.

    ```
    seed of a sample = f(seed, epoch, index of the sample)
    ```

    Stateful random ops, such as `tf.random.uniform` and Keras's layers, draw in the order of their
    calls, so they are reproducible only if every rank applies them to all samples. With a seed for
    each sample, a rank needs to apply `function` only to its own samples.

    Args:
        function: Takes a sample, as `map` passes it, and `seed=`, two integers for TensorFlow's
            stateless random ops.
        seed: The base seed of the augmentations.

    Returns:
        The argument for `dataset.apply`, before `batch`.

    Example:
        >>> def flip(image, label, seed):
        ...     return tf.image.stateless_random_flip_left_right(image, seed), label
        >>> images = tf.data.Dataset.from_tensor_slices((np.ones((4, 8, 8, 3)), np.ones(4)))
        >>> batches = images.apply(augment(flip, seed=1)).batch(2)
    """

    def apply(dataset: tf.data.Dataset) -> tf.data.Dataset:
        is_tuple = type(dataset.element_spec) is tuple

        def call(sample: tuple[object, ...], draw: tf.Tensor) -> object:
            return function(*(sample if is_tuple else (sample,)), seed=tf.stack([draw, seed]))

        draws = tf.data.Dataset.random(seed, rerandomize_each_iteration=True)
        return tf.data.Dataset.zip((dataset, draws)).map(call, tf.data.AUTOTUNE)

    return apply


def per_shard(function: Callable[..., object]) -> Callable[..., object]:
    """States that a function for a `map` after `batch` may run on each shard of a batch.

    A function that combines samples, as MixUp and CutMix do, normally makes every rank decode the
    whole global batch. Wrapped in `per_shard`, it combines only samples of the same rank, with that
    rank's own random numbers, so the result depends on the number of ranks. In one process, nothing
    changes.

    Args:
        function: Takes a batch of any size, as `map` passes it, and returns as many samples. The
            shard of a short last batch may be empty.

    Returns:
        The argument for `dataset.map`.

    Raises:
        TypeError: If `function` cannot be called.

    Example:
        >>> def mix(images, labels):
        ...     return 0.8 * images + 0.2 * images[::-1], 0.8 * labels + 0.2 * labels[::-1]
        >>> images = tf.data.Dataset.from_tensor_slices((np.ones((4, 8, 8, 3)), np.eye(4)))
        >>> batches = images.batch(2).map(per_shard(mix), tf.data.AUTOTUNE)
    """
    if not callable(function):
        raise ArgumentTypeError(
            "`per_shard` takes the function of a `map`: write `batches.map(per_shard(function))`.",
            function=type(function).__name__,
        )
    return PerShard(function)


def cache(
    filename: str | os.PathLike[str], *, per_rank: bool
) -> Callable[[tf.data.Dataset], tf.data.Dataset]:
    """Caches in a file as `Dataset.cache` does, and states whether its path is this rank's own.

    Args:
        filename: The path of the cache.
        per_rank: True if each rank passes a different path, which is then used unchanged. False if
            all ranks pass the same path; as with `Dataset.cache`, rank 1 of 4 then writes
            `filename.rank1of4`.

    Returns:
        The argument for `dataset.apply`.

    Raises:
        TypeError: If `per_rank` is no bool.
        ValueError: When it is applied with `per_rank=True`, if another rank has claimed the file.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     numbers = tf.data.Dataset.range(3).apply(cache(f"{folder}/v1", per_rank=False))
        ...     [int(number) for number in numbers]
        [0, 1, 2]
    """
    if not isinstance(per_rank, bool):
        raise ArgumentTypeError("`per_rank` must be True or False.", per_rank=per_rank)

    def apply(dataset: tf.data.Dataset) -> tf.data.Dataset:
        with stating_path(is_own=per_rank):
            return dataset.cache(os.fspath(filename))

    return apply


def steps_of(dataset: tf.data.Dataset) -> int | None:
    """Returns the number of batches in an epoch of a rampable dataset; None if it is unknown."""
    for inner in sources(dataset):
        if DatasetInfo.ramp.is_set(inner):
            return DatasetInfo(inner).ramp.steps
        if type(inner).__name__.lstrip("_") not in _ONE_TO_ONE:
            break
    return None
