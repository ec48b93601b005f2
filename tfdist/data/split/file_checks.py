"""Checks that ranks which read the same files find the same contents in them.

Where several ranks read one file, each keeps some records and relies on the others to keep the
rest. If their copies of the file differ, records are silently lost or repeated. Hashing all data
would be slow, so ranks compare a checksum of a few records of a few files.
"""

import contextlib
import functools
import os
import zlib
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.data.analysis.chain import call_mapped, has_state, read_chain
from tfdist.data.checks.fingerprint import fingerprint_of
from tfdist.data.datasets.reapply import reapply
from tfdist.data.sharding_plan import Node
from tfdist.data.split.selection import gather
from tfdist.data.table import Split, TRANSFORMATIONS

_NUM_FILES = 8
_NUM_RECORDS = 2  # of each file
_KEEP_ELEMENTS = ("assert_cardinality", "cache", "options", "prefetch", "repeat", "shuffle")


def sample_files(shared: list[Node]) -> Callable[[], int]:
    """Returns a function that hashes the sizes and first records of some files of `shared`.

    `shared` holds the transformations that several ranks run on the same elements. The function
    reads copies of them without shuffles and caches, so it advances no shuffle and fills no cache.
    """
    nodes = [node for last in shared for node in _with_implementations(last)]
    samples = [sample for node in nodes for sample in _samples_of(node)]

    def checksum() -> int:
        # Reread only if a file may have changed: opening the readers takes longer than an epoch
        # over a small cache.
        versions = [_version_of(name) for names, _ in samples for name in names]
        if not all(versions) or not all(names for names, _ in samples):
            read.cache_clear()
        return read(tuple(versions))

    @functools.lru_cache(maxsize=1)
    def read(versions: object) -> int:
        found = []
        for names, records in samples:
            # A file may be gone once it is cached, or have a record that `ignore_errors` drops.
            with contextlib.suppress(tf.errors.OpError):
                found += [int(fingerprint) for fingerprint in records]
            found += map(_size_of, names)
        return zlib.crc32(repr(found).encode())

    return checksum


def _with_implementations(last: Node) -> list[Node]:
    wrapped = [node.dataset._impl for node in last.walk() if hasattr(node.dataset, "_impl")]
    return [*last.walk(), *(read_chain(dataset, is_batched=False) for dataset in wrapped)]


def _samples_of(node: Node) -> list[tuple[list[bytes], tf.data.Dataset]]:
    """Returns the paths of some files that a transformation reads, and hashes of their records.

    The result is a list of one such pair. It is empty if the transformation reads no files, or if
    they cannot be sampled.
    """
    if node.kind == "csv":
        names = np.ravel(node.dataset._filenames)[:_NUM_FILES].tolist()
        return [(names, _fingerprints(node.dataset))]
    is_reader = TRANSFORMATIONS[node.kind].split is Split.READER
    if not is_reader or not hasattr(node.dataset, "_map_func") or has_state(node.dataset):
        return []
    files = _some_elements(node.inputs[0])
    if files is None:
        return []
    is_tuple = type(files.element_spec) is tuple
    records = files.flat_map(
        lambda *file: _fingerprints(call_mapped(node.dataset, file if is_tuple else file[0]))
    )
    paths = []
    with contextlib.suppress(tf.errors.OpError):
        if files.element_spec == tf.TensorSpec([], tf.string):
            paths = list(files.as_numpy_iterator())
    return [(paths, records)]


def _fingerprints(records: tf.data.Dataset) -> tf.data.Dataset:
    return records.take(_NUM_RECORDS).map(lambda *record: fingerprint_of(record))


def _some_elements(node: Node) -> tf.data.Dataset | None:
    """Returns a few evenly spaced elements of a file list; None if they cannot be indexed."""
    if node.kind in _KEEP_ELEMENTS:
        return _some_elements(node.inputs[0])
    if node.kind in ("filter", "map", "skip", "take"):
        upstream = _some_elements(node.inputs[0])
        return reapply(node, upstream) if upstream is not None and node.kind == "map" else upstream
    length = int(node.dataset.cardinality())
    is_dense = all(isinstance(s, tf.TensorSpec) for s in tf.nest.flatten(node.dataset.element_spec))
    if node.kind not in ("range", "tensor_slice") or length <= 0 or not is_dense:
        return None
    return gather(node, np.unique(np.linspace(0, length - 1, _NUM_FILES).astype(np.int64)))


def _version_of(path: bytes) -> tuple[int, ...]:
    """Returns numbers that change when a local file is written; () if the path is no local file."""
    if not os.path.isfile(path):
        return ()
    status = os.stat(path)
    return status.st_ino, status.st_size, status.st_ctime_ns


def _size_of(path: bytes) -> int:
    try:
        return int(tf.io.gfile.stat(path).length)
    except (tf.errors.OpError, ValueError):  # the string is no path
        return -1
