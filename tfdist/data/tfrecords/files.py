"""Lists TFRecord files and finds their records, from the headers alone.

```
a record   length (8 bytes), its checksum (4), the data, its checksum (4)
```
"""

from __future__ import annotations

import array
import glob
import os
import stat
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from tfdist.errors import ArgumentTypeError, InvalidArgumentError, UnsupportedError

Path = str | bytes | os.PathLike[str]
FRAMING_BYTES = 16
MAX_RECORDS = 10**8
_LENGTH_BYTES = 8
_HEADER_BYTES = 12
_GZIP = b"\x1f\x8b\x08"
_ZLIB = (b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")


class File(NamedTuple):
    """A file as it was when it was listed."""

    path: str
    size: int
    modified_ns: int

    @classmethod
    def of(cls, path: str) -> File:
        try:
            status = os.stat(path)
        except OSError as error:
            raise _unreadable(path, error) from None
        if not stat.S_ISREG(status.st_mode):
            raise InvalidArgumentError(
                "This path is not a regular file. Pass a pattern that matches only files, such as "
                '"data/train-*".',
                file=path,
            )
        return cls(path, status.st_size, status.st_mtime_ns)

    def check_unchanged(self) -> None:
        if File.of(self.path) != self:
            raise InvalidArgumentError(
                "A file has changed since `records` indexed it. Finish writing it first, or call "
                "`records` again.",
                file=self.path,
            )


class Index(NamedTuple):
    """The offsets of all records, counted as if the files were concatenated.

    Attributes:
        file_starts: The offset of each file.
        bounds: The offset of each record, followed by the total size of the files.
        watched: The files that this rank has indexed, and checks for changes.
    """

    paths: Sequence[str]
    file_starts: np.ndarray
    bounds: np.ndarray
    watched: Sequence[File]

    @property
    def num_records(self) -> int:
        return len(self.bounds) - 1


def list_paths(files: Path | Iterable[Path]) -> list[str]:
    """Returns the sorted matches of a pattern, or the paths of a list in their order."""
    if isinstance(files, str | bytes | os.PathLike):
        pattern = _as_path(files)
        paths = (
            [pattern] if os.path.lexists(pattern) else sorted(glob.glob(pattern, recursive=True))
        )
    elif isinstance(files, Iterable) and not hasattr(files, "element_spec"):  # no dataset
        # The order of a set differs between processes.
        paths = (sorted if isinstance(files, set | frozenset) else list)(map(_as_path, files))
    else:
        paths = [_as_path(files)]
    if not paths:
        raise InvalidArgumentError(
            "`records` has found no file. Check the pattern and the working directory.",
            files=files,
            directory=os.getcwd(),
        )
    return list(map(os.path.abspath, paths))


def _as_path(value: object) -> str:
    if not isinstance(value, str | bytes | os.PathLike):
        raise ArgumentTypeError(
            "`files` must be a pattern or a list of paths.", files=type(value).__name__
        )
    path = os.fsdecode(value).removeprefix("file://")
    if "://" in path:
        raise UnsupportedError(
            "`records` needs files in a file system, since TensorFlow fetches many megabytes for "
            "each read from a bucket. Mount the bucket, or read whole files with TFRecordDataset "
            "and shard_input=True.",
            file=path,
        )
    return path


def record_bounds(file: File) -> np.ndarray:
    """Returns the offset of each record, followed by the size of the file."""
    bounds = array.array("q", [0])
    try:
        with open(file.path, "rb", buffering=0) as stream:
            while (offset := bounds[-1]) < file.size:
                header = os.pread(stream.fileno(), _HEADER_BYTES, offset)
                end = offset + int.from_bytes(header[:_LENGTH_BYTES], "little") + FRAMING_BYTES
                # An interrupted copy may leave zeros; even an empty record has a checksum.
                if end > file.size or not any(header):
                    raise _malformed(file, offset, stream.read(len(_GZIP)))
                if len(bounds) > MAX_RECORDS:
                    raise too_many_records()
                bounds.append(end)
    except OSError as error:
        raise _unreadable(file.path, error) from None
    return np.frombuffer(bounds, np.int64)


def too_many_records() -> InvalidArgumentError:
    """Returns the error for an index that would take over 800 MB on each rank."""
    return InvalidArgumentError(
        "There are too many records for an index. Read whole files, with TFRecordDataset and "
        "shard_input=True.",
        max_records=MAX_RECORDS,
    )


def _malformed(file: File, offset: int, start: bytes) -> InvalidArgumentError:
    # A valid file may begin with these bytes too, so test them only after parsing has failed.
    if start.startswith((_GZIP, *_ZLIB)):
        return InvalidArgumentError(
            "A file is compressed, so its records cannot be read by offset. Write it without "
            "compression, or read it with TFRecordDataset and shard_input=True.",
            file=file.path,
        )
    return InvalidArgumentError(
        "A file is truncated, or is no TFRecord file: no whole record begins at this offset. "
        "Close its writer, copy it again, or choose a pattern that leaves it out.",
        file=file.path,
        offset=offset,
        size=file.size,
    )


def _unreadable(path: str, error: OSError) -> InvalidArgumentError:
    return InvalidArgumentError(
        "`records` cannot read a file. Check its path and permissions; a list takes no patterns.",
        file=path,
        cause=error.strerror,
    )
