"""Where checkpoints are stored: a folder or a bucket, in which files appear atomically."""

from __future__ import annotations

import abc
import contextlib
import errno
import functools
import importlib.util
import logging
import os
import pathlib
import secrets
import time
from collections.abc import Callable
from typing import BinaryIO, TYPE_CHECKING, TypeVar

from tfdist.errors import CheckpointError, InvalidArgumentError, MissingPackageError

if TYPE_CHECKING:
    import fsspec

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")
BUCKETS = {"s3": ("s3fs", "s3"), "gs": ("gcsfs", "gcs")}  # the package and the extra of each scheme
# S3 takes at most 10,000 parts, of at least 5 MiB.
_PART_BYTES = 5 * 2**20
_MAX_PARTS = 5000


class StorageError(CheckpointError, OSError):
    """The disk or bucket has failed, which says nothing about its files."""


class AbortedError(Exception):
    """Raised by what fills a file, to discard it."""


class Storage(abc.ABC):
    """Files by name. Its methods raise `StorageError`.

    Attributes:
        location: The path or URL.
        delays_s: The waits before each retry.
    """

    location: pathlib.Path | str
    delays_s: tuple[float, ...] = ()

    def sizes(self) -> dict[str, int]:
        """Returns the bytes of each file; empty if there is no such folder."""
        return self._retried(self._sizes)

    def read(self, name: str, start: int, stop: int) -> bytes:
        return self._retried(lambda: self._read(name, start, stop))

    def write(
        self, name: str, fill: Callable[[BinaryIO], object], size: int = 0, *, retries: bool = True
    ) -> None:
        """Creates or replaces a file of about `size` bytes, atomically and durably.

        Each retry calls `fill` again.
        """
        self._retried(lambda: self._write(name, fill, size), retries=retries)

    def remove(self, name: str) -> None:
        self._retried(lambda: self._remove(name))

    def _retried(self, action: Callable[[], _Result], *, retries: bool = True) -> _Result:
        delays_s = list(self.delays_s if retries else ())
        while True:
            try:
                return action()
            except AbortedError:
                raise
            except Exception as error:  # the clients of buckets have error classes of their own
                cause: BaseException = error
                # A write to a file that its failure has closed.
                while isinstance(cause, ValueError) and cause.__context__:
                    cause = cause.__context__
                text = f"{type(cause).__name__}: {cause}"
                if not delays_s or isinstance(cause, PermissionError | FileNotFoundError):
                    message = (
                        "Cannot access the checkpoints: check the path, permissions, free space "
                        "and connection."
                    )
                    raise StorageError(message, directory=str(self.location), cause=text) from error
            _log.warning("%s has failed (%s); retrying in %g s.", self.location, text, delays_s[0])
            time.sleep(delays_s.pop(0))

    @abc.abstractmethod
    def _sizes(self) -> dict[str, int]: ...

    @abc.abstractmethod
    def _read(self, name: str, start: int, stop: int) -> bytes: ...

    @abc.abstractmethod
    def _write(self, name: str, fill: Callable[[BinaryIO], object], size: int) -> None: ...

    @abc.abstractmethod
    def _remove(self, name: str) -> None: ...


class Folder(Storage):
    """Writes a temporary file, and renames it."""

    def __init__(self, path: pathlib.Path) -> None:
        # The working directory may change during a write.
        self.location = path
        self._path = path.absolute()

    def _sizes(self) -> dict[str, int]:
        if not self._path.exists():
            return {}
        sizes = {}
        for name in os.listdir(self._path):
            with contextlib.suppress(FileNotFoundError):  # another rank has renamed it
                sizes[name] = (self._path / name).stat().st_size
        return sizes

    def _read(self, name: str, start: int, stop: int) -> bytes:
        with open(self._path / name, "rb") as file:
            file.seek(start)
            return file.read(stop - start)

    def _write(self, name: str, fill: Callable[[BinaryIO], object], size: int) -> None:
        self._path.mkdir(parents=True, exist_ok=True)
        temporary = self._path / f".{name}.{secrets.token_hex(4)}.tmp"
        try:
            with open(temporary, "wb") as file:
                fill(file)
            sync(temporary)
            os.replace(temporary, self._path / name)
        finally:
            temporary.unlink(missing_ok=True)
        sync(self._path)

    def _remove(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)


class Bucket(Storage):
    """Renames nothing: an object appears when its upload is completed."""

    delays_s = (0.5, 1.0, 2.0, 4.0, 8.0)

    def __init__(self, url: str) -> None:
        self.location = url.rstrip("/")
        self._scheme = url.partition("://")[0]
        if self._scheme not in BUCKETS:
            raise InvalidArgumentError(
                "`directory` must be a local path, or start with s3:// or gs://.", directory=url
            )
        package, extra = BUCKETS[self._scheme]
        if importlib.util.find_spec(package) is None:
            raise MissingPackageError(
                f"This bucket needs {package}: pip install 'tfdist[{extra}]'.", directory=url
            )

    @functools.cached_property
    def _files(self) -> fsspec.AbstractFileSystem:
        import fsspec

        # Other ranks write there too.
        return fsspec.filesystem(self._scheme, use_listings_cache=False)

    def _sizes(self) -> dict[str, int]:
        self._files.invalidate_cache()
        try:
            return {
                entry["name"].rpartition("/")[2]: entry["size"]
                for entry in self._files.ls(self.location, detail=True)
            }
        except FileNotFoundError:
            return {}

    def _read(self, name: str, start: int, stop: int) -> bytes:
        return self._files.cat_file(f"{self.location}/{name}", start=start, end=stop)

    def _write(self, name: str, fill: Callable[[BinaryIO], object], size: int) -> None:
        # With autocommit, closing the file after an error would publish what it has so far.
        file = self._files.open(
            f"{self.location}/{name}",
            "wb",
            block_size=max(_PART_BYTES, size // _MAX_PARTS),
            autocommit=False,
        )
        try:
            fill(file)
            file.close()
            file.commit()
        except BaseException:
            file.closed = True  # or its destructor would upload the rest
            with contextlib.suppress(Exception):
                file.discard()
            raise

    def _remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._files.rm_file(f"{self.location}/{name}")


def storage_at(directory: str | os.PathLike[str]) -> Storage:
    """Returns the storage of a path or URL; nothing is contacted yet."""
    if "://" in str(directory):
        return Bucket(str(directory))
    return Folder(pathlib.Path(directory).expanduser())


def sync(path: str | os.PathLike[str]) -> None:
    """Makes a file's contents, or a folder's entries, survive a power failure."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        # Some mounts cannot do it.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EACCES):
            raise
