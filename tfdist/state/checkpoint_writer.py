"""Writes checkpoints in the background, each rank its own shards."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import BinaryIO, NamedTuple, TYPE_CHECKING, TypeVar

import numpy as np

from tfdist.state import checkpoint_file
from tfdist.state.checkpoint_file import (
    About,
    Block,
    committed,
    File,
    file_name,
    frozen_arrays,
    leftovers,
    probe_name,
    Shard,
    write_archive,
)
from tfdist.state.frozen_files import FrozenArray, FrozenFiles, unused_shared_files
from tfdist.state.shard_layout import ShardLayout
from tfdist.state.single_writer import OwnCheckpoints
from tfdist.state.storage import AbortedError, Storage, StorageError

if TYPE_CHECKING:
    from tfdist.comm.process_group import ProcessGroup

_log = logging.getLogger(__name__)
_Plain = TypeVar("_Plain")
# The outcomes of a write. Any other outcome is the text of an error.
_WRITTEN = "written"
_NOT_FINITE = "not finite"
_ABORTED = "aborted"
_MIN_WAIT_S = 3.0
# A failed probe is repeated after this multiple of its duration, since it may wait for time-outs.
_REPROBE_FACTOR = 100
_ARENA_BYTES = 2**26
_COPY_BYTES = 2**23
_COPY_THREADS = 4
_ALIGNMENT = 64


def all_gather_json(group: ProcessGroup, value: _Plain, purpose: str) -> list[_Plain]:
    """Gathers a JSON value from each rank; an elastic job leaves out the ranks that it has lost."""
    data = json.dumps(value).encode()
    longest = int(group.all_gather_stacked(np.array([len(data)]), purpose).max())
    return [
        json.loads(row.tobytes())
        for row in group.all_gather_stacked(np.array(bytearray(data.ljust(longest))), purpose)
    ]


@contextlib.contextmanager
def _copying() -> Iterator[Callable[[np.ndarray], np.ndarray]]:
    """Yields a function that copies a flat array; the copies are complete when the context ends.

    Page faults take most of the time, so threads share them, and copies share buffers that are
    large enough for huge pages.
    """
    free = np.empty(0, np.uint8)
    pending = list[Future[None]]()

    def copy(values: np.ndarray) -> np.ndarray:
        nonlocal free
        source = np.ascontiguousarray(values).view(np.uint8)
        size = values.nbytes
        if size < _COPY_BYTES // 64:
            return values.copy()
        if size > len(free):
            free = np.empty(max(size, _ARENA_BYTES), np.uint8)
        target = free[:size]
        free = free[size + -size % _ALIGNMENT :]
        for start in range(0, size, _COPY_BYTES):
            part = slice(start, start + _COPY_BYTES)
            pending.append(pool.submit(np.copyto, target[part], source[part]))
            # A pending copy keeps its source alive, which may itself be a copy from a GPU, so limit
            # their number.
            if len(pending) > _COPY_THREADS:
                pending.pop(0).result()
        return target.view(values.dtype)

    with ThreadPoolExecutor(_COPY_THREADS) as pool:
        yield copy
        for future in pending:
            future.result()


class CheckpointWriter:
    """Writes one checkpoint at a time. Only the training thread uses collectives.

    Every rank must call, in this order:

    1. `prepare`: the lowest rank that holds a shard copies it. A rank that cannot reach the folder
       sends its shards to rank 0.
    2. `start`: a thread writes this rank's files. Once rank 0 sees the other ranks' files, it
       commits its own file and removes old ones.
    3. `wait`: all ranks learn the outcome.

    Args:
        storage: Where the checkpoints are.
        group: The ranks that save.
        keep: How many checkpoints stay.
        incremental: Whether checkpoints may share files of frozen arrays by name. Otherwise they
            do so only by hard links, and only if they consist of several files anyway.

    Attributes:
        grace_period_s: The time from a preemption's signal until the process is killed. Rank 0
            warns once if saves are too slow for it.
        may_reprobe: Whether a rank that could not reach the folder spends time on trying again.
        keeps_epoch: Whether the newest checkpoint between two epochs stays in any case.
        own: The checkpoints that this job has found or written.
    """

    def __init__(
        self, storage: Storage, group: ProcessGroup, keep: int, *, incremental: bool = False
    ) -> None:
        self.grace_period_s = math.inf
        self.may_reprobe = True
        self.keeps_epoch = False
        self._storage = storage
        self._group = group
        self._keep = keep
        self._incremental = incremental
        self._frozen_files = FrozenFiles(storage, is_shared=incremental)
        self.own = OwnCheckpoints(storage)
        self._write: _Write | None = None
        self._layout: ShardLayout | None = None
        self._layout_key: object = None
        # Whether this rank can write to the folder of a rank 0, by that one's `_id`.
        self._is_shared: dict[str, bool] = {}
        self._reprobe_at_s = math.inf
        self._has_warned_of_relay = False
        self._id = secrets.token_hex(6)
        self._count = 0

    def continue_from(self, about: About) -> None:
        """Lets later saves use the frozen files of a checkpoint that has just been verified."""
        if self._group.rank == 0:
            self._frozen_files.remember(about)

    def check_writable(self) -> None:
        """Raises `StorageError` on all ranks unless rank 0 can save.

        This is a collective: every rank must call it.
        """
        failure = ""
        if self._group.rank == 0:
            try:
                self._write_and_remove_probe()
            except StorageError as error:
                failure = str(error)
        failure = max(all_gather_json(self._group, failure, "check the checkpoint directory"))
        if failure:
            shared_error = StorageError(f"No checkpoint can be saved. {failure}")
            shared_error.received = {"directory": str(self._storage.location)}
            raise shared_error

    def _write_and_remove_probe(self) -> None:
        storage = self._storage
        name = probe_name(self._id, 0)
        try:
            storage.write_probe(name)
        except StorageError as error:
            if getattr(error.__cause__, "errno", None) not in (errno.ENOSPC, errno.EDQUOT):
                raise
            # A killed save may have filled the disk with files that the next one would remove.
            names = storage.names()
            storage.remove_all(leftovers(names, committed(names)))
            storage.remove_all(unused_shared_files(storage, names, committed(names), {}))
            storage.write_probe(name)
        with contextlib.suppress(StorageError):  # saving works without the right to delete
            storage.remove(name)

    def prepare(
        self,
        state: dict[str, Shard],
        about: About,
        checksum_frozen: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        """Copies this rank's shards for writing, and empties `state`.

        Only rank 0's `about`, the metadata, is stored.

        `checksum_frozen` returns signed 64-bit checksums of this rank's shards of the arrays that
        training is not expected to change. The call may be repeated if a rank is lost in it.
        """
        group = self._group
        self._write = None
        self._count += 1
        begun_at_s = time.monotonic()

        layout = self._agree_on_layout(state)
        frozen = self._gather_frozen(state, layout, checksum_frozen)

        # The other ranks get only what names their files and sizes their blocks.
        header: About = {}
        about_json = ""
        if group.rank == 0:
            dtypes = {name: _dtype_name(shard) for name, shard in state.items()}
            header = {"id": f"{self._id}-{self._count}", "place": about["place"], "dtypes": dtypes}
            header |= self._frozen_files.plan(header, frozen)
            about_json = json.dumps(_metadata(about, header, group.size))
        header = json.loads(group.broadcast_bytes(json.dumps(header).encode()))

        names = set(layout.spans_of(group.rank))
        if header.get("reuses_frozen"):
            names -= frozen_arrays(header).keys()
        snapshot = _take_snapshot(state, names)

        contents = _Contents(header, about_json, layout, snapshot, begun_at_s)
        self.own.add(file_name(header, File(0)), header["id"])
        retention = _Retention(self._keep, self.keeps_epoch, self.own)
        write = _Write(self._storage, contents, group.rank, retention, self._frozen_files)
        if len(layout.writers) > 1:
            is_shared = self._probe(header["id"])
            relayed = [rank for rank in layout.writers[1:] if not is_shared[rank]]
            self._warn_of_relay(relayed)
            for rank in relayed:
                self._relay(write, rank, contents.files_of(rank))
        self._write = write
        # An elastic rank may miss the last collective, so nothing depends on it.
        group.barrier(lambda: "write a checkpoint")

    def start(self) -> None:
        if self._write is not None:
            self._write.start()

    def wait(self) -> bool:
        """Waits for the pending write, and raises on all ranks if it has failed on any.

        Returns True if the checkpoint was committed, or skipped for holding NaN or infinity.
        Returns False if no write was pending, or if a rank was lost before it had written its part.
        """
        write = self._write
        purpose = "wait for a checkpoint"
        is_chief = write is not None and write.rank == 0
        reports = all_gather_json(
            self._group, write.result() if write and not is_chief else None, purpose
        )
        if write and is_chief:
            write.conclude({name for name, outcome in filter(None, reports) if outcome == _WRITTEN})
        last = all_gather_json(self._group, write.result() if write and is_chief else None, purpose)
        self._write = None
        if write and is_chief:
            self._warn_if_slow(write.duration_s)
        outcomes = dict(filter(None, reports + last))
        for name, outcome in outcomes.items():
            if outcome not in (_WRITTEN, _NOT_FINITE, _ABORTED):
                raise StorageError(
                    f"Saving {name} has failed; earlier checkpoints are intact. {outcome}"
                )
        return _NOT_FINITE in outcomes.values() or any(
            outcome == _WRITTEN for _, outcome in filter(None, last)
        )

    def close(self) -> None:
        """Waits for the write without collectives, as after an error; a failure is only logged."""
        write = self._write
        self._write = None
        if write is not None:
            write.closed_at_s = time.monotonic()
            write.result()

    def _agree_on_layout(self, state: dict[str, Shard]) -> ShardLayout:
        """Returns the last save's layout, or gathers a new one if any rank's shards differ."""
        group = self._group
        shapes = {name: state[name].shape for name in sorted(state)}
        spans = [(state[name].span.start, state[name].span.stop) for name in shapes]
        key = (group.rank, group.size, shapes, spans)
        purpose = f"save a checkpoint of {len(state)} arrays"
        num_changed = int(group.barrier(lambda: purpose, int(key != self._layout_key)))
        if num_changed or self._layout is None:
            self._layout_key = None  # in case a rank is lost in the all-gather
            all_spans = group.all_gather_stacked(np.array(spans, np.int64), purpose)
            self._layout = ShardLayout(shapes, all_spans)
            self._layout_key = key
        return self._layout

    def _gather_frozen(
        self,
        state: dict[str, Shard],
        layout: ShardLayout,
        checksum_frozen: Callable[[], Mapping[str, int]],
    ) -> dict[str, FrozenArray]:
        """Returns, on rank 0, the arrays that may go to frozen files."""
        group = self._group
        # Scripts may rely on a checkpoint of replicated state being one complete file.
        if len(layout.writers) == 1 and not self._incremental:
            return {}
        checksums = checksum_frozen() if self._incremental or self._storage.has_links else {}
        purpose = "compare frozen weights with the last checkpoint"
        if not int(group.barrier(lambda: purpose, len(checksums))):
            return {}

        names = sorted(state)
        rows = [(name in checksums, checksums.get(name, 0)) for name in names]
        table = group.all_gather_stacked(np.array(rows, np.int64), purpose)
        if group.rank or len(table) != layout.num_ranks:  # an elastic job may have lost a rank
            return {}
        arrays = {}
        for column in np.flatnonzero(table[:, :, 0].all(axis=0)).tolist():
            shard = state[names[column]]
            shards = layout.shards_at(column)
            writers = shards[:, 2]
            storage_form = f"{_dtype_name(shard)} {checkpoint_file.BLOCK_BYTES}".encode()
            identity = storage_form + shards.tobytes() + table[writers, column, 1].tobytes()
            arrays[names[column]] = FrozenArray(
                hashlib.blake2b(identity, digest_size=8).hexdigest(),
                math.prod(shard.shape) * shard.dtype.itemsize,
                writers.tolist(),
            )
        return arrays

    def _probe(self, checkpoint_id: str) -> list[bool]:
        """Returns whether each rank sees a file that rank 0 writes, and can write next to it."""
        group = self._group
        purpose = "probe the checkpoint directory"
        chief = checkpoint_id.partition("-")[0]
        is_shared = self._is_shared.get(chief)
        if not is_shared and self.may_reprobe and time.monotonic() >= self._reprobe_at_s:
            is_shared = None
        known = all_gather_json(group, is_shared, purpose)
        if None not in known:
            return list(map(bool, known))

        begun_at_s = time.monotonic()
        is_probing = group.rank == 0 or is_shared is None
        if group.rank == 0:
            is_shared = self._try_probe(checkpoint_id)
        group.barrier(lambda: purpose)
        if is_shared is None:
            is_shared = self._try_probe(checkpoint_id)
        are_shared = all_gather_json(group, is_shared, purpose)

        self._is_shared[chief] = is_shared
        if is_probing and is_shared:
            with contextlib.suppress(StorageError):
                self._storage.remove(probe_name(checkpoint_id, group.rank))
        elif is_probing:
            self._reprobe_at_s = begun_at_s + _REPROBE_FACTOR * (time.monotonic() - begun_at_s)
        return are_shared

    def _try_probe(self, checkpoint_id: str) -> bool:
        rank = self._group.rank
        try:
            if rank and probe_name(checkpoint_id, 0) not in self._storage.names():
                return False
            self._storage.write_probe(probe_name(checkpoint_id, rank))
        except StorageError:
            return False
        return True

    def _warn_of_relay(self, ranks: list[int]) -> None:
        if not ranks or self._group.rank or self._has_warned_of_relay:
            return
        self._has_warned_of_relay = True
        _log.warning(
            "%d of %d ranks, such as rank %d, cannot write to rank 0's %s. They send their shards "
            "to rank 0 while training waits. Use shared storage, with credentials on every host.",
            len(ranks),
            self._group.size,
            ranks[0],
            self._storage.location,
        )

    def _warn_if_slow(self, duration_s: float) -> None:
        if 2 * duration_s <= self.grace_period_s:
            return
        _log.warning(
            "Saving took %.1f s, and the grace period is %g s. A preemption must finish a pending "
            "save and then its own, or the steps since the last checkpoint are lost. Raise "
            "--grace-period and the scheduler's notice, or set `every_steps`.",
            duration_s,
            self.grace_period_s,
        )
        self.grace_period_s = math.inf

    def _relay(self, write: _Write, rank: int, files: Mapping[File, list[Block]]) -> None:
        """Has rank 0 write another rank's files."""
        group = self._group
        is_mine = group.rank == rank
        if is_mine:
            write.outcome = _WRITTEN if write.is_finite() else _NOT_FINITE
        is_refused = is_mine and write.outcome == _NOT_FINITE
        if int(group.barrier(lambda: "send a shard to rank 0", int(is_refused))):
            return
        for file, blocks in files.items():
            self._relay_file(write, file, blocks)

    def _relay_file(self, write: _Write, file: File, blocks: list[Block]) -> None:
        """Sends a file to rank 0, one block at a time."""
        group = self._group
        lost = list[Exception]()

        def receive() -> Iterator[tuple[Block, np.ndarray]]:
            for block in blocks:
                if group.rank == file.rank:
                    data = write.values(block).view(np.uint8)
                else:
                    data = np.empty(block.size, np.uint8)
                try:
                    yield block, group.send_to_chief(data, file.rank)
                except Exception as error:  # no failure of the storage
                    lost.append(error)
                    raise

        received = receive()
        size = sum(block.size for block in blocks)
        if group.rank == 0:
            try:
                self._storage.write(
                    file_name(write.header, file),
                    lambda stream: write_archive(stream, received),
                    size,
                    retries=False,
                )
            except StorageError as error:
                write.outcome = str(error)
        if lost:
            raise lost[0]
        for _ in received:  # also after a failure, to stay in step with the other ranks
            pass


