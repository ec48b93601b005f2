"""Writes checkpoints in the background, each rank its own shards."""

from __future__ import annotations

import contextlib
import json
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import BinaryIO, TYPE_CHECKING, TypeVar

import numpy as np

from tfdist.errors import StateLostError
from tfdist.state import checkpoint_file
from tfdist.state.checkpoint_file import (
    About,
    Block,
    blocks,
    committed,
    file_name,
    leftovers,
    Shard,
    write_archive,
)
from tfdist.state.storage import AbortedError, Storage, StorageError

if TYPE_CHECKING:
    from tfdist.comm.process_group import ProcessGroup

_log = logging.getLogger(__name__)
_Plain = TypeVar("_Plain")
# Any other outcome is the text of an error.
_WRITTEN = "written"
_NOT_FINITE = "not finite"
_ABORTED = "aborted"
_PATIENCE_S = 3.0
_ARENA_BYTES = 2**26
_COPY_BYTES = 2**23
_COPY_THREADS = 4
_ALIGNMENT = 64


def all_gather_json(group: ProcessGroup, value: _Plain, purpose: str) -> list[_Plain]:
    """Returns the plain values of all ranks; in an elastic job, of those that are left."""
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
            # Each holds its source, which may be a copy from a GPU.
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
    2. `start`: a thread writes this rank's file. Rank 0 commits its own once it sees the others,
       and removes old files.
    3. `wait`: all ranks learn the outcome.
    """

    def __init__(self, storage: Storage, group: ProcessGroup, keep: int) -> None:
        self._storage = storage
        self._group = group
        self._keep = keep
        self._write: _Write | None = None
        # Whether this rank can write to the folder of a rank 0, by that one's `_id`.
        self._is_shared: dict[str, bool] = {}
        self._id = secrets.token_hex(6)
        self._count = 0

    def prepare(self, state: dict[str, Shard], about: About) -> None:
        """Takes the snapshot, and empties `state`; rank 0's `about` counts.

        It may be repeated if a rank is lost in it.
        """
        group = self._group
        self._write = None
        self._count += 1

        spans = np.array(
            [(state[name].span.start, state[name].span.stop) for name in sorted(state)], np.int64
        )
        table = group.all_gather_stacked(spans, f"save a checkpoint of {len(state)} arrays")
        arrays = {}
        snapshot = {}
        with _copying() as copy:
            for column, name in enumerate(sorted(state)):
                shard = state.pop(name)
                held = reversed(list(enumerate(table[:, column].tolist())))
                lowest = {(start, stop): rank for rank, (start, stop) in held if start < stop}
                if sum(stop - start for start, stop in lowest) < math.prod(shard.shape):
                    raise StateLostError(
                        "A lost rank has taken a shard along: restart from the last checkpoint.",
                        array=name,
                    )
                if group.rank in (0, *lowest.values()):
                    # Holding the tensor instead would make the next step copy it, and in a GPU's
                    # memory.
                    values = copy(shard.flat())
                    snapshot[name] = shard._replace(values=values)
                    is_extension = checkpoint_file.is_extension_dtype(values.dtype)
                    dtype = values.dtype.name if is_extension else values.dtype.str
                    arrays[name] = {
                        "dtype": dtype,
                        "shape": shard.shape,
                        "shards": sorted((*s, r) for s, r in lowest.items()),
                    }
        layout = {
            "id": f"{self._id}-{self._count}",
            "block_bytes": checkpoint_file.BLOCK_BYTES,
            "arrays": arrays,
        }
        text = ""
        if group.rank == 0:
            metadata = {**about, **layout, "format": checkpoint_file.FORMAT, "ranks": group.size}
            text = json.dumps(metadata)
        text = group.broadcast_bytes(text.encode()).decode()

        write = _Write(self._storage, text, snapshot, group.rank, self._keep)
        if len(write.blocks) > 1:
            is_shared = self._probe(write.about)
            for rank in sorted(rank for rank in write.blocks if rank and not is_shared[rank]):
                self._relay(write, rank)
        self._write = write
        # An elastic rank may miss the last collective, so nothing depends on it.
        group.barrier(lambda: "write a checkpoint")

    def start(self) -> None:
        if self._write is not None:
            self._write.start()

    def wait(self) -> bool:
        """Waits for the write, if any; False if a lost rank has taken a part of it along.

        Raises any rank's failure on all.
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

    def _probe(self, about: About) -> list[bool]:
        """Returns whether each rank sees a file that rank 0 writes, and can write next to it."""
        group = self._group
        chief = about["id"].partition("-")[0]
        known = all_gather_json(group, self._is_shared.get(chief), "probe the checkpoint directory")
        if None not in known:
            return list(map(bool, known))
        first, own = (f".{file_name(about)}.{about['id']}.{rank}.tmp" for rank in (0, group.rank))
        is_shared = False
        for is_turn in (group.rank == 0, group.rank > 0):
            with contextlib.suppress(StorageError):
                if is_turn and (own == first or first in self._storage.sizes()):
                    self._storage.write(own, lambda file: file.write(b"probe"))
                    is_shared = True
            are_shared = all_gather_json(group, is_shared, "probe the checkpoint directory")
        self._is_shared[chief] = is_shared
        if is_shared:
            with contextlib.suppress(StorageError):
                self._storage.remove(own)
        return are_shared

    def _relay(self, write: _Write, rank: int) -> None:
        """Has rank 0 write another rank's file, one block at a time."""
        group = self._group
        lost = list[Exception]()
        is_mine = group.rank == rank
        if is_mine:
            write.outcome = _WRITTEN if write.is_finite() else _NOT_FINITE
        is_refused = is_mine and write.outcome == _NOT_FINITE
        if int(group.barrier(lambda: "send a shard to rank 0", int(is_refused))):
            return

        def receive() -> Iterator[tuple[Block, np.ndarray]]:
            for block in write.blocks[rank]:
                if is_mine:
                    data = write.values(block).view(np.uint8)
                else:
                    data = np.empty(block.size, np.uint8)
                try:
                    yield block, group.broadcast_array(data, rank)
                except Exception as error:  # no failure of the storage
                    lost.append(error)
                    raise

        received = receive()
        size = sum(block.size for block in write.blocks[rank])
        if group.rank == 0:
            try:
                self._storage.write(
                    file_name(write.about, rank),
                    lambda file: write_archive(file, received),
                    size,
                    retries=False,
                )
            except StorageError as error:
                write.outcome = str(error)
        if lost:
            raise lost[0]
        for _ in received:  # also after a failure, to stay in step with the other ranks
            pass


