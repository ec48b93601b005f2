"""The table of Keras's callbacks that write files, and of the ranks that may write them."""

from __future__ import annotations

import enum
import os
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from tfdist._compat.keras_version import keras


class Writer(enum.Enum):
    """Which rank writes to a path that several ranks have, and what the other ranks do."""

    LOWEST_RANK = enum.auto()
    """The others run no hook of the callback, but stand by in an elastic job."""
    SAVER_OF_HOST = enum.auto()
    """The first rank of each host, or of all for a URL. The others track the best value, send
    their shards, and wait for the file, which a script may read. Keras 2 saves on rank 0 only."""
    CHIEF = enum.auto()
    """Rank 0, which broadcasts what it has restored."""
    FIRST_OF_HOST = enum.auto()
    """All ranks run the hooks, and only the first of each host writes."""
    FIRST_OF_JOB = enum.auto()
    """All ranks run the hooks, and only the first writes."""
    EVERY_RANK = enum.auto()
    """All ranks run the hooks and write, and any may create or delete a folder."""


class _Row(NamedTuple):
    class_name: str
    path_attribute: str
    of_class: Writer
    # A subclass may call collectives or use what it has written, so all ranks run its hooks.
    of_subclass: Writer


_TABLE = (
    _Row("CSVLogger", "filename", Writer.LOWEST_RANK, Writer.FIRST_OF_HOST),
    _Row("TensorBoard", "log_dir", Writer.LOWEST_RANK, Writer.EVERY_RANK),
    _Row("ModelCheckpoint", "filepath", Writer.SAVER_OF_HOST, Writer.EVERY_RANK),
    _Row("BackupAndRestore", "backup_dir", Writer.CHIEF, Writer.EVERY_RANK),
    _Row("OrbaxCheckpoint", "directory", Writer.FIRST_OF_JOB, Writer.FIRST_OF_JOB),
)
# Older versions of Keras lack some of the classes.
_ROWS = {
    getattr(keras.callbacks, row.class_name): row
    for row in _TABLE
    if hasattr(keras.callbacks, row.class_name)
}


def writer_of(callback: keras.callbacks.Callback) -> Writer:
    """Returns who writes a callback's files; a callback that is not listed runs on every rank."""
    for cls, row in _ROWS.items():
        if isinstance(callback, cls):
            return row.of_class if type(callback) is cls else row.of_subclass
    return Writer.EVERY_RANK


def written_by(
    callbacks: Sequence[keras.callbacks.Callback], *writers: Writer
) -> list[keras.callbacks.Callback]:
    """Returns the callbacks whose `writer_of` is one of `writers`."""
    return [callback for callback in callbacks if writer_of(callback) in writers]


def path_of(callback: keras.callbacks.Callback) -> str:
    """Returns the file or folder of a callback that the table lists."""
    row = next(row for cls, row in _ROWS.items() if isinstance(callback, cls))
    return str(getattr(callback, row.path_attribute))


def hash_paths(*callbacks: keras.callbacks.Callback) -> int:
    """Hashes the paths of callbacks, independently of the working directory; -1 for none."""
    keys = [path if "://" in path else os.path.abspath(path) for path in map(path_of, callbacks)]
    return zlib.crc32("\n".join(keys).encode()) if keys else -1
