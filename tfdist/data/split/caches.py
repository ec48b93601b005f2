"""Keeps the ranks' cache files consistent under `shard_input`.

Each rank caches only its share, and a cache file outlives the job. The shares add up to the dataset
only if all of them were cut from the same data. So each cache file has a `.source` file beside it,
with a checksum of the data that filled it.
"""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.data.caches.cache_files import discard

_SOURCE = ".source"
Gather = Callable[[str, int], list[int]]
"""A collective that takes a purpose and this rank's integer, and returns every rank's integer."""


def source_of(file: str, current: int) -> int:
    """Returns the checksum of the data that reading through a cache file would yield.

    For a complete cache, that is the stored checksum, or -1 if none can be read. An incomplete
    cache will be filled by this job, so the result is `current`, the checksum of this job's data.
    """
    if not tf.io.gfile.exists(f"{file}.index"):
        return current
    try:
        with tf.io.gfile.GFile(file + _SOURCE) as marker:
            return int(marker.read())
    except (tf.errors.OpError, ValueError):
        return -1


def reconcile(files: Sequence[str], current: int, gather: Gather) -> None:
    """Deletes this rank's stale cache files, and records the checksum for those yet to be filled.

    A cache is stale if its checksum differs from `current`, the checksum of this job's data. Stale
    caches are kept if all ranks have the same known checksum, since their shares still add up.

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
