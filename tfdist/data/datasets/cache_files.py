"""Chooses the file of each rank's `cache(file)`, since TensorFlow allows a file only one writer.

A cache that is created after the strategy gets its file at once, so every reader finds it. If an
existing cache must change its file, it is marked here, and `rewrites` rebuilds its pipeline.
"""

import contextlib
import contextvars
import functools
import uuid
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.datasets.chain import is_repeatable

# The group of the newest strategy, if any. It is process-wide, like the patch that reads it.
_groups: list[ProcessGroup] = []
_takes_turns = contextvars.ContextVar("tfdist_takes_turns", default=False)


def use_rank_files(group: ProcessGroup) -> None:
    """Makes file caches write a file for each rank from now on."""
    _groups[:] = [group]
    patch_cache()


@contextlib.contextmanager
def taking_turns() -> Iterator[None]:
    """Lets caches use the files that the script has named, while ranks run one after another."""
    token = _takes_turns.set(True)
    try:
        yield
    finally:
        _takes_turns.reset(token)


@patch("Ranks that fill the same cache file collide on its lock file, also outside of `fit`.")
def patch_cache(patch: Patch) -> None:
    """Makes `Dataset.cache` append the rank to the name of a file that is not complete."""
    create = tf.data.Dataset.cache

    @functools.wraps(create)
    @tf.autograph.experimental.do_not_convert
    def cache(
        self: tf.data.Dataset, filename: str | tf.Tensor = "", name: str | None = None
    ) -> tf.data.Dataset:
        file = tf.get_static_value(filename)
        if not isinstance(file, str | bytes) or not file:
            return create(self, filename, name)

        file = tf.compat.as_str(file)
        cached = create(self, file if _can_share(file) else _rank_file(file), name)
        cached.tfdist_requested_file = file
        return cached

    patch.set(tf.data.Dataset, "cache", cache)


def is_cache(dataset: tf.data.Dataset) -> bool:
    """Returns whether the last transformation of a dataset is `cache`."""
    return type(dataset).__name__ == "CacheDataset"


def is_redirected(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset is a cache that must be rebuilt with another file."""
    return hasattr(dataset, "tfdist_redirected_file")


def requested_file(cache: tf.data.Dataset) -> str:
    """Returns the file that the script has named; empty for a cache in memory."""
    return getattr(cache, "tfdist_requested_file", _initial_file(cache))


def current_file(cache: tf.data.Dataset) -> str:
    """Returns the file that this rank uses; empty for a cache in memory."""
    return getattr(cache, "tfdist_redirected_file", _initial_file(cache))


def copy_cache(cache: tf.data.Dataset, upstream: tf.data.Dataset, file: str) -> tf.data.Dataset:
    """Returns a replacement for a user's cache that uses exactly this file."""
    copy = type(cache)(upstream, file)
    copy.tfdist_requested_file = requested_file(cache)
    return copy


def avoid_shared_write(cache: tf.data.Dataset) -> None:
    """Redirects a cache that all ranks would write, as one from before the strategy does."""
    file = requested_file(cache)
    if _groups and file and current_file(cache) == file and not _can_share(file):
        redirect(cache, _rank_file(file))


def should_share(cache: tf.data.Dataset) -> bool:
    """Returns whether a cache should return to the script's file, so that one rank fills it."""
    return _takes_turns.get() and not _is_complete(current_file(cache))


def agree_on_file(cache: tf.data.Dataset, rank: int, on_all_ranks: Callable[[bool], bool]) -> str:
    """Makes a file cache safe to read on all ranks.

    This is a collective if `on_all_ranks` is.

    Returns:
        The best file to read. It is not the current one if another is complete on every host, as
        when rank 0 alone has filled the cache.
    """
    file = requested_file(cache)
    if on_all_ranks(_is_complete(file)):
        return file

    # A file that only some hosts have could give them another order than the others.
    is_usable = _is_complete(file) and is_repeatable(cache)
    if current_file(cache) == file and not is_usable:
        redirect(cache, f"{file}.rank{rank}")

    for candidate in (current_file(cache), f"{file}.rank0"):
        if on_all_ranks(_is_complete(candidate)):
            return candidate
    return current_file(cache)


def redirect(cache: tf.data.Dataset, file: str) -> None:
    """Sets the file that later passes over a cache use."""
    if file != _initial_file(cache):
        cache.tfdist_redirected_file = file
    elif is_redirected(cache):
        del cache.tfdist_redirected_file


def _initial_file(cache: tf.data.Dataset) -> str:
    return cache._filename.numpy().decode()


def _is_complete(file: str) -> bool:
    return tf.io.gfile.exists(f"{file}.index")


def _can_share(file: str) -> bool:
    return _takes_turns.get() or _is_complete(file)


def _rank_file(file: str) -> str:
    (group,) = _groups
    if not group.is_joining:
        return f"{file}.rank{group.global_world.rank}"
    # A worker has no rank of its own until it has joined.
    if _is_complete(f"{file}.rank0"):
        return f"{file}.rank0"
    return f"{file}.worker{uuid.uuid4().hex[:8]}"
