"""Decides which rank may write a cache file, through a small claim file beside it.

A collective cannot decide that, since a script may create a cache on some ranks only. The claim on
`file` is `file.writer`, which holds the writer's rank and the size of its job. It is created
exclusively, so only one rank can succeed.
"""

import contextlib
import pathlib
from typing import NamedTuple

import tensorflow as tf

_WRITER = ".writer"


class Writer(NamedTuple):
    """A rank, and the size of its job.

    The size matters because a script may give the same rank other samples in a job of another size.
    """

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
    """Claims a file for a writer, unless the file is already claimed."""
    # The folder may not exist yet. If it is still missing at the first read, TensorFlow says so.
    with contextlib.suppress(OSError, tf.errors.OpError):
        if "://" not in file:  # TensorFlow cannot create an object in a bucket exclusively
            pathlib.Path(file + _WRITER).touch(exist_ok=False)
        elif is_claimed(file):
            return
        with tf.io.gfile.GFile(file + _WRITER, "w") as marker:
            marker.write(f"{writer.rank} {writer.num_ranks}\n")
