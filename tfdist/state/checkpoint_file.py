"""The names and the format of checkpoint files, as docs/reference/checkpoints.md describes."""

from __future__ import annotations

import contextlib
import io
import math
import re
import zipfile
from collections.abc import Iterable, Iterator
from typing import Any, BinaryIO, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from tfdist.errors import CheckpointError
from tfdist.limits import excerpt
from tfdist.state.position import TrainingPosition

FORMAT = 6
FIRST_FORMAT_WITH_BLOCKS = 4
READABLE_FORMATS = tuple(range(2, FORMAT + 1))
BLOCK_BYTES = 2**21
About: TypeAlias = dict[str, Any]
"""JSON metadata: the format, the training position, the model's signature, callback states, and
where each array is.
"""
# Earlier formats use the same name, so their readers can report that a file is too new.
ABOUT_MEMBER = "__about__.npy"
MAX_ABOUT_BYTES = 2**30  # 2,048 ranks with 2,000 shards each need about 100 MB
_NPY_PREFIX_BYTES = 10  # the magic string, the version and the length of the header
_STEM = r"epoch-(\d{6,})(?:-step-(\d{8,}))?"
_SHARD = r"[0-9a-f-]+\.\d+(?:\.frozen)?\.shard"
_SHARED = rf"frozen\.{_SHARD}"
# Users may name their files by epoch too.
_LEFTOVER = rf"{_STEM}\.(tmp|{_SHARD})|\.+({_STEM}\.(tfdist|{_SHARD})|{_SHARED})\..+\.tmp"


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

    @property
    def dtype(self) -> np.dtype[np.generic]:
        """The dtype of `flat`; a tensor of numbers is not copied for it."""
        dtype = getattr(getattr(self.values, "dtype", None), "as_numpy_dtype", object)
        return self.flat().dtype if np.dtype(dtype).hasobject else np.dtype(dtype)

    def flat(self) -> np.ndarray:
        """Returns the values on the host, without a copy if they are there."""
        values = np.asarray(self.values).reshape(-1)[: len(self.span)]
        return values.astype(bytes) if values.dtype == object else values


class File(NamedTuple):
    """One archive of a checkpoint. Each rank writes at most two."""

    rank: int
    is_frozen: bool = False  # whether it holds the frozen arrays, which other checkpoints use too


class Block(NamedTuple):
    """Consecutive elements of an array: one member of an archive, with a checksum of its own."""

    array: str
    span: range
    file: File
    size: int  # in bytes

    @property
    def member(self) -> str:
        return f"{self.array}/{self.span.start}"


def split_shard(array: str, span: range, file: File, dtype: str, block_bytes: int) -> list[Block]:
    """Returns the blocks in which a rank stores its elements of an array."""
    itemsize = np.dtype(dtype).itemsize
    length = max(1, block_bytes // itemsize)
    parts = [span[first : first + length] for first in range(0, len(span), length)]
    return [Block(array, part, file, len(part) * itemsize) for part in parts]


def is_extension_dtype(dtype: np.dtype[np.generic]) -> bool:
    """Returns whether NumPy's type codes cannot name a dtype, as for bfloat16, float8 and int4."""
    return dtype.isbuiltin == 2


def file_name(about: About, file: File) -> str:
    """Returns the name of a file. That of `File(0)` is written last, and commits the checkpoint."""
    epoch, step, *_ = TrainingPosition(**about["place"])
    stem = f"epoch-{epoch:06d}-step-{step:08d}" if step else f"epoch-{epoch:06d}"
    if not file.is_frozen:
        return f"{stem}.{about['id']}.{file.rank}.shard" if file.rank else f"{stem}.tfdist"
    if shared_id := about["frozen"]["shared_id"]:
        return f"frozen.{shared_id}.{file.rank}.shard"
    return f"{stem}.{about['id']}.{file.rank}.frozen.shard"


def frozen_arrays(about: About) -> dict[str, str]:
    """Returns the digests of the arrays that a checkpoint has in frozen files, by name."""
    return about["frozen"]["digests"] if "frozen" in about else {}


def frozen_file_names(about: About) -> dict[int, str]:
    """Returns the names of a checkpoint's frozen files, by the rank that has written them."""
    ranks = about["frozen"]["ranks"] if "frozen" in about else []
    return {rank: file_name(about, File(rank, is_frozen=True)) for rank in ranks}


def is_shared_file(name: str) -> bool:
    """Returns whether a file is a `frozen.*` file, which several checkpoints may use."""
    return re.fullmatch(_SHARED, name) is not None


def probe_name(checkpoint_id: str, rank: int) -> str:
    """Returns the name of a file that tests write access, and that `leftovers` recognizes."""
    return f".epoch-000000.tfdist.{checkpoint_id}.{rank}.tmp"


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
            if buffer.tell() > MAX_ABOUT_BYTES:  # it could not be read
                raise CheckpointError(
                    "The checkpoint's metadata is too large: keep less in the state of callbacks.",
                    size=buffer.tell(),
                    limit=MAX_ABOUT_BYTES,
                )
            archive.writestr(zipfile.ZipInfo(ABOUT_MEMBER), buffer.getvalue())


@contextlib.contextmanager
def reporting_damage() -> Iterator[None]:
    """Turns an error in parsing a file into a `CheckpointError`."""
    try:
        yield
    except (CheckpointError, MemoryError):
        raise
    except Exception as error:  # zipfile raises many kinds, depending on the field that is wrong
        raise CheckpointError(
            "The checkpoint is truncated or corrupt.", cause=excerpt(str(error))
        ) from error


def unpack(data: bytes, about: About) -> dict[str, np.ndarray]:
    """Returns the arrays of a file of format 2 or 3, which is a NumPy archive."""
    with reporting_damage(), zipfile.ZipFile(io.BytesIO(data)) as file:
        # Members that overlap could take far more memory than the file.
        if sum(entry.compress_size for entry in file.infolist()) > len(data):
            raise zipfile.BadZipFile("Its members are larger than the file")
        arrays = {
            name.removesuffix(".npy"): read_npy(file, name, len(data))
            for name in dict.fromkeys(file.namelist())
            if name != ABOUT_MEMBER
        }
        return arrays | {
            name: arrays[name].view(dtype) for name, dtype in about.get("dtypes", {}).items()
        }


def read_npy(archive: zipfile.ZipFile, member: str, max_bytes: int) -> np.ndarray:
    """Returns the array in a member of an archive, and allocates no more than is stored."""
    entry = archive.getinfo(member)
    if max(entry.file_size, entry.compress_size) > max_bytes:
        raise CheckpointError(
            "A part of the checkpoint is too large.", member=excerpt(member), limit=max_bytes
        )
    if entry.compress_type != zipfile.ZIP_STORED:
        raise zipfile.BadZipFile(f"{member} is compressed")
    data = archive.read(entry)
    # Files up to 1.0.0 describe float8_e5m2 by a type code that NumPy writes, but does not read.
    if data.startswith(b"{'descr': '<f1'", _NPY_PREFIX_BYTES):
        data = data.replace(b"<f1", b"|V1", 1)

    file = io.BytesIO(data)
    if np.lib.format.read_magic(file) != (1, 0):  # later versions are for very wide records
        raise zipfile.BadZipFile(f"{member} has an unknown version")
    shape, _, dtype = np.lib.format.read_array_header_1_0(file)
    if math.prod(shape) * max(1, dtype.itemsize) != len(data) - file.tell():
        raise zipfile.BadZipFile(f"The shape of {member} does not fit its size")
    file.seek(0)
    return np.lib.format.read_array(file, allow_pickle=False)
