"""Chooses the file of each rank's `cache(file)`, since TensorFlow allows a file only one writer.

Rank 0 writes the file that the script has named. The other ranks add a suffix, as in
`file.rank1of4`, unless the script states with `tfdist.data.cache` that each rank has its own path.

The writer's claim on a file (see `cache_claims`) stays after the file is complete. The file may
hold only the writer's part of the data, or be complete only because the writer is ahead of the
other ranks. So other ranks and other jobs read a claimed file only if all ranks are known to have
the same dataset.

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
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.analysis.chain import is_repeatable, sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.caches.cache_claims import claim, is_claimed, Writer, writer_of
from tfdist.errors import InvalidArgumentError

# The group of the newest strategy, if any. It is process-wide, like the patch that reads it.
_groups: list[ProcessGroup] = []
_takes_turns = contextvars.ContextVar("tfdist_takes_turns", default=False)
_is_per_rank = contextvars.ContextVar("tfdist_is_per_rank", default=False)
_has_own_path = contextvars.ContextVar("tfdist_has_own_path", default=False)
_log = logging.getLogger(__name__)


def use_rank_files(group: ProcessGroup) -> None:
    """Gives each rank its own file in later `cache(file)` calls, if the job has several ranks."""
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


def is_taking_turns() -> bool:
    """Returns whether the other ranks are waiting, and so cannot take part in a collective."""
    return _takes_turns.get()


@contextlib.contextmanager
def creating_shards() -> Iterator[None]:
    """Declares that the caches created in here hold one rank's part of the data."""
    token = _is_per_rank.set(True)
    try:
        yield
    finally:
        _is_per_rank.reset(token)


@contextlib.contextmanager
def stating_path(*, is_own: bool) -> Iterator[None]:
    """Declares whether the paths of the caches created in here differ between ranks."""
    token = _has_own_path.set(is_own)
    try:
        yield
    finally:
        _has_own_path.reset(token)


@patch(
    "Ranks that fill the same cache file collide on its lock file, also outside of `fit`.",
    targets={"tf.data.Dataset": ["cache"]},
)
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
            alone = Writer(0, 1)
            is_foreign = is_claimed(file) and writer_of(file) != alone
            return create(self, alone.file_for(file) if is_foreign else filename, name)

        cached = create(self, file if _can_share(file) else _claim_rank_file(file, self), name)
        DatasetInfo(cached).requested_file = file
        return cached

    patch.set(tf.data.Dataset, "cache", cache)


def is_cache(dataset: tf.data.Dataset) -> bool:
    """Returns whether the last transformation of a dataset is `cache`."""
    return type(dataset).__name__ == "CacheDataset"