class _Write(threading.Thread):
    """This rank's part in writing one checkpoint."""

    def __init__(
        self, storage: Storage, text: str, snapshot: dict[str, Shard], rank: int, keep: int
    ) -> None:
        super().__init__(name="tfdist-checkpoint", daemon=True)
        self._storage = storage
        self._text = text
        self._snapshot = snapshot
        self.rank = rank
        self._keep = keep
        self.about: About = json.loads(text)
        self.blocks: dict[int, list[Block]] = {0: []}
        for block in blocks(self.about):
            self.blocks.setdefault(block.rank, []).append(block)
        self._file = file_name(self.about, rank)
        self.outcome = "" if rank in self.blocks else _WRITTEN
        self._missing = {
            file_name(self.about, other) for other in self.blocks if other and rank == 0
        }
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
        checked = (
            block for block in self.blocks[self.rank] if self._snapshot[block.array].must_be_finite
        )
        if all(np.isfinite(self.values(block)).all() for block in checked):
            return True
        _log.warning(
            "Weights or optimizer state hold NaN or infinity after epoch %d: no checkpoint is "
            "written, so those in %s stay. RollbackOnDivergence can recover during training.",
            self.about["place"]["epoch"],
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
            before = [name for name in self._storage.sizes() if f".{self.about['id']}." not in name]
        stale = leftovers(before, committed(before))
        self._remove(stale)

        self._storage.write(
            self._file, self._fill, sum(block.size for block in self.blocks[self.rank])
        )
        if self.rank == 0:
            names = committed({*before, self._file})
            # Later ones are damaged, and do not count.
            old = names[: names.index(self._file) + 1][: -self._keep]
            self._remove(old + leftovers(set(before) - set(stale), set(names) - {*old, self._file}))
        return _WRITTEN

    def _fill(self, file: BinaryIO) -> None:
        write_archive(
            file,
            ((block, self.values(block)) for block in self.blocks[self.rank]),
            "" if self.rank else self._text,
        )
        written_at_s = time.monotonic()
        delay_s = 0.005
        # After an error, other ranks may be slow or dead.
        patience_s = _PATIENCE_S + 2 * (written_at_s - self._begun_at_s)
        while self._missing:
            is_last = (
                self._is_concluded.wait(delay_s)
                or time.monotonic() > max(self.closed_at_s, written_at_s) + patience_s
            )
            self._missing -= self._reported | self._storage.sizes().keys()
            if self._missing and is_last:
                raise AbortedError
            delay_s = min(1.5 * delay_s, 0.5)

    def _remove(self, names: list[str]) -> None:
        try:
            for name in names:
                self._storage.remove(name)
        except StorageError as error:
            _log.warning("Old checkpoint files stay until the next save. %s", error)
