"""The names and the format of checkpoint files, as docs/guides/checkpointing.md describes."""

from __future__ import annotations

import contextlib
import io
import json
import re
import zipfile
from collections.abc import Iterable, Iterator
from typing import Any, BinaryIO, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from tfdist.errors import CheckpointError
from tfdist.state.position import TrainingPosition
from tfdist.state.storage import Storage, StorageError

FORMAT = 4
READABLE_FORMATS = (2, 3, FORMAT)
BLOCK_BYTES = 2**21
About: TypeAlias = dict[str, Any]
"""JSON metadata: the format, the training position, the model's signature, callback states, and
where each array is.
"""
_ABOUT = "__about__.npy"  # as in earlier formats, so that their readers say that this one is newer
_NPY_PREFIX_BYTES = 10  # the magic string, the version and the length of the header
_STEM = r"epoch-(\d{6,})(?:-step-(\d{8,}))?"
_SHARD = r"[0-9a-f-]+\.\d+\.shard"
# Users may name their files by epoch too.
_LEFTOVER = rf"{_STEM}\.(tmp|{_SHARD})|\.+{_STEM}\.(tfdist|{_SHARD})\..+\.tmp"


class Shard(NamedTuple):
    """The part of an array that this rank holds.

    The spans of all ranks cover the array, and are equal or disjoint.
    """

    values: npt.ArrayLike  # in any shape; a tensor is copied only by the rank that writes it
    shape: tuple[int, ...]  # of the whole
    span: range  # of the flattened whole
    must_be_finite: bool = False

    @classmethod
    def whole(cls, values: np.ndarray) -> Shard:
        """Returns an array that all ranks have."""
        return cls(values, tuple(values.shape), range(int(np.prod(values.shape))))

    @classmethod
    def row(cls, values: np.ndarray, rank: int, size: int) -> Shard:
        """Returns an array that differs by rank, which is stored stacked by rank."""
        count = int(np.prod(values.shape))
        return cls(values, (size, *values.shape), range(rank * count, (rank + 1) * count))

    def flat(self) -> np.ndarray:
        """Returns the values on the host, without a copy if they are there."""
        values = np.asarray(self.values).reshape(-1)[: len(self.span)]
        return values.astype(bytes) if values.dtype == object else values


class Block(NamedTuple):
    """Consecutive elements of an array: one member of an archive, with a checksum of its own."""

    array: str
    span: range
    rank: int  # whose file holds it
    size: int  # in bytes

    @property
    def member(self) -> str:
        return f"{self.array}/{self.span.start}"