def is_redirected(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset is a cache that must be rebuilt with another file."""
    return DatasetInfo.redirected_file.is_set(dataset)


def requested_file(cache: tf.data.Dataset) -> str:
    """Returns the file that the script has named; empty for a cache in memory."""
    return DatasetInfo.requested_file.get(cache, _initial_file(cache))


def current_file(cache: tf.data.Dataset) -> str:
    """Returns the file that this rank uses; empty for a cache in memory."""
    return DatasetInfo.redirected_file.get(cache, _initial_file(cache))


def copy_cache(cache: tf.data.Dataset, upstream: tf.data.Dataset, file: str) -> tf.data.Dataset:
    """Returns a replacement for a user's cache that uses exactly this file."""
    copy = type(cache)(upstream, file)
    DatasetInfo(copy).requested_file = requested_file(cache)
    return copy


def avoid_shared_write(cache: tf.data.Dataset) -> None:
    """Redirects a cache to this rank's file, if all ranks would otherwise write the same file.

    That happens with a cache that was created before the strategy.
    """
    file = requested_file(cache)
    if not _groups or not file or current_file(cache) != file:
        return
    has_chosen_file = DatasetInfo.requested_file.is_set(cache)
    world = _groups[0].global_world
    if has_chosen_file and (_is_complete(file) or writer_of(file) == (world.rank, world.size)):
        return

    DatasetInfo(cache).requested_file = file
    if not _can_share(file):
        redirect(cache, _claim_rank_file(file, cache))


def should_share(cache: tf.data.Dataset) -> bool:
    """Returns whether a cache should use the file that the script named, without a rank suffix.

    That is the case while ranks run one after another, as in `chief_first`, unless the cache's
    current file is already complete. The first rank then fills the named file for all ranks.
    """
    return _takes_turns.get() and not _is_complete(current_file(cache))


def agree_on_file(cache: tf.data.Dataset, rank: int, on_all_ranks: Callable[[bool], bool]) -> str:
    """Makes a file cache safe to read on all ranks.

    This is a collective if `on_all_ranks` is one.

    Returns:
        The best file to read. That differs from the cache's current file if another file is
        complete on every host, as when rank 0 alone has filled the cache.
    """
    file = requested_file(cache)
    DatasetInfo(cache).requested_file = file
    writer = Writer(rank, _groups[0].global_world.size if _groups else 1)
    rank_file = writer.file_for(file)
    first_file = writer._replace(rank=0).file_for(file)
    is_in_use = DatasetInfo(cache).has_agreed_on_file
    DatasetInfo(cache).has_agreed_on_file = True
    is_on_every_host = on_all_ranks(_is_complete(file))
    if not is_on_every_host and current_file(cache) == file and _is_complete(rank_file):
        redirect(cache, rank_file)

    # A cache stores an order, so either all ranks read a complete one or all fill a new one.
    if on_all_ranks(_is_complete(current_file(cache))):
        return current_file(cache)
    if is_on_every_host:
        return file

    if current_file(cache) == file and not _can_keep_requested_file(cache, writer):
        redirect(cache, rank_file)
    if on_all_ranks(_is_complete(first_file)):
        return first_file
    # The ranks that fill their caches now would get another order than this rank has stored.
    is_stale = _is_complete(rank_file) and not is_in_use and not is_repeatable(cache)
    if is_stale and current_file(cache) == rank_file:
        discard(rank_file)
    return current_file(cache)


def discard(file: str) -> None:
    """Deletes one rank's cache file, which does not fit the other ranks' caches, and logs that."""
    notice(
        _log,
        "The cache %s is filled again, since another rank's cache is missing or differs.",
        file,
    )
    for path in (f"{file}.index", *tf.io.gfile.glob(f"{file}.data-*")):
        tf.io.gfile.remove(path)


def _can_keep_requested_file(cache: tf.data.Dataset, writer: Writer) -> bool:
    file = requested_file(cache)
    if _is_complete(file):
        # A file that only some hosts have could give them another order than the others.
        return is_repeatable(cache)
    return writer_of(file) == writer


def redirect(cache: tf.data.Dataset, file: str) -> None:
    """Sets the file that later passes over a cache use."""
    if file != _initial_file(cache):
        DatasetInfo(cache).redirected_file = file
    elif is_redirected(cache):
        del DatasetInfo(cache).redirected_file


def _initial_file(cache: tf.data.Dataset) -> str:
    return cache._filename.numpy().decode()


def _is_complete(file: str) -> bool:
    return tf.io.gfile.exists(f"{file}.index")


def _can_share(file: str) -> bool:
    return _takes_turns.get() or (_is_complete(file) and not is_claimed(file))


def _is_shard(dataset: tf.data.Dataset) -> bool:
    return any(type(source).__name__ == "_ShardDataset" for source in sources(dataset))


def _claim_rank_file(file: str, dataset: tf.data.Dataset) -> str:
    """Returns a file that no other rank writes."""
    (group,) = _groups
    if group.is_joining:
        # A worker has no rank of its own until it has joined.
        complete = tf.io.gfile.glob(f"{file}.rank0of*.index") + tf.io.gfile.glob(f"{file}.index")
        if complete:
            return complete[0].removesuffix(".index")
        return f"{file}.worker{uuid.uuid4().hex[:8]}"
    writer = Writer(group.global_world.rank, group.global_world.size)
    if not _is_complete(writer.file_for(file)) and _may_claim(file, dataset, writer):
        if not _is_complete(file):
            claim(file, writer)
        # Without a folder there is no claim yet, and the first read tries again.
        if writer_of(file) == writer or not is_claimed(file):
            return file
    return writer.file_for(file)


def _may_claim(file: str, dataset: tf.data.Dataset, writer: Writer) -> bool:
    """Returns whether a rank may write to the path that the script has named, without a suffix."""
    if _has_own_path.get():
        earlier = writer_of(file)
        if is_claimed(file) and (earlier is None or earlier.rank != writer.rank):
            raise InvalidArgumentError(
                "Another rank has claimed this cache file, in this job or an earlier one. Put the "
                "global rank into its path, or pass per_rank=False.",
                filename=file,
            )
        return True
    # A later run without tfdist would take a shard under a common name for the whole dataset.
    return writer.rank == 0 and not _is_per_rank.get() and not _is_shard(dataset)
