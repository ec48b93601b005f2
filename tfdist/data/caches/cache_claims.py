"""Decides which rank may write a cache file, through a small file beside it.

A collective cannot do that, since a script may create a cache on some ranks only. `file.writer`
holds the rank that writes `file` and the size of its job, and is created exclusively.
"""

import contextlib
import pathlib
from typing import NamedTuple

import tensorflow as tf

_WRITER = ".writer"


class Writer(NamedTuple):
    """A rank of a job. In a job of another size, a script may give that rank other samples."""

    rank: int
    num_ranks: int

    def file_for(self, file: str) -> str:
        """Returns the file that only this writer uses in place of the named one."""
        return f"{file}.rank{self.rank}of{self.num_ranks}"


def is_claimed(file: str) -> bool:
    """Returns whether a rank of this job or an earlier one has claimed a file."""
    return tf.io.gfile.exists(file + _WRITER)


def writer_of(file: str) -> Writer | None:
    """Returns who has claimed a file; None if nobody has, or the claim is being written."""
    try:
        with tf.io.gfile.GFile(file + _WRITER) as marker:
            rank, num_ranks = map(int, marker.read().split())
    except (tf.errors.OpError, ValueError):
        return None
    return Writer(rank, num_ranks)


def claim(file: str, writer: Writer) -> None:
    """Claims a file, unless it is claimed."""
    # The folder may not exist yet. If it is still missing at the first read, TensorFlow says so.
    with contextlib.suppress(OSError, tf.errors.OpError):
        if "://" not in file:  # TensorFlow cannot create an object in a bucket exclusively
            pathlib.Path(file + _WRITER).touch(exist_ok=False)
        elif is_claimed(file):
            return
        with tf.io.gfile.GFile(file + _WRITER, "w") as marker:
            marker.write(f"{writer.rank} {writer.num_ranks}\n")