def _metadata(about: About, header: About, num_ranks: int) -> About:
    """Returns what a checkpoint stores of itself, without "arrays"."""
    metadata = about | {
        "id": header["id"],
        "block_bytes": checkpoint_file.BLOCK_BYTES,
        "format": checkpoint_file.FORMAT,
        "ranks": num_ranks,
    }
    if "frozen" in header:
        return metadata | {"frozen": header["frozen"]}
    return metadata


def _take_snapshot(state: dict[str, Shard], names: set[str]) -> dict[str, Shard]:
    """Copies the named shards to host memory, and empties `state`."""
    snapshot = {}
    with _copying() as copy:
        for name in sorted(state):
            shard = state.pop(name)
            if name in names:
                # Holding the tensor would make the next step copy it, and in a GPU's memory.
                snapshot[name] = shard._replace(values=copy(shard.flat()))
    return snapshot


def _dtype_name(shard: Shard) -> str:
    dtype = shard.dtype
    return dtype.name if checkpoint_file.is_extension_dtype(dtype) else dtype.str


class _Contents(NamedTuple):
    """What one rank knows and holds of a checkpoint that is being saved."""

    header: About  # the "id", "place" and "dtypes", and what `FrozenFiles.plan` has added
    about_json: str  # the metadata without "arrays"; empty except on rank 0
    layout: ShardLayout
    snapshot: dict[str, Shard]
    begun_at_s: float

    def files_of(self, rank: int) -> dict[File, list[Block]]:
        """Returns the blocks of the files that a rank has to write, in the order of writing.

        The file of frozen arrays comes first, so once the rank's other file exists, both are
        complete.
        """
        frozen = frozen_arrays(self.header)
        files = [File(rank)]
        if frozen and not self.header["reuses_frozen"] and rank in self.header["frozen"]["ranks"]:
            files.insert(0, File(rank, is_frozen=True))
        return {file: self.layout.blocks_of(file, self.header["dtypes"], frozen) for file in files}


