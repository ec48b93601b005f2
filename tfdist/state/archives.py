"""Reads the blocks of a checkpoint from its ZIP archives, in large and concurrent requests."""

from __future__ import annotations

import contextlib
import io
import itertools
import logging
import os
import shutil
import struct
import tempfile
import weakref
import zipfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from tfdist.state.checkpoint_file import (
    About,
    ABOUT_MEMBER,
    Block,
    File,
    file_name,
    MAX_ABOUT_BYTES,
    read_npy,
    reporting_damage,
)
from tfdist.state.checkpoint_header import parse_header
from tfdist.state.scratch_space import scratch_folder, ScratchBudget
from tfdist.state.storage import Storage
from tfdist.state.transfers import map_concurrently

_log = logging.getLogger(__name__)
# The end of an archive holds its index and the metadata, so one request usually gets both.
_TAIL_BYTES = 2**18
# The header before a member's data ends with the lengths of two fields that follow it.
_LOCAL_HEADER = struct.Struct("<26xHH")
# The default temporary folder may be in memory, or under a Kubernetes limit that its free space
# does not show. A job that is killed for exceeding either could never resume.
_DEFAULT_CACHE_BYTES = 2**29


class _Member(NamedTuple):
    """The bytes of an archive that belong to one member, including its header."""

    start: int
    stop: int
    checksum: int


class Archives:
    """The files of one checkpoint.

    Its methods raise `StorageError`, or another `CheckpointError` if the files are damaged.

    Args:
        storage: Where the files are.
        name: The file that commits the checkpoint.
        sizes: The bytes of each file.
        about: The metadata, if another rank has read it.

    Attributes:
        checksum: The checksum of the stored metadata, which tells checkpoints of one name apart.
    """

    def __init__(
        self, storage: Storage, name: str, sizes: Mapping[str, int], about: About | None = None
    ) -> None:
        self._storage = storage
        self._name = name
        self._sizes = sizes
        self._cache = _BlockCache()
        with reporting_damage(), self._open(File(0)) as archive:
            self._indices = {File(0): _index_of(archive)}
            self.checksum = archive.getinfo(ABOUT_MEMBER).CRC
            if about is None:
                about = parse_header(read_npy(archive, ABOUT_MEMBER, MAX_ABOUT_BYTES).tobytes())
        self.about: About = about

    def verify(self, blocks: Sequence[Block]) -> None:
        """Checks the checksums of blocks, and caches those of a bucket for `read`."""
        caches = self._storage.is_remote and os.environ.get("TFDIST_CHECKPOINT_CACHE") != "0"
        unverified = [block for block in blocks if block not in self._cache]
        unverified.sort(key=lambda block: block.file)  # neighbors in a file share a request
        for block, data in zip(unverified, self._fetch(unverified), strict=True):
            if caches:
                self._cache.add(block, data)

    def read(self, blocks: Sequence[Block]) -> Iterator[np.ndarray]:
        """Yields the verified bytes of each block."""
        fetched = self._fetch([block for block in blocks if block not in self._cache])
        for block in blocks:
            yield self._read_cached(block) if block in self._cache else next(fetched)

    def _read_cached(self, block: Block) -> np.ndarray:
        """Returns a cached block, or downloads it again if the local disk has lost it."""
        with contextlib.suppress(OSError):
            data = self._cache.read(block)
            if zlib.crc32(data) == self._member(block).checksum:
                return np.frombuffer(data, np.uint8)
        return self._read_adjacent([block])[0]

    def _fetch(self, blocks: Sequence[Block]) -> Iterator[np.ndarray]:
        concurrency = self._storage.concurrent_transfers
        files = sorted({block.file for block in blocks} - self._indices.keys())
        indices = map_concurrently(self._read_index, files, concurrency)
        self._indices.update(zip(files, indices, strict=True))

        with reporting_damage():
            requests = self._coalesce(blocks)
        for contents in map_concurrently(self._read_adjacent, requests, concurrency):
            yield from contents

    def _coalesce(self, blocks: Sequence[Block]) -> list[list[Block]]:
        """Groups blocks that follow each other in a file, up to the size of a request."""
        requests: list[list[Block]] = []
        for block in blocks:
            if requests and self._can_extend(requests[-1], block):
                requests[-1].append(block)
            else:
                requests.append([block])
        return requests

    def _can_extend(self, request: list[Block], block: Block) -> bool:
        member = self._member(block)
        if block.file != request[-1].file or member.start != self._member(request[-1]).stop:
            return False
        return member.start - self._member(request[0]).start < self._storage.request_bytes

    def _read_adjacent(self, blocks: list[Block]) -> list[np.ndarray]:
        """Reads blocks in one request, and returns verified views of the response."""
        name = self._file_name(blocks[0].file)
        contents = []
        with reporting_damage():
            start = self._member(blocks[0]).start
            response = self._storage.read(name, start, self._member(blocks[-1]).stop)
            for block in blocks:
                member = self._member(block)
                header = member.start - start
                field_lengths = _LOCAL_HEADER.unpack_from(response, header)
                offset = header + _LOCAL_HEADER.size + sum(field_lengths)
                data = np.frombuffer(response, np.uint8, block.size, offset)
                if zlib.crc32(data.data) != member.checksum:
                    raise zipfile.BadZipFile(f"Bad CRC-32 for file {block.member!r}")
                contents.append(data)
        return contents

    def _member(self, block: Block) -> _Member:
        return self._indices[block.file][block.member]

    def _file_name(self, file: File) -> str:
        return self._name if file == File(0) else file_name(self.about, file)

    def _read_index(self, file: File) -> dict[str, _Member]:
        with reporting_damage(), self._open(file) as archive:
            return _index_of(archive)

    def _open(self, file: File) -> zipfile.ZipFile:
        name = self._file_name(file)
        if name not in self._sizes:
            raise FileNotFoundError(f"{name} is missing")
        return zipfile.ZipFile(_StoredFile(self._storage, name, self._sizes[name]))


