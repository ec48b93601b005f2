"""Chooses the file of each rank's `cache(file)`, since TensorFlow allows a file only one writer.

Rank 0 writes the file that the script has named, and the others append their rank. Rank 0 also
leaves a marker, since its file may hold only its shard, or be complete just because it is ahead.
Other ranks read a marked file only where all are known to have the same dataset. The marker holds
the number of ranks, so that a job of another size can warn of stale shards.

A cache that is created after the strategy gets its file at once, so every reader finds it. If an
existing cache must change its file, it is marked here, and `rewrites` rebuilds its pipeline.
"""

import contextlib
import contextvars
import functools
import logging
import uuid
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.datasets.chain import is_repeatable, sources

_log = logging.getLogger(__name__)
# The group of the newest strategy, if any. It is process-wide, like the patch that reads it.
_groups: list[ProcessGroup] = []
_takes_turns = contextvars.ContextVar("tfdist_takes_turns", default=False)
_is_per_rank = contextvars.ContextVar("tfdist_is_per_rank", default=False)
_MARKER_SUFFIX = ".by_rank0"


def use_rank_files(group: ProcessGroup) -> None:
    """Makes file caches write a file for each rank from now on, if the job has several."""
    if group.global_world.has_peers:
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


@contextlib.contextmanager
def creating_shards() -> Iterator[None]:
    """Declares that the caches created in here hold one rank's part of the data."""
    token = _is_per_rank.set(True)
    try:
        yield
    finally:
        _is_per_rank.reset(token)


@patch("Ranks that fill the same cache file collide on its lock file, also outside of `fit`.")
def patch_cache(patch: Patch) -> None:
    """Makes `Dataset.cache` use this rank's file, unless all ranks can share the named one."""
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
        if not _groups:
            _warn_of_other_job_size(file, 1)
            return create(self, filename, name)

        cached = create(self, file if _can_share(file) else _claim_rank_file(file, self), name)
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
    if not _groups or not file or current_file(cache) != file:
        return
    has_chosen_file = hasattr(cache, "tfdist_requested_file")
    if has_chosen_file and _is_complete(file):
        return

    cache.tfdist_requested_file = file
    if not _can_share(file):
        redirect(cache, _claim_rank_file(file, cache))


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
    cache.tfdist_requested_file = file
    rank_file = f"{file}.rank{rank}"
    is_on_every_host = on_all_ranks(_is_complete(file))
    if not is_on_every_host and current_file(cache) == file and _is_complete(rank_file):
        redirect(cache, rank_file)

    if on_all_ranks(_is_complete(current_file(cache))):
        return current_file(cache)
    if is_on_every_host:
        return file

    if current_file(cache) == file and not _can_keep_requested_file(cache, rank):
        redirect(cache, rank_file)
    if on_all_ranks(_is_complete(f"{file}.rank0")):
        return f"{file}.rank0"
    return current_file(cache)


def _can_keep_requested_file(cache: tf.data.Dataset, rank: int) -> bool:
    file = requested_file(cache)
    if _is_complete(file):
        # A file that only some hosts have could give them another order than the others.
        return is_repeatable(cache)
    return rank == 0 and _is_marked(file)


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


def _is_marked(file: str) -> bool:
    return tf.io.gfile.exists(file + _MARKER_SUFFIX)


def _can_share(file: str) -> bool:
    return _takes_turns.get() or (_is_complete(file) and not _is_marked(file))


def _is_shard(dataset: tf.data.Dataset) -> bool:
    return any(type(source).__name__ == "_ShardDataset" for source in sources(dataset))


def _claim_rank_file(file: str, dataset: tf.data.Dataset) -> str:
    """Returns a file that no other rank writes, and marks it on rank 0."""
    (group,) = _groups
    if group.is_joining:
        # A worker has no rank of its own until it has joined.
        for candidate in (f"{file}.rank0", file):
            if _is_complete(candidate):
                return candidate
        return f"{file}.worker{uuid.uuid4().hex[:8]}"

    rank = group.global_world.rank
    rank_file = f"{file}.rank{rank}"
    if rank != 0:
        return rank_file
    # A later run without tfdist would take a shard in `file` for the whole dataset.
    if _is_complete(rank_file) or _is_per_rank.get() or _is_shard(dataset):
        file = rank_file

    if _is_complete(file):
        _warn_of_other_job_size(file, group.global_world.size)
    else:
        _mark(file, group.global_world.size)
    return file


def _mark(file: str, num_ranks: int) -> None:
    # The folder may not exist yet. If it is still missing at the first read, TensorFlow says so.
    with (
        contextlib.suppress(tf.errors.OpError),
        tf.io.gfile.GFile(file + _MARKER_SUFFIX, "w") as marker,
    ):
        marker.write(f"{num_ranks}\n")


def _warn_of_other_job_size(file: str, num_ranks: int) -> None:
    """Warns of a cache from a job of another size, since the script may have sliced it by rank."""
    if not _is_marked(file) or not _is_complete(file):
        return
    with tf.io.gfile.GFile(file + _MARKER_SUFFIX) as marker:
        num_writers = marker.read().strip()
    if num_writers != str(num_ranks):
        _log.warning(
            "The cache %s was written by rank 0 of %s ranks, and this job has %d. If the script "
            "selects its samples by rank, it holds the wrong shard: delete all ranks' cache files. "
            "Otherwise, delete only %s to silence this warning.",
            file,
            num_writers,
            num_ranks,
            file + _MARKER_SUFFIX,
        )
