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
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import BinaryIO, TYPE_CHECKING, TypeAlias, TypeVar

import tenacity

from tfdist.errors import CheckpointError, InvalidArgumentError, MissingPackageError
from tfdist.state.transfers import GcsUpload, map_concurrently, S3Upload

if TYPE_CHECKING:
    import fsspec

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")
Stamp: TypeAlias = tuple[int, ...]
"""What shows, without reading a file, that it has been modified."""
BUCKETS = {"s3": ("s3fs", "s3"), "gs": ("gcsfs", "gcs")}  # the package and the extra of each scheme
ANOTHER_RUN = (
    "Another run is saving checkpoints in this directory. Stop one of the two, and give each run a "
    "directory of its own."
)
_MAX_PARTS = 5000  # S3 takes at most 10,000, and a file's size is only estimated
_CONCURRENT_NAME_CHANGES = 10
# What NFS, Lustre and FUSE mounts report while a server restarts or cannot be reached.
_TRANSIENT_ERRNOS = (
    errno.EAGAIN,
    errno.ECONNRESET,
    errno.EHOSTDOWN,
    errno.EHOSTUNREACH,
    errno.EIO,
    errno.ENOTCONN,
    errno.ESHUTDOWN,
    errno.ESTALE,
    errno.ETIMEDOUT,
)


class StorageError(CheckpointError, OSError):
    """The disk or bucket has failed, which says nothing about its files."""


class AbortedError(Exception):
    """Raised by the `fill` function of `Storage.write`, to discard the file."""


class Storage(abc.ABC):
    """Files by name. Its methods raise `StorageError`.

    Attributes:
        location: The path or URL.
        delays_s: The waits before each retry.
        request_bytes: About how much one request transfers.
        concurrent_transfers: How many of those requests may be in flight, and so in memory.
        is_remote: Whether reading twice downloads twice, since no page cache is in between.
        has_links: Whether `link_all` may succeed.
    """

    location: pathlib.Path | str
    delays_s: tuple[float, ...] = (0.5, 1.0, 2.0, 4.0, 8.0)
    request_bytes: int
    concurrent_transfers: int
    is_remote: bool
    has_links = False

    def names(self) -> set[str]:
        """Returns the names of the files. Unlike `sizes`, it needs no request per file on NFS."""
        return self._retried(self._names)

    def sizes(self) -> dict[str, int]:
        """Returns the bytes of each file; empty if there is no such folder."""
        return self._retried(self._sizes)

    def stamps(self, names: Collection[str]) -> dict[str, Stamp]:
        """Returns the `Stamp` of each named file; a file that does not exist is left out."""
        return self._retried(lambda: self._stamps(names))

    def link_all(self, sources: Mapping[str, str]) -> None:
        """Creates durable hard links, given the existing file for each new name."""
        raise StorageError("This storage has no hard links.", directory=str(self.location))

    def read(self, name: str, start: int, stop: int) -> bytes:
        return self._retried(lambda: self._read(name, start, stop))

    def check_readable(self, names: Sequence[str]) -> None:
        """Reads a byte of each file, since one that was archived is still listed."""

        def read_byte(name: str) -> None:
            self._retried(lambda: self._read(name, 0, 1), retries=False)

        list(map_concurrently(read_byte, names, _CONCURRENT_NAME_CHANGES))

    def write(
        self, name: str, fill: Callable[[BinaryIO], object], size: int = 0, *, retries: bool = True
    ) -> None:
        """Creates or replaces a file of about `size` bytes, atomically and durably.

        Each retry calls `fill` again.
        """
        self._retried(lambda: self._write(name, fill, size), retries=retries)

    def remove(self, name: str) -> None:
        self._retried(lambda: self._remove(name))

    def remove_all(self, names: Sequence[str]) -> None:
        """Removes files concurrently, in any order."""
        list(map_concurrently(self.remove, names, _CONCURRENT_NAME_CHANGES))

    def write_probe(self, name: str) -> None:
        """Writes a small file, to prove that checkpoints can be saved here."""
        self.write(name, lambda file: file.write(b"probe"))

    def _retried(self, action: Callable[[], _Result], *, retries: bool = True) -> _Result:
        delays_s = self.delays_s if retries else ()
        retrying = tenacity.Retrying(
            retry=tenacity.retry_if_exception(self._may_retry),
            stop=tenacity.stop_after_attempt(len(delays_s) + 1),
            wait=tenacity.wait_chain(*map(tenacity.wait_fixed, delays_s or [0])),
            before_sleep=self._log_retry,
            reraise=True,
        )
        try:
            return retrying(action)
        except (AbortedError, StorageError):  # the latter has had its retries
            raise
        except Exception as error:  # the clients of buckets have error classes of their own
            raise StorageError(
                "Cannot access the checkpoints: check the path, permissions, free space and "
                "connection.",
                directory=str(self.location),
                cause=_describe(error),
            ) from error

    def _may_retry(self, error: BaseException) -> bool:
        is_ours = isinstance(error, AbortedError | StorageError)
        return isinstance(error, Exception) and not is_ours and self._is_transient(_cause(error))

    def _log_retry(self, state: tenacity.RetryCallState) -> None:
        cause = _describe(state.outcome.exception()) if state.outcome else ""  # type: ignore[arg-type]
        _log.warning(
            "%s has failed (%s); retrying in %g s.", self.location, cause, state.upcoming_sleep
        )

    def _stamps(self, names: Collection[str]) -> dict[str, Stamp]:
        sizes = self._sizes()
        return {name: (sizes[name],) for name in names if name in sizes}

    @abc.abstractmethod
    def _is_transient(self, error: BaseException) -> bool: ...

    @abc.abstractmethod
    def _names(self) -> set[str]: ...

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

    # The kernel reads ahead, so more would only cost memory.
    request_bytes = 2**20
    concurrent_transfers = 2
    is_remote = False
    has_links = True

    def __init__(self, path: pathlib.Path) -> None:
        # The working directory may change during a write.
        self.location = path
        self._path = path.absolute()

    def link_all(self, sources: Mapping[str, str]) -> None:
        def link(name: str) -> None:
            self._retried(lambda: os.link(self._path / sources[name], self._path / name))

        list(map_concurrently(link, list(sources), _CONCURRENT_NAME_CHANGES))
        self._retried(lambda: sync(self._path))

    def _stamps(self, names: Collection[str]) -> dict[str, Stamp]:
        stamps: dict[str, Stamp] = {}
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = (self._path / name).stat()
                stamps[name] = status.st_size, status.st_mtime_ns
        return stamps

    def _is_transient(self, error: BaseException) -> bool:
        return isinstance(error, OSError) and error.errno in _TRANSIENT_ERRNOS

    def _names(self) -> set[str]:
        if not self._path.exists():
            return set()
        return set(os.listdir(self._path))

    def _sizes(self) -> dict[str, int]:
        sizes = {}
        for name in self._names():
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
            self._rename(temporary, name)
        finally:
            with contextlib.suppress(OSError):  # it would hide why the write has failed
                temporary.unlink()
        sync(self._path)

    def _rename(self, temporary: pathlib.Path, name: str) -> None:
        try:
            os.replace(temporary, self._path / name)
        except FileNotFoundError as error:
            if not self._path.is_dir():
                raise
            # Each save removes the unfinished files that it finds.
            raise StorageError(
                ANOTHER_RUN, directory=str(self.location), removed=temporary.name
            ) from error
        except OSError as error:
            if error.errno not in (errno.ENOSYS, errno.ENOTSUP, errno.EPERM):
                raise
            raise StorageError(
                "Files in this directory cannot be renamed, which atomic checkpoints need. If it "
                "is a mounted bucket, use its s3:// or gs:// URL instead.",
                directory=str(self.location),
                cause=f"{type(error).__name__}: {error}",
            ) from error

    def _remove(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)


