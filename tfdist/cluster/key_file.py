"""A random key in a file that only its user can read, created by the first process to need it."""

import contextlib
import os
import pathlib
import re
import secrets
import stat
import tempfile
from collections.abc import Mapping

from tfdist.cluster.launch import KEY
from tfdist.errors import LaunchError

_KEY_BYTES = 32
_CONTENT = re.compile(rb"[0-9a-f]{%d}\n?" % (2 * _KEY_BYTES))


def home_key(environ: Mapping[str, str]) -> str:
    """Returns the key in the user's home folder; raises `OSError` if it cannot hold one."""
    state = pathlib.Path(environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():
        home = pathlib.Path(environ.get("HOME") or os.path.expanduser("~"))
        # A home that each host creates for itself would not be shared.
        if not (home.is_absolute() and home.is_dir()):
            raise FileNotFoundError(f"There is no home folder {home}")
        state = home / ".local" / "state"
    (state / "tfdist").mkdir(mode=0o700, parents=True, exist_ok=True)
    return read_key(state / "tfdist" / "key")


def temporary_key() -> str:
    """Returns the user's key in the temporary folder; raises `OSError` if it cannot hold one."""
    return read_key(pathlib.Path(tempfile.gettempdir(), f"tfdist-{os.geteuid()}.key"))


def read_key(path: pathlib.Path) -> str:
    """Returns the key in a file, which it creates if there is none.

    Raises:
        OSError: If the file can be neither read nor created.
        LaunchError: If others may know its content, or it holds no key.
    """
    if not os.path.lexists(path):
        _create(path)
    remedy = f"delete it, and the next job creates a new one, or set {KEY}"
    if path.is_symlink():
        raise LaunchError(f"The key file must not be a link: {remedy}.", path=str(path))
    # Check what was opened, since others may replace the name, even by a pipe that never answers.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        status = os.fstat(descriptor)
        if not _is_private(status):
            if status.st_uid != os.geteuid():  # only its owner can delete it in /tmp
                remedy = f"set {KEY}, or have its owner delete it"
            raise LaunchError(
                f"The key file must belong to you, and be closed to all others: {remedy}.",
                path=str(path),
                mode=stat.filemode(status.st_mode),
                owner=status.st_uid,
            )
        content = os.read(descriptor, 4 * _KEY_BYTES)
    finally:
        os.close(descriptor)
    if not _CONTENT.fullmatch(content):
        raise LaunchError(f"The key file is damaged: {remedy}.", path=str(path))
    return content.decode().strip()


def _create(path: pathlib.Path) -> None:
    """Creates a key file, unless another process creates it first.

    The key is written to a temporary file, which is then hard-linked to `path`. So no process sees
    a partial file, and an existing file is never replaced, even on NFS.
    """
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=f"{path.name}.") as draft:
        if not _is_private(os.fstat(draft.fileno())):
            raise PermissionError(f"The file system of {path} keeps no file private")
        draft.write(f"{secrets.token_hex(_KEY_BYTES)}\n")
        draft.flush()
        os.fsync(draft.fileno())
        with contextlib.suppress(FileExistsError):  # another process was faster
            os.link(draft.name, path)


def _is_private(status: os.stat_result) -> bool:
    is_open_to_others = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    return stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and not is_open_to_others
