"""Counts the threads, mappings, file descriptors and memory that this process holds."""

import contextlib
import ctypes
import gc
import os
import pathlib
from collections.abc import Iterator, Sequence

import tensorflow as tf

from tfdist.data.datasets.iterator_cleanup import wait_until_destroyed

_PROCESS = pathlib.Path("/proc/self")
_CLEANUP_TIMEOUT_S = 10.0
_PR_SET_THP_DISABLE = 41
_PR_GET_THP_DISABLE = 42


def can_count() -> bool:
    """Returns whether the system reports the counts, as Linux does."""
    return (_PROCESS / "maps").exists()


def count_resources(gpus: Sequence[str]) -> dict[str, int]:
    """Returns the counts, including the bytes in use in TensorFlow's allocators of `gpus`."""
    _release_unused_memory()
    lines = (_PROCESS / "status").read_bytes().splitlines()
    status = {name: values for name, *values in map(bytes.split, lines)}
    counts = {
        "threads": len(os.listdir(_PROCESS / "task")),
        "mappings": (_PROCESS / "maps").read_bytes().count(b"\n"),
        "descriptors": len(os.listdir(_PROCESS / "fd")),
        # VmRSS includes libraries' pages, which come and go; but some sandboxes report only that.
        "host bytes": 1024 * int((status.get(b"RssAnon:") or status[b"VmRSS:"])[0]),
    }
    if gpus:
        memory_info = tf.config.experimental.get_memory_info
        counts["GPU bytes"] = sum(memory_info(gpu)["current"] for gpu in gpus)
    return counts


@contextlib.contextmanager
def counting() -> Iterator[None]:
    """Makes repeated counts quick and steady.

    The garbage collector skips the objects that exist now, which would be most of a count's time.
    Linux stops merging pages into huge ones, by which resident memory would grow on its own.
    """
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = [ctypes.c_int, *4 * [ctypes.c_ulong]]
    was_disabled = prctl(_PR_GET_THP_DISABLE, 0, 0, 0, 0) > 0
    prctl(_PR_SET_THP_DISABLE, 1, 0, 0, 0)
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        prctl(_PR_SET_THP_DISABLE, was_disabled, 0, 0, 0)


def _release_unused_memory() -> None:
    """Frees garbage, which would look like a leak, and unused pages, which would hide one."""
    gc.collect()
    # On a busy host, the last iterators still have their threads. One that never ends is counted.
    wait_until_destroyed(_CLEANUP_TIMEOUT_S)
    library = ctypes.CDLL(None)
    if hasattr(library, "malloc_trim"):  # glibc
        library.malloc_trim(0)
    if hasattr(library, "mallctl"):  # jemalloc, where 4096 stands for all arenas
        library.mallctl(b"arena.4096.purge", None, None, None, ctypes.c_size_t(0))