class Bucket(Storage):
    """Renames nothing: an object appears when its upload is completed."""

    request_bytes = 16 * 2**20
    concurrent_transfers = 8  # within the 10 connections that botocore keeps
    is_remote = True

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

    def _is_transient(self, error: BaseException) -> bool:
        return not isinstance(error, PermissionError | FileNotFoundError)

    def _names(self) -> set[str]:
        return set(self._sizes())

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
        if self._is_zonal:
            raise StorageError(
                "A zonal bucket shows unfinished objects, so checkpoints would not be atomic: use "
                "a regional or multi-region bucket.",
                directory=str(self.location),
            )
        url = f"{self.location}/{name}"
        part_bytes = max(self.request_bytes, size // _MAX_PARTS)
        if self._scheme == "s3":
            S3Upload(self._files, url, part_bytes, self.concurrent_transfers).run(fill)
        else:
            GcsUpload(self._files, url, part_bytes, self.concurrent_transfers).run(fill)

    @functools.cached_property
    def _is_zonal(self) -> bool:
        import fsspec.asyn

        # Only the versions of gcsfs that can write to zonal buckets have this method.
        lookup = getattr(self._files, "_is_zonal_bucket", None)
        if lookup is None:
            return False
        bucket, *_ = self._files.split_path(self.location)
        return bool(fsspec.asyn.sync(self._files.loop, lookup, bucket))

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
        # Some mounts do not support `fsync`.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EACCES):
            raise


def _cause(error: BaseException) -> BaseException:
    """Returns the original error behind a `ValueError`.

    A failed write may close its file, and the next write then raises `ValueError`.
    """
    while isinstance(error, ValueError) and error.__context__:
        error = error.__context__
    return error


def _describe(error: BaseException) -> str:
    return f"{type(_cause(error)).__name__}: {_cause(error)}"
