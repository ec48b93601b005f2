"""A dataset of the records of TFRecord files, each of which is read by its offset."""

from __future__ import annotations

import functools
import numbers
from collections.abc import Callable, Iterable

import tensorflow as tf

from tfdist._compat.patches import Patch, patch
from tfdist.data.analysis.chain import sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.checks.fingerprint import fingerprint_of
from tfdist.data.datasets.rebuild import no_autograph
from tfdist.data.tfrecords.files import FRAMING_BYTES, Index, list_paths, Path
from tfdist.data.tfrecords.index import build_index
from tfdist.data.tfrecords.positions import key_source, number_at, PermutationDataset
from tfdist.errors import ArgumentTypeError, InvalidArgumentError, UsageError

_READS_AT_ONCE = 16  # AUTOTUNE stops at the number of cores, too few to hide latency
_STRINGS = {"output_types": [tf.string], "output_shapes": [[]]}
_UNREADABLE = (
    "is damaged, or has changed since `records` indexed it. TensorFlow has logged the cause. "
    "Offset:"
)


def records(
    files: Path | Iterable[Path], shuffle: bool = False, seed: int | None = None
) -> tf.data.Dataset:
    """Reads TFRecord files so that each rank reads only its own records.

    This works with any number of files. The order is the same in one process and on any number of
    ranks. The ranks index the files together, so every rank must call this, except within
    `chief_first`.

    Args:
        files: A pattern, whose matches are sorted, or a list of paths. The files must be
            uncompressed, and must not change. They may hold 100 million records in all.
        shuffle: Whether each pass is a new permutation of all records. It needs no buffer.
        seed: The seed of these permutations, as for `Dataset.shuffle`.

    Returns:
        A dataset of serialized records, of known length.

    Raises:
        TypeError: If an argument has another type.
        ValueError: If no file matches, or one is compressed, truncated, unreadable or in a bucket.
            At the start of a pass, if a file has changed.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     with tf.io.TFRecordWriter(f"{folder}/train-0") as writer:
        ...         for text in (b"a", b"b", b"c"):
        ...             writer.write(text)
        ...     dataset = records(f"{folder}/train-*", shuffle=True)
        ...     len(dataset), sorted(dataset.as_numpy_iterator())
        (3, [b'a', b'b', b'c'])
    """
    if not isinstance(shuffle, bool):
        raise ArgumentTypeError(
            "`shuffle` must be True or False: there is no buffer.", shuffle=shuffle
        )
    if seed is not None and not isinstance(seed, numbers.Integral):
        raise ArgumentTypeError("`seed` must be an integer or None.", seed=seed)
    if seed is not None and not shuffle:
        raise InvalidArgumentError("A `seed` needs `shuffle=True`.", seed=seed)
    if not tf.executing_eagerly():
        raise UsageError(
            "Call `records` once with all files, not within `interleave` or a `tf.function`."
        )

    index = build_index(list_paths(files.numpy() if isinstance(files, tf.Tensor) else files))
    check_files_before_passes()
    with tf.device("CPU:0"):
        source = key_source() if shuffle else tf.data.Dataset.range(index.num_records)
        DatasetInfo(source).index = index
        # Ranks read different records, so they compare the names and offsets instead.
        DatasetInfo(source).lookups = [int(fingerprint_of(tf.constant(index.paths)))]
        positions = source
        if shuffle:
            positions = PermutationDataset(source.shuffle(len(source), seed), index.num_records)
        dataset = positions.map(_reader(index, shuffle), _READS_AT_ONCE, deterministic=True)
    DatasetInfo(dataset).reads_records = True
    return dataset


def _reader(index: Index, is_permuted: bool) -> Callable[[tf.Tensor], tf.Tensor]:
    paths = tf.constant(index.paths)
    file_starts = tf.constant(index.file_starts, tf.int64)
    bounds = tf.constant(index.bounds, tf.int64)

    @no_autograph
    def read(position: tf.Tensor) -> tf.Tensor:
        number = number_at(position, index.num_records) if is_permuted else position
        start, end = tf.unstack(tf.gather(bounds, tf.stack([number, number + 1])))
        file = tf.squeeze(tf.searchsorted(file_starts, tf.expand_dims(start, 0), "right")) - 1
        return _read_at(tf.gather(paths, file), start - tf.gather(file_starts, file), end - start)

    return read


def _read_at(path: tf.Tensor, offset: tf.Tensor, size: tf.Tensor) -> tf.Tensor:
    """Reads one record, with an error that names the file; TensorFlow's errors would not."""
    stored = tf.raw_ops.TFRecordDatasetV2(
        filenames=path, compression_type="", buffer_size=size, byte_offsets=offset
    )
    # If the read fails, fall back to an empty string. `concatenate` would retry a missing file for
    # ever.
    attempts = tf.raw_ops.DirectedInterleaveDataset(
        selector_input_dataset=tf.data.Dataset.range(2)._variant_tensor,
        data_input_datasets=[stored, tf.data.Dataset.from_tensors(b"")._variant_tensor],
        **_STRINGS,
    )
    results = tf.raw_ops.IgnoreErrorsDataset(input_dataset=attempts, log_warning=True, **_STRINGS)
    first = tf.raw_ops.TakeDataset(input_dataset=results, count=1, **_STRINGS)
    (record,) = tf.raw_ops.DatasetToSingleElement(dataset=first, **_STRINGS)
    is_whole = tf.cast(tf.strings.length(record), tf.int64) + FRAMING_BYTES == size
    check = tf.raw_ops.Assert(condition=is_whole, data=[path, _UNREADABLE, offset])
    with tf.control_dependencies([check]):
        return tf.identity(record)


def check_files(dataset: tf.data.Dataset) -> None:
    """Raises if a file of a `records` dataset has changed since this rank indexed it."""
    for source in filter(DatasetInfo.index.is_set, sources(dataset)):
        for file in DatasetInfo(source).index.watched:
            file.check_unchanged()


@patch(
    "The offsets of `records` are right only as long as its files stay as they were.",
    targets={"tf.data.Dataset": ["__iter__"]},
)
def check_files_before_passes(patch: Patch) -> None:
    """Makes each new iterator check the files that it will read by offset."""
    create = tf.data.Dataset.__iter__

    @functools.wraps(create)
    def check_and_create(self: tf.data.Dataset) -> tf.data.Iterator:
        check_files(self)
        return create(self)

    patch.set(tf.data.Dataset, "__iter__", check_and_create)
