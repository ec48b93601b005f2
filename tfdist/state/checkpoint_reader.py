"""Finds the newest intact checkpoint, and reads the part of it that a rank needs."""

from __future__ import annotations

import contextlib
import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_file import (
    About,
    Archives,
    blocks,
    committed,
    FORMAT,
    READABLE_FORMATS,
    unpack,
)
from tfdist.state.checkpoint_writer import all_gather_json
from tfdist.state.storage import Storage, StorageError

if TYPE_CHECKING:
    from tfdist.comm.process_group import ProcessGroup

_log = logging.getLogger(__name__)
_Plain = TypeVar("_Plain")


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
        """Some elements of the flattened array."""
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
        """Returns some elements of the sum over some rows of an array that is stacked by rank.

        `convert` gives the elements their dtype.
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


class _Stored(Checkpoint):
    """Reads one block at a time: each rank from the storage if `is_shared`, else rank 0 for all."""

    def __init__(
        self, about: About, archives: Archives | None, group: ProcessGroup, *, is_shared: bool
    ) -> None:
        super().__init__(about, {})
        self._archives = archives
        self._group = group
        self._is_shared = is_shared
        self.shapes = {name: tuple(entry["shape"]) for name, entry in about["arrays"].items()}
        self.dtypes = {name: np.dtype(entry["dtype"]) for name, entry in about["arrays"].items()}

    def _parts(self, name: str, spans: Sequence[range]) -> Iterator[tuple[slice, np.ndarray]]:
        group = self._group
        failure = ""
        if not self._is_shared:
            group.barrier(lambda: f"receive {name} of a checkpoint")
        for block in blocks(self.about, [name]):
            first = block.span.start
            last = block.span.stop
            needed = []
            for span in spans:
                overlap = range(max(span.start, first), min(span.stop, last))
                if overlap:
                    needed.append((span.start, overlap))
            if self._is_shared and not needed:
                continue
            data = np.zeros(block.size, np.uint8)
            try:
                if self._archives is not None and not failure:
                    data = self._archives.read(block)
            except CheckpointError as error:
                failure = str(error)
            if not self._is_shared:
                data = group.broadcast_array(data)
            values = data.view(self.dtypes[name])
            for start, overlap in needed:
                yield (
                    slice(overlap.start - start, overlap.stop - start),
                    values[overlap.start - first : overlap.stop - first],
                )
        if int(group.barrier(lambda: f"load {name} of a checkpoint", int(bool(failure)))):
            cause = max(all_gather_json(group, failure, "report a failed read"))
            raise StorageError(
                f"The checkpoint is only partly loaded: run the script again. {cause}"
            )


def newest(storage: Storage, group: ProcessGroup) -> tuple[str, Checkpoint] | None:
    """Returns the name and contents of the newest intact checkpoint that rank 0 has, if it has any.

    This is a collective: every rank must call it.
    """
    names = _from_chief(group, lambda: committed(storage.sizes()))[::-1]
    for name in names:
        try:
            return name, _open(storage, name, group)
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
    if names:
        message = (
            "All checkpoints are damaged, and will not be overwritten; use another directory to "
            "start over."
        )
        raise CheckpointError(message, directory=str(storage.location), damaged=names)
    return None


def _open(storage: Storage, name: str, group: ProcessGroup) -> Checkpoint:
    """Verifies all checksums first, so that a damaged checkpoint changes no variable."""
    about = _from_chief(group, lambda: Archives(storage, name).about)
    if about.get("format") not in READABLE_FORMATS:
        return Checkpoint(about, {})
    if about["format"] != FORMAT:
        return Checkpoint(
            about,
            unpack(
                group.broadcast_bytes(b"" if group.rank else Archives(storage, name).read_whole())
            ),
        )
    archives = None

    def verify(ranks: int) -> bool:
        nonlocal archives
        archives = Archives(storage, name)
        for block in list(blocks(about))[group.rank :: ranks]:
            archives.read(block)
        return archives.about.get("id") == about["id"] and archives.has_all_files()

    is_shared = False
    with contextlib.suppress(CheckpointError):
        is_shared = group.size > 1 and verify(group.size)
    if all(all_gather_json(group, is_shared, "verify a checkpoint")):
        return _Stored(about, archives, group, is_shared=True)
    _from_chief(group, lambda: verify(1))
    return _Stored(about, None if group.rank else archives, group, is_shared=group.size == 1)


def _from_chief(group: ProcessGroup, compute: Callable[[], _Plain]) -> _Plain:
    """Runs a function on rank 0.

    All ranks return its plain result, or raise its `CheckpointError`.
    """
    try:
        answer: dict[str, object] = {} if group.rank else {"result": compute()}
    except CheckpointError as error:
        answer = {"error": str(error), "is_storage": isinstance(error, StorageError)}
    received = json.loads(group.broadcast_bytes(json.dumps(answer).encode()))
    if "error" in received:
        raise (StorageError if received["is_storage"] else CheckpointError)(received["error"])
    return received["result"]