def blocks(about: About, names: Iterable[str] | None = None) -> Iterator[Block]:
    """Returns the blocks of some arrays, or of all."""
    if names is None:
        names = list(about["arrays"])
    for name in names:
        entry = about["arrays"][name]
        itemsize = np.dtype(entry["dtype"]).itemsize
        length = max(1, about["block_bytes"] // itemsize)
        for start, stop, rank in entry["shards"]:
            for first in range(start, stop, length):
                span = range(first, min(first + length, stop))
                yield Block(name, span, rank, len(span) * itemsize)


def is_extension_dtype(dtype: np.dtype[np.generic]) -> bool:
    """Returns whether NumPy's type codes cannot name a dtype, as for bfloat16, float8 and int4."""
    return dtype.isbuiltin == 2


def file_name(about: About, rank: int = 0) -> str:
    """Returns the name of a rank's file. Rank 0's is written last, and commits the checkpoint."""
    epoch, step, *_ = TrainingPosition(**about["place"])
    stem = f"epoch-{epoch:06d}-step-{step:08d}" if step else f"epoch-{epoch:06d}"
    return f"{stem}.{about['id']}.{rank}.shard" if rank else f"{stem}.tfdist"


def committed(names: Iterable[str]) -> list[str]:
    """Returns the checkpoints among the files of a folder, the newest last."""
    pattern = re.compile(rf"{_STEM}\.tfdist")
    matches = [match for match in map(pattern.fullmatch, names) if match]
    matches.sort(key=lambda match: (int(match[1]), int(match[2] or 0)))
    return [match[0] for match in matches]


def leftovers(names: Iterable[str], kept: Iterable[str]) -> list[str]:
    """Returns our temporary files, and the shards that belong to none of the `kept` checkpoints."""
    stems = {name.partition(".")[0] for name in kept}
    ours = [name for name in names if re.fullmatch(_LEFTOVER, name)]
    return [name for name in ours if name.endswith(".tmp") or name.partition(".")[0] not in stems]


def write_archive(
    file: BinaryIO, contents: Iterable[tuple[Block, np.ndarray]], about: str = ""
) -> None:
    """Streams blocks into a file, followed by the metadata if there is any."""
    with zipfile.ZipFile(file, "w") as archive:
        for block, values in contents:
            archive.writestr(zipfile.ZipInfo(block.member), values.view(np.uint8).data)
        if about:
            buffer = io.BytesIO()
            np.save(buffer, np.frombuffer(about.encode(), np.uint8))
            archive.writestr(zipfile.ZipInfo(_ABOUT), buffer.getvalue())


class Archives:
    """Reads the files of one checkpoint.

    Raises `StorageError`, or another `CheckpointError` if they are damaged.
    """

    def __init__(self, storage: Storage, name: str) -> None:
        self._storage = storage
        self._sizes = storage.sizes()
        self._name = name
        self._open: dict[str, zipfile.ZipFile] = {}
        self.about: About = {}
        with _reporting_damage():
            self.about = json.loads(_read_array(self._archive(0).read(_ABOUT)).tobytes())

    def has_all_files(self) -> bool:
        return all(
            file_name(self.about, rank) in self._sizes
            for rank in {block.rank for block in blocks(self.about)} - {0}
        )

    def read(self, block: Block) -> np.ndarray:
        """Returns the bytes of a block, verified by its checksum."""
        with _reporting_damage():
            data = self._archive(block.rank).read(block.member)
            return np.frombuffer(data, np.uint8).reshape(block.size)

    def read_whole(self) -> bytes:
        return self._storage.read(self._name, 0, self._sizes[self._name])

    def _archive(self, rank: int) -> zipfile.ZipFile:
        name = file_name(self.about, rank) if rank else self._name
        if name not in self._sizes:
            raise FileNotFoundError(f"{name} is missing")
        if name not in self._open:
            self._open[name] = zipfile.ZipFile(
                io.BufferedReader(_Ranges(self._storage, name, self._sizes[name]), 2**18)
            )
        return self._open[name]


class _Ranges(io.RawIOBase):
    """A stored file, of which only the bytes that are read are fetched."""

    def __init__(self, storage: Storage, name: str, size: int) -> None:
        self._storage = storage
        self._name = name
        self._size = size
        self._offset = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._offset = max(0, offset + (0, self._offset, self._size)[whence])
        return self._offset

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        stop = min(self._size, self._offset + len(buffer))
        data = self._storage.read(self._name, self._offset, stop) if stop > self._offset else b""
        buffer[: len(data)] = data
        self._offset += len(data)
        return len(data)


@contextlib.contextmanager
def _reporting_damage() -> Iterator[None]:
    try:
        yield
    except (StorageError, MemoryError):
        raise
    except Exception as error:  # zipfile raises many kinds, depending on the field that is wrong
        # Its answer to a failed first read.
        if isinstance(error.__context__, StorageError) and "not a zip file" in str(error):
            raise error.__context__ from None
        raise CheckpointError(
            "The checkpoint is truncated or corrupt.", cause=str(error)
        ) from error


def unpack(data: bytes) -> dict[str, np.ndarray]:
    """Returns the arrays of a file of format 2 or 3, which is a NumPy archive."""
    with _reporting_damage(), zipfile.ZipFile(io.BytesIO(data)) as file:
        arrays = {
            name.removesuffix(".npy"): _read_array(file.read(name)) for name in file.namelist()
        }
        about = json.loads(arrays.pop("__about__").tobytes())
    return arrays | {
        name: arrays[name].view(dtype) for name, dtype in about.get("dtypes", {}).items()
    }


def _read_array(data: bytes) -> np.ndarray:
    # Files up to 1.0.0 describe float8_e5m2 by a type code that NumPy writes, but does not read.
    if data.startswith(b"{'descr': '<f1'", _NPY_PREFIX_BYTES):
        data = data.replace(b"<f1", b"|V1", 1)
    return np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)