def _index_of(archive: zipfile.ZipFile) -> dict[str, _Member]:
    """Returns where the members of an archive are, by name."""
    entries = archive.infolist()
    offsets = [entry.header_offset for entry in entries] + [archive.start_dir]
    index = {}
    for entry, (start, stop) in zip(entries, itertools.pairwise(offsets), strict=True):
        # A request for an impossible range would make damage look like an outage.
        if not 0 <= start < stop:
            raise zipfile.BadZipFile(f"Bad offset for file {entry.filename!r}")
        index[entry.filename] = _Member(start, stop, entry.CRC)
    return index


class _StoredFile(io.RawIOBase):
    """A stored file, of which only the end and the bytes that are read are fetched."""

    def __init__(self, storage: Storage, name: str, size: int) -> None:
        self._storage = storage
        self._name = name
        self._size = size
        self._offset = 0
        self._tail_start = max(0, size - _TAIL_BYTES)
        self._tail = storage.read(name, self._tail_start, size) if size else b""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._offset = max(0, offset + (0, self._offset, self._size)[whence])
        return self._offset

    def read(self, size: int = -1) -> bytes:
        start = self._offset
        stop = self._size if size < 0 else min(self._size, start + size)
        if start >= stop:
            return b""
        if start >= self._tail_start:
            data = self._tail[start - self._tail_start : stop - self._tail_start]
        else:
            data = self._storage.read(self._name, start, stop)
        self._offset += len(data)
        return data


class _BlockCache:
    """Verified blocks in an unnamed temporary file, so that loading needs no second download.

    It stops growing when the disk fails, or half of the space that was free is gone. Unless
    TMPDIR is set, it also stops at `_DEFAULT_CACHE_BYTES`.
    """

    def __init__(self) -> None:
        self._offsets: dict[Block, int] = {}
        self._descriptor = -1
        self._size = 0
        self._budget = ScratchBudget()  # the ranks of a host begin together, and share its floor
        self._is_full = False

    def __contains__(self, block: Block) -> bool:
        return block in self._offsets

    def add(self, block: Block, data: np.ndarray) -> None:
        """Keeps a block, if there is room."""
        if self._is_full:
            return
        try:
            self._append(data)
        except OSError as error:
            self._is_full = True
            _log.warning(
                "Part of the checkpoint is downloaded twice, since the temporary folder cannot "
                "hold it (%s). Set TMPDIR to a larger disk.",
                error,
            )
            return
        self._offsets[block] = self._size
        self._size += block.size

    def read(self, block: Block) -> bytes:
        return os.pread(self._descriptor, block.size, self._offsets[block])

    def _append(self, data: np.ndarray) -> None:
        if not os.environ.get("TMPDIR") and self._size + len(data) > _DEFAULT_CACHE_BYTES:
            raise OSError(f"the default limit is {_DEFAULT_CACHE_BYTES // 2**20} MiB per rank")

        self._budget.take(len(data), shutil.disk_usage(scratch_folder()).free)
        if self._descriptor < 0:
            self._descriptor, path = tempfile.mkstemp(prefix="tfdist-", dir=scratch_folder())
            weakref.finalize(self, os.close, self._descriptor)
            os.unlink(path)
        if os.pwrite(self._descriptor, data.data, self._size) < len(data):
            raise OSError("too little free space")
