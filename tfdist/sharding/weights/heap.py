"""Returns freed host memory to the operating system."""

import contextlib
import ctypes
import mmap
import os
import sys

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

_PIECE_BYTES = 8 * 2**20  # Smaller free blocks are left to TensorFlow.
# A random initializer makes three tensors, and the allocator leaves gaps between them.
_INITIALIZER_COPIES = 5
_OUTLIER_RATIO = 8


class FreedValues:
    """Releases the host memory that creating and loading variables leaves behind."""

    def __init__(self) -> None:
        self._largest_bytes = 0  # since the last release

    def note_value(self, size_bytes: int) -> None:
        """Records a new value's size, and releases memory if an earlier value was much larger.

        An embedding table, for example, leaves large freed buffers behind. The buffers of values of
        similar size are kept for reuse, which is faster than getting new pages.
        """
        if self._largest_bytes > _OUTLIER_RATIO * size_bytes:
            self.release()
        self._largest_bytes = max(self._largest_bytes, size_bytes)

    def release(self, dropped_bytes: int = 0) -> None:
        """Releases the memory that temporary copies of the largest recorded value have used.

        `dropped_bytes` is the size of further freed values, whose memory is released too.
        """
        release_freed_memory(dropped_bytes + _INITIALIZER_COPIES * self._largest_bytes)
        self._largest_bytes = 0


def release_freed_memory(size_bytes: int) -> None:
    """Releases the pages of up to `size_bytes` of freed tensors, and those of glibc's heaps.

    The BFC allocator, which `prepare_tensorflow` selects, keeps freed memory for later tensors, and
    has no call to release it. So this takes that memory as uninitialized tensors, and tells Linux
    to discard their contents.
    """
    if sys.platform != "linux" or size_bytes < _PIECE_BYTES:
        return
    # Page-locked memory must keep its pages.
    if context.context().config.gpu_options.force_gpu_compatible:
        return
    library = ctypes.CDLL(None)
    for piece in _uninitialized_pieces(size_bytes):
        array = np.asarray(memoryview(piece))
        address = array.ctypes.data
        first_page = address + -address % mmap.PAGESIZE
        length = (address + array.size - first_page) // mmap.PAGESIZE * mmap.PAGESIZE
        library.madvise(ctypes.c_void_p(first_page), ctypes.c_size_t(length), mmap.MADV_DONTNEED)
    if hasattr(library, "malloc_trim"):
        library.malloc_trim(0)


def _uninitialized_pieces(size_bytes: int) -> list[tf.Tensor]:
    """Allocates uninitialized tensors of up to `size_bytes` in total.

    They use no new physical pages, but count towards the allocator's limit.
    """
    size_bytes = min(size_bytes, os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE // 2)
    pieces: list[tf.Tensor] = []
    with tf.init_scope(), tf.device("CPU:0"), contextlib.suppress(tf.errors.ResourceExhaustedError):
        while len(pieces) < size_bytes // _PIECE_BYTES:
            pieces.append(tf.raw_ops.Empty(shape=[_PIECE_BYTES], dtype=tf.uint8, init=False))
    return pieces
