"""Keeps full values in a temporary file, so that they take no host memory."""

from __future__ import annotations

import collections
import functools
import logging
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.state.scratch_space import scratch_folder, ScratchBudget

_log = logging.getLogger(__name__)


class Spill:
    """Stores tensors of this process on disk, in `TMPDIR`.

    The tensors share one file without a name, so a process that is killed leaves nothing behind.
    The file is deleted when its last tensor is dropped.
    """

    def __init__(self, local_ranks: int = 1) -> None:
        self._local_ranks = local_ranks
        self._start_new_file()
        # A forked child reads the same file, so neither process may overwrite a dropped value.
        os.register_at_fork(before=self._start_new_file)

    def _start_new_file(self) -> None:
        self._file: Callable[[], _File | None] = lambda: None

    def keep(self, value: tf.Tensor) -> Callable[[], tf.Tensor]:
        """Writes a value to the file, and returns a function that reads it back.

        If the write fails, as on a full disk, the value stays in memory instead.
        """
        try:
            file = self._file() or _File(self._local_ranks)
            self._file = weakref.ref(file)
            return file.write(value)
        except OSError as error:
            _warn_once(error.strerror or str(error))
            return lambda: value


class _File:
    """A temporary file that reuses the space of a dropped value for a new value of the same size.

    It does not use the file's position, which threads and forked children share.
    """

    def __init__(self, local_ranks: int = 1) -> None:
        self._file = tempfile.TemporaryFile(
            prefix="tfdist-state-", dir=scratch_folder(), buffering=0
        )
        self._budget = ScratchBudget(local_ranks)
        self._size = 0
        self._free_offsets = collections.defaultdict[int, list[int]](list)  # by size
        self._lock = threading.Lock()
        weakref.finalize(self, self._file.close)

    def write(self, value: tf.Tensor) -> Callable[[], tf.Tensor]:
        shape = tuple(value.shape)
        dtype = value.dtype.as_numpy_dtype
        data = np.asarray(value).reshape(-1).view(np.uint8)
        size = data.size
        with self._lock:
            offset = self._allocate(size)
        self._transfer(os.pwritev, data, offset)

        def read() -> tf.Tensor:
            stored = np.empty(size, np.uint8)
            self._transfer(os.preadv, stored, offset)
            return tf.convert_to_tensor(stored.view(dtype).reshape(shape))

        weakref.finalize(read, self._free_offsets[size].append, offset)
        return read

    def _transfer(
        self, call: Callable[[int, list[memoryview], int], int], data: np.ndarray, offset: int
    ) -> None:
        """Reads or writes all of `data`; one call transfers at most 2 GiB."""
        done = 0
        while done < data.size:
            count = call(self._file.fileno(), [data[done:].data], offset + done)
            if not count:
                raise OSError("the temporary file has been truncated")
            done += count

    def _allocate(self, size: int) -> int:
        if self._free_offsets[size]:
            return self._free_offsets[size].pop()
        self._budget.take(size, shutil.disk_usage(scratch_folder()).free)
        self._size += size
        return self._size - size


@functools.cache
def _warn_once(reason: str) -> None:
    _log.warning(
        "Some sharded variables stay in host memory until the next step, since the temporary "
        "folder cannot hold them (%s). Set TMPDIR to a larger disk.",
        reason,
    )
