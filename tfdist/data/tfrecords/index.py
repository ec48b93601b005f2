"""Builds the index of `records`: the offset of every record in every file.

Finding the offsets takes one read for each record. So if all ranks list the same files, each rank
scans some of them, and the ranks exchange the results.
"""

from __future__ import annotations

import logging
import time
import zlib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait

import numpy as np

from tfdist.cluster.notice import notice
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.caches.cache_files import is_taking_turns
from tfdist.data.tfrecords.files import File, Index, MAX_RECORDS, record_bounds, too_many_records
from tfdist.errors import InvalidArgumentError

_log = logging.getLogger(__name__)
_PURPOSE = "call tfdist.data.records"
_NUM_THREADS = 16  # they hide the latency of a network file system
_PROGRESS_S = 5.0
# The ranks of the newest strategy, if any. It is process-wide, since `records` takes no strategy.
_jobs: list[tuple[ProcessGroup, Coordinator]] = []


def index_together(group: ProcessGroup, coordinator: Coordinator) -> None:
    """Makes the ranks of a job share the work of each index from now on."""
    _jobs[:] = [(group, coordinator)]


def build_index(paths: Sequence[str]) -> Index:
    """Indexes files. In a job this is a collective, except within `chief_first`."""
    group, coordinator = _jobs[0] if _jobs else (None, None)
    rank, size = (group.global_world.rank, group.global_world.size) if group else (0, 1)
    is_joining = group is not None and group.is_joining  # the other ranks have finished indexing
    if coordinator is None or size == 1 or is_joining or is_taking_turns():
        files = _stat(paths)
        return _joined(files, _scan(files, is_reporting=rank == 0), files)

    coordinator.barrier(_PURPOSE)  # another rank may have been writing
    failure = None
    own: Sequence[File] = []
    bounds = []
    try:
        files = _stat(paths)
    except InvalidArgumentError as error:
        files, failure = [], error
    listing = zlib.crc32(ascii([(file.path, file.size) for file in files]).encode())
    is_shared = len(set(coordinator.gather(_PURPOSE, listing))) == 1
    try:
        # Rounding up gives rank 0, which reports the progress, a file in any case.
        first, last = (-(-len(files) * number // size) for number in (rank, rank + 1))
        own = files[first:last] if is_shared else files
        bounds = _scan(own, is_reporting=rank == 0)
    except InvalidArgumentError as error:
        failure = error
    if message := coordinator.first_text(_PURPOSE, f"Rank {rank}: {failure}" if failure else ""):
        raise failure or InvalidArgumentError(message)
    if is_shared:
        bounds = _gathered(bounds, coordinator)
    return _joined(files, bounds, own)


def _stat(paths: Sequence[str]) -> list[File]:
    with ThreadPoolExecutor(_NUM_THREADS) as threads:
        return list(threads.map(File.of, paths))


def _scan(files: Sequence[File], *, is_reporting: bool) -> list[np.ndarray]:
    """Returns the `record_bounds` of each file."""
    bounds: list[np.ndarray] = []
    num_records = 0
    due_s = time.monotonic() + _PROGRESS_S
    threads = ThreadPoolExecutor(_NUM_THREADS)
    try:
        for future in [threads.submit(record_bounds, file) for file in files]:
            while time.monotonic() > due_s or not wait([future], due_s - time.monotonic()).done:
                due_s = time.monotonic() + _PROGRESS_S
                if is_reporting:
                    line = "Indexing records: this rank has finished %d of its %d files."
                    notice(_log, line, len(bounds), len(files))
            bounds.append(future.result())
            num_records += len(bounds[-1]) - 1
            if num_records > MAX_RECORDS:
                raise too_many_records()
    finally:
        threads.shutdown(wait=False, cancel_futures=True)
    return bounds


def _gathered(bounds: Sequence[np.ndarray], coordinator: Coordinator) -> list[np.ndarray]:
    """Returns the bounds of all ranks' files. This is a collective: every rank must call it."""
    if coordinator.barrier(_PURPOSE, sum(len(one) - 1 for one in bounds)) > MAX_RECORDS:
        raise too_many_records()
    # The first number keeps the message of a rank without files from being empty.
    joined = coordinator.gather_arrays(_PURPOSE, np.concatenate([[-1], *bounds]))
    joined = joined[joined >= 0]
    return np.split(joined, np.flatnonzero(joined == 0)[1:])


def _joined(files: Sequence[File], bounds: Sequence[np.ndarray], own: Sequence[File]) -> Index:
    starts = np.cumsum([0, *(file.size for file in files)])
    offsets = [start + one[:-1] for start, one in zip(starts[:-1], bounds, strict=True)]
    paths = [file.path for file in files]
    if not starts[-1]:
        raise InvalidArgumentError(
            "All files are empty. Close their writers before calling `records`.", files=paths[:4]
        )
    return Index(paths, starts[:-1], np.concatenate([*offsets, starts[-1:]]), own)
