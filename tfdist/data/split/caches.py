"""Keeps the cache files of shares consistent: they add up only if all were cut from the same data.

So each has a file `.source` beside it, with a checksum of that data.
"""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.data.caches.cache_files import discard

_SOURCE = ".source"
Gather = Callable[[str, int], list[int]]
"""A collective that returns the integers of all ranks, given a purpose and this rank's."""


def source_of(file: str, current: int) -> int:
    """Returns the checksum of the data that a pass gets through a cache file."""
    if not tf.io.gfile.exists(f"{file}.index"):
        return current
    try:
        with tf.io.gfile.GFile(file + _SOURCE) as marker:
            return int(marker.read())
    except (tf.errors.OpError, ValueError):
        return -1


def reconcile(files: Sequence[str], current: int, gather: Gather) -> None:
    """Deletes a rank's caches of other data than the `current`, unless all ranks have such.

    This is a collective: every rank must call it.
    """
    for file in files:
        source = source_of(file, current)
        sources = set(gather("compare cache files", source))
        if source != current and (len(sources) > 1 or source == -1):
            discard(file)
        folder = file.rpartition("/")[0] or "."  # if it is missing, the first read says so
        if not tf.io.gfile.exists(f"{file}.index") and tf.io.gfile.exists(folder):
            with tf.io.gfile.GFile(file + _SOURCE, "w") as marker:
                marker.write(str(current))