class _Retention(NamedTuple):
    """Which checkpoints rank 0 may remove or replace; see `CheckpointWriter`."""

    keep: int
    keeps_epoch: bool
    own: OwnCheckpoints

    def outdated(self, names: list[str]) -> list[str]:
        """Returns the checkpoints to remove among `names`, which are sorted from old to new."""
        between_epochs = [name for name in names if "-step-" not in name]
        kept = between_epochs[-1:] if self.keeps_epoch else []
        return [name for name in names[: -self.keep] if name not in kept]


class _Write(threading.Thread):
    """This rank's part in writing one checkpoint."""

    def __init__(
        self,
        storage: Storage,
        contents: _Contents,
        rank: int,
        retention: _Retention,
        frozen_files: FrozenFiles,
    ) -> None:
        super().__init__(name="tfdist-checkpoint", daemon=True)
        self._storage = storage
        self._contents = contents
        self._snapshot = contents.snapshot
        self.rank = rank
        self._retention = retention
        self.header = contents.header
        self._frozen_files = frozen_files
        files = contents.files_of(rank)
        self._blocks = files[File(rank)]
        self._frozen_blocks = files.get(File(rank, is_frozen=True), [])
        self._file = file_name(self.header, File(rank))
        self.outcome = "" if rank in contents.layout.writers else _WRITTEN
        self.duration_s = 0.0
        self._missing = set[str]()
        if rank == 0:
            others = contents.layout.writers[1:]
            self._missing = {file_name(self.header, File(other)) for other in others}
        self._reported = set[str]()
        self._is_concluded = threading.Event()
        self._begun_at_s = time.monotonic()
        self.closed_at_s = math.inf

    def values(self, block: Block) -> np.ndarray:
        shard = self._snapshot[block.array]
        return shard.flat()[
            block.span.start - shard.span.start : block.span.stop - shard.span.start
        ]

    def is_finite(self) -> bool:
        blocks = self._frozen_blocks + self._blocks
        checked = (block for block in blocks if self._snapshot[block.array].must_be_finite)
        if all(np.isfinite(self.values(block)).all() for block in checked):
            return True
        _log.warning(
            "Weights or optimizer state hold NaN or infinity after epoch %d: no checkpoint is "
            "written, so those in %s stay. RollbackOnDivergence can recover during training.",
            self.header["place"]["epoch"],
            self._storage.location,
        )
        return False

    def conclude(self, written: set[str]) -> None:
        """Tells rank 0 which files the other ranks have written, and that no more will come."""
        self._reported = written
        self._is_concluded.set()

    def result(self) -> tuple[str, str]:
        """Waits for the thread; returns the name of the file, and the outcome."""
        if self.is_alive():
            self.join()
        return self._file, self.outcome or _ABORTED

    def run(self) -> None:
        try:
            if not self.outcome:
                self.outcome = self._store() if self.is_finite() else _NOT_FINITE
        except AbortedError:
            _log.warning(
                "%s is not written, since another rank has not written its shard.", self._file
            )
        except Exception as error:
            self.outcome = str(error) or type(error).__name__
            _log.error("Saving %s has failed. %s", self._file, self.outcome)
        finally:
            self._snapshot.clear()

    def _store(self) -> str:
        # Only files from before this write are removed: if the job evicts this rank meanwhile,
        # newer ones are its successor's.
        before = []
        if self.rank == 0:
            before = [
                name for name in self._storage.names() if f".{self.header['id']}." not in name
            ]
            self._retention.own.check(before)
        stale = leftovers(before, committed(before))
        stale += unused_shared_files(self._storage, before, committed(before), self.header)
        self._remove(stale)

        if self._frozen_blocks:
            self._storage.write(
                file_name(self.header, File(self.rank, is_frozen=True)),
                lambda file: self._write_blocks(file, self._frozen_blocks),
                sum(block.size for block in self._frozen_blocks),
            )
        self._storage.write(self._file, self._fill, sum(block.size for block in self._blocks))
        if self.rank == 0:
            self._frozen_files.remember(self.header)
            names = committed({*before, self._file})
            # Checkpoints later than this one could not be resumed from, and do not count as kept.
            old = self._retention.outdated(names[: names.index(self._file) + 1])
            remaining = set(before) - set(stale)
            others = committed(set(names) - {*old, self._file})
            shards = leftovers(remaining, others)
            shards += unused_shared_files(self._storage, remaining, others, self.header)
            # A checkpoint that is still committed must keep its shards.
            self._remove(old, shards)
        self.duration_s = time.monotonic() - self._contents.begun_at_s
        return _WRITTEN

    def _write_blocks(self, file: BinaryIO, blocks: list[Block], metadata: str = "") -> None:
        write_archive(file, ((block, self.values(block)) for block in blocks), metadata)

    def _fill(self, file: BinaryIO) -> None:
        metadata = ""
        if self.rank == 0:
            contents = self._contents
            metadata = contents.layout.describe(contents.about_json, self.header["dtypes"])
        self._write_blocks(file, self._blocks, metadata)

        written_at_s = time.monotonic()
        delay_s = 0.005
        # After an error, other ranks may be slow or dead.
        wait_s = _MIN_WAIT_S + 2 * (written_at_s - self._begun_at_s)
        while self._missing:
            is_last = (
                self._is_concluded.wait(delay_s)
                or time.monotonic() > max(self.closed_at_s, written_at_s) + wait_s
            )
            self._missing -= self._reported
            if self._missing:
                self._missing -= self._storage.names()
            if self._missing and is_last:
                raise AbortedError
            delay_s = min(1.5 * delay_s, 0.5)

    def _remove(self, *batches: list[str]) -> None:
        """Removes one batch of files after the other, until one fails."""
        try:
            for names in batches:
                self._storage.remove_all(names)
        except StorageError as error:
            _log.warning("Old checkpoint files stay until the next save. %s", error)
