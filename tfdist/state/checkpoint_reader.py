"""Finds the newest intact checkpoint, and reads the part of it that a rank needs.

There are two passes, so that a damaged checkpoint changes no variable. First the ranks divide the
blocks among them, and verify the checksums. Then they load one array at a time: what all need is
broadcast by the rank that verified it, and each rank reads its own shards.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from tfdist.errors import CheckpointError
from tfdist.state.archives import Archives
from tfdist.state.checkpoint_file import (
    About,
    Block,
    committed,
    File,
    file_name,
    FIRST_FORMAT_WITH_BLOCKS,
    frozen_arrays,
    READABLE_FORMATS,
    split_shard,
    unpack,
)
from tfdist.state.checkpoint_header import check_file_sizes
from tfdist.state.checkpoint_writer import all_gather_json
from tfdist.state.storage import Storage, StorageError

if TYPE_CHECKING:
    from tfdist.comm.process_group import ProcessGroup

_log = logging.getLogger(__name__)
_Plain = TypeVar("_Plain")
_STRIPE_BYTES = 2**24  # how much consecutive replicated state one rank verifies


class Checkpoint:
    """The arrays of a checkpoint.

    All ranks read the same arrays in order, each the elements that it needs.

    This base class has them in memory, as for formats 2 and 3.
    """

    def __init__(self, about: About, arrays: Mapping[str, np.ndarray]) -> None:
        self.about = about
        self.arrays = arrays
        self.shapes = {name: array.shape for name, array in arrays.items()}
        self.dtypes = {name: array.dtype for name, array in arrays.items()}

    def whole(self, name: str) -> np.ndarray:
        return self.read(name, range(math.prod(self.shapes[name]))).reshape(self.shapes[name])

    def read(self, name: str, span: range) -> np.ndarray:
        """Returns the elements in `span` of the flattened array `name`."""
        values = np.empty(len(span), self.dtypes[name])
        for where, part in self._parts(name, [span]):
            values[where] = part
        return values

    def sum_rows(
        self,
        name: str,
        rows: range,
        span: range,
        convert: Callable[[np.ndarray], np.ndarray] = np.asarray,
    ) -> np.ndarray:
        """Sums some `rows` of an array that has one row for each rank.

        Only the elements in `span` of each flattened row are read. `convert` gives them their
        dtype.
        """
        width = math.prod(self.shapes[name][1:])
        dtype = convert(np.empty(0, self.dtypes[name])).dtype
        spans = [range(row * width + span.start, row * width + span.stop) for row in rows]
        if len(spans) == 1:
            return convert(self.read(name, spans[0]))
        total = np.zeros(len(span), dtype if dtype.itemsize >= 4 else np.float32)
        for where, part in self._parts(name, spans):
            total[where] += convert(part).astype(total.dtype, copy=False)
        return total

    def _parts(self, name: str, spans: Sequence[range]) -> Iterator[tuple[slice, np.ndarray]]:
        """Returns the values of these spans in pieces, each with its place in its span."""
        return (
            (slice(None), self.arrays[name].reshape(-1)[span.start : span.stop]) for span in spans
        )


class _ReadPlan:
    """The blocks of a checkpoint, each assigned to one of the ranks that read it.

    A shard goes to the rank that most likely needs it: the one that wrote it, if the number of
    ranks is the same. Arrays that rank 0 wrote alone are striped over all readers.
    """

    def __init__(self, about: About, num_readers: int) -> None:
        self._about = about
        self._num_readers = num_readers
        self._stripe_offsets = {}
        offset = 0
        for name, entry in about["arrays"].items():
            if all(writer == 0 for _, _, writer in entry["shards"]):
                self._stripe_offsets[name] = offset
                offset += math.prod(entry["shape"]) * np.dtype(entry["dtype"]).itemsize

    def blocks_of(self, rank: int) -> list[Block]:
        """Returns the blocks that a rank verifies."""
        num_writers = self._about["ranks"]
        first_writer = rank * num_writers // self._num_readers
        last_writer = (rank + 1) * num_writers // self._num_readers
        blocks = []
        for name, entry in self._about["arrays"].items():
            for start, stop, writer in entry["shards"]:
                if name in self._stripe_offsets or first_writer <= writer <= last_writer:
                    readers = self._assign(name, range(start, stop), writer)
                    blocks += [block for block, reader in readers.items() if reader == rank]
        return blocks

    def readers(self, name: str, spans: Sequence[range]) -> dict[Block, int]:
        """Maps each block of an array that overlaps `spans` to the rank that reads the block.

        `spans` are ranges of indices into the flattened array. They must be in ascending order.
        """
        readers: dict[Block, int] = {}
        for start, stop, writer in self._about["arrays"][name]["shards"]:
            if spans and start < spans[-1].stop and stop > spans[0].start:
                readers |= self._assign(name, range(start, stop), writer)
        return {block: reader for block, reader in readers.items() if _overlapping(spans, block)}

    def _assign(self, name: str, shard: range, writer: int) -> dict[Block, int]:
        dtype = self._about["arrays"][name]["dtype"]
        file = File(writer, name in frozen_arrays(self._about))
        readers = {}
        for block in split_shard(name, shard, file, dtype, self._about["block_bytes"]):
            index = block.span.start - shard.start
            if name in self._stripe_offsets:
                offset = self._stripe_offsets[name] + index * np.dtype(dtype).itemsize
                readers[block] = offset // _STRIPE_BYTES % self._num_readers
            else:
                position = writer * len(shard) + index
                readers[block] = position * self._num_readers // (self._about["ranks"] * len(shard))
        return readers


def _overlapping(spans: Sequence[range], block: Block) -> list[range]:
    """Returns those of some ascending, disjoint spans that have elements in a block."""
    first = bisect.bisect_right(spans, block.span.start, key=lambda span: span.stop)
    last = bisect.bisect_left(spans, block.span.stop, key=lambda span: span.start)
    return [span for span in spans[first:last] if span]


class _Stored(Checkpoint):
    """A checkpoint that stays in the storage, which rank 0 or all ranks read.

    Reading an array is a collective: every rank must call it.
    """

    def __init__(
        self, about: About, archives: Archives | None, group: ProcessGroup, *, num_readers: int
    ) -> None:
        super().__init__(about, {})
        self._archives = archives
        self._group = group
        self._is_shared = num_readers > 1
        self._plan = _ReadPlan(about, num_readers)
        self._failure = ""
        self.shapes = {name: tuple(entry["shape"]) for name, entry in about["arrays"].items()}
        self.dtypes = {name: np.dtype(entry["dtype"]) for name, entry in about["arrays"].items()}

    def _parts(self, name: str, spans: Sequence[range]) -> Iterator[tuple[slice, np.ndarray]]:
        for block, data in self._blocks(name, spans):
            values = data.view(self.dtypes[name])
            for span in _overlapping(spans, block):
                start = max(span.start, block.span.start)
                stop = min(span.stop, block.span.stop)
                part = values[start - block.span.start : stop - block.span.start]
                yield slice(start - span.start, stop - span.start), part

        has_failed = bool(self._failure)
        if int(self._group.barrier(lambda: f"load {name} of a checkpoint", int(has_failed))):
            failures = all_gather_json(self._group, self._failure, "report a failed read")
            cause = next(filter(None, failures), "")
            raise StorageError(
                f"The checkpoint is only partly loaded: run the script again. {cause}"
            )

    def _blocks(self, name: str, spans: Sequence[range]) -> Iterator[tuple[Block, np.ndarray]]:
        """Returns at least the blocks that overlap the spans, with their bytes."""
        if self._group.size > 1:
            length = math.prod(self.shapes[name])
            is_partial = sum(map(len, spans)) < length
            num_partial = self._group.barrier(
                lambda: f"receive {name} of a checkpoint", int(is_partial)
            )
            if not self._is_shared or int(num_partial) == 0:
                return self._broadcast(self._plan.readers(name, [range(length)]))
        return self._read(list(self._plan.readers(name, spans)))

    def _read(self, blocks: list[Block]) -> Iterator[tuple[Block, np.ndarray]]:
        """Yields blocks with their bytes, until a read fails.

        The failure is recorded and not raised, so that all ranks keep making the same collectives.
        """
        if self._failure or not blocks:
            return
        if self._archives is None:
            self._failure = "A block from rank 0 is missing."
            return
        try:
            yield from zip(blocks, self._archives.read(blocks), strict=True)
        except CheckpointError as error:
            self._failure = str(error)

    def _broadcast(self, readers: dict[Block, int]) -> Iterator[tuple[Block, np.ndarray]]:
        """Yields each block on all ranks, although only its reader fetches it."""
        group = self._group
        rank = group.rank
        own = self._read([block for block, reader in readers.items() if reader == rank])
        for block, reader in readers.items():
            # The last byte says whether the sender had the block. Its read may have failed, or an
            # elastic job may have lost a rank and renumbered the others.
            message = np.zeros(block.size + 1, np.uint8)
            fetched = next(own, None) if reader == rank else None
            if fetched is not None:
                message[:-1] = fetched[1]
                message[-1] = 1
            message = group.broadcast_array(message, reader % group.size)
            if message[-1]:
                yield block, message[:-1]
            else:
                yield from self._read([block])


def newest(storage: Storage, group: ProcessGroup) -> tuple[str, Checkpoint] | None:
    """Returns the name and contents of the newest intact checkpoint that rank 0 has, if it has any.

    This is a collective: every rank must call it.
    """
    return next(intact(storage, from_chief(group, storage.sizes), group), None)


def intact(
    storage: Storage, sizes: dict[str, int], group: ProcessGroup
) -> Iterator[tuple[str, Checkpoint]]:
    """Yields the names and contents of the intact checkpoints, the newest first.

    `sizes` is rank 0's listing of the storage. Advancing the iterator is a collective: every rank
    must do it.
    """
    names = committed(sizes)[::-1]
    is_any_intact = False
    for name in names:
        try:
            yield name, _open(storage, name, sizes, group)
            is_any_intact = True
        except StorageError:  # the file may be intact, and an earlier one would silently lose steps
            raise
        except CheckpointError as error:
            if group.rank == 0:
                _log.warning(
                    "%s/%s is damaged, so the previous one is used. %s",
                    storage.location,
                    name,
                    error,
                )
    if names and not is_any_intact:
        message = (
            "All checkpoints are damaged, and will not be overwritten; use another directory to "
            "start over."
        )
        raise CheckpointError(message, directory=str(storage.location), damaged=names)


def _open(storage: Storage, name: str, sizes: dict[str, int], group: ProcessGroup) -> Checkpoint:
    """Opens a checkpoint after verifying all checksums, so that damage changes no variable."""

    @functools.cache
    def chief_archives() -> Archives:
        return Archives(storage, name, sizes)

    about, checksum, num_ranks = from_chief(
        group, lambda: (chief_archives().about, chief_archives().checksum, group.size)
    )
    if about["format"] not in READABLE_FORMATS:
        return Checkpoint(about, {})
    if about["format"] < FIRST_FORMAT_WITH_BLOCKS:
        return Checkpoint(about, unpack(_broadcast_file(storage, name, sizes[name], group), about))
    from_chief(group, lambda: check_file_sizes(about, name, sizes))

    def verify_own_blocks() -> Archives | None:
        if not {name, *_shard_files(about)} <= storage.names():
            return None
        archives = Archives(storage, name, sizes, about) if group.rank else chief_archives()
        if archives.checksum != checksum:  # another run has left a file on this rank's own disk
            return None
        archives.verify(_ReadPlan(about, num_ranks).blocks_of(group.rank))
        return archives

    archives = None
    if num_ranks > 1:
        with contextlib.suppress(CheckpointError):
            archives = verify_own_blocks()
    verified = all_gather_json(group, archives is not None, "verify a checkpoint")
    # A rank that an elastic job has lost may have left blocks unverified.
    if sum(verified) == num_ranks:
        return _Stored(about, archives, group, num_readers=num_ranks)

    # Only rank 0 can tell damage from a directory that is not shared.
    from_chief(group, lambda: chief_archives().verify(_ReadPlan(about, 1).blocks_of(0)))
    return _Stored(about, None if group.rank else chief_archives(), group, num_readers=1)


def _broadcast_file(storage: Storage, name: str, size: int, group: ProcessGroup) -> bytes:
    """Returns a file of rank 0, or raises its `StorageError`, on all ranks.

    This is a collective: every rank must call it.
    """

    @functools.cache
    def download() -> bytes:
        return storage.read(name, 0, size)

    from_chief(group, lambda: len(download()))
    return group.broadcast_bytes(b"" if group.rank else download())


def _shard_files(about: About) -> list[str]:
    """Returns the files of a checkpoint besides the one that commits it."""
    files: set[File] = set()
    for name, entry in about["arrays"].items():
        is_frozen = name in frozen_arrays(about)
        writers = {writer for _, _, writer in entry["shards"]}
        files.update(File(writer, is_frozen) for writer in writers)
    return [file_name(about, file) for file in files - {File(0)}]


def from_chief(group: ProcessGroup, compute: Callable[[], _Plain]) -> _Plain:
    """Runs a function on rank 0.

    All ranks return its plain result, or raise its `CheckpointError`.
    """
    try:
        answer: dict[str, object] = {} if group.rank else {"result": compute()}
    except CheckpointError as error:
        is_storage = isinstance(error, StorageError)
        answer = {"error": error.description, "facts": error.received, "is_storage": is_storage}
    received = json.loads(group.broadcast_bytes(json.dumps(answer, default=str).encode()))
    if "error" in received:
        kind = StorageError if received["is_storage"] else CheckpointError
        raise kind(received["error"], **received["facts"])
    return received["result"]
