"""Lets one rank of each host write a preset that several ranks save.

Saving is no collective: a script may call it on any ranks, and each may load the files as soon as
its call returns. A rank therefore leaves out its write only if a receipt in the host's temporary
folder shows that another has just written the same. Ranks wait for that receipt in one of two ways:

- A rank that has all values waits for the receipt's lock.
- A rank that has only shards must keep sending them to the writer, so it waits in a barrier. It
  does so only if all ranks are saving.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import functools
import hashlib
import json
import os
import pathlib
import secrets
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TextIO, TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import all_variables, unwrap
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import is_ours
from tfdist.state.checksums import checksums_of_values
from tfdist.state.placement import Owned, placement_of

Write: TypeAlias = Callable[[], Sequence[pathlib.Path]]
"""Saves a preset, and returns its files."""
_receipts: set[pathlib.Path] = set()


def write_once(model: keras.Model, folder: str, call: str, write: Write) -> None:
    """Calls `write`, unless another rank of this host saves the same model by the same call."""
    strategy = model.distribute_strategy
    if not _may_skip(model):
        write()
        return

    world = strategy.extended.group.global_world
    receipt = _Receipt(folder, world.rank)
    config = json.dumps(keras.saving.serialize_keras_object(model), default=str)
    description = _digest(f"{call} {config}")

    @functools.cache
    def contents() -> str:
        weights = (weight for weight in model.weights if unwrap(weight).dtype != tf.string)
        return _digest(f"{description} {checksums_of_values(w.numpy() for w in weights)}")

    placements = map(placement_of, all_variables(model))
    if all(getattr(placement, "is_whole", True) for placement in placements):
        contents()  # before the lock, so that the ranks compute it concurrently
        with receipt.opened(locks=True):
            if not receipt.accept(contents):
                receipt.issue(contents(), write())
        return

    target = f"{world.topology.hosts[world.rank]} {receipt.path.name} {description}"
    if not _write_together(strategy._coordinator, world.rank, target, receipt, write):
        # A rank that has all values may have saved them by now.
        with receipt.opened(locks=False):
            if not receipt.accept(contents):
                write()


def _may_skip(model: keras.Model) -> bool:
    """Returns whether other ranks may save too, and can do so without this one's call."""
    strategy = model.distribute_strategy
    if not is_ours(strategy) or threading.current_thread() is not threading.main_thread():
        return False
    world = strategy.extended.group.global_world
    # Saving gathers owned optimizer state by a collective, and elastic ranks prepare for a loss.
    has_owners = any(isinstance(placement_of(variable), Owned) for variable in all_variables(model))
    return world.has_peers and not world.is_elastic and not has_owners


def _write_together(
    coordinator: Coordinator, rank: int, target: str, receipt: _Receipt, write: Write
) -> bool:
    """Has the first rank with each target write; returns False unless all ranks are saving."""
    announcements = coordinator.announce(f"{secrets.token_hex(8)} {target}")
    if not all(announcements):
        return False
    # Shards have one value in the whole job, so the first rank's random token identifies it.
    token = announcements[0].partition(" ")[0]
    targets = [announcement.partition(" ")[2] for announcement in announcements]
    is_first = targets.index(target) == rank
    try:
        if is_first:
            with receipt.opened(locks=False):
                receipt.issue(f"{token} {target}", write())
    finally:
        coordinator.barrier("wait for the rank that writes a preset")
    if not is_first:
        with receipt.opened(locks=False):
            if not receipt.accept(lambda: f"{token} {target}", records=False):
                write()  # that rank has failed, or has a file system of its own
    return True


class _Receipt:
    """What was last written to a folder from this host, and which ranks that has served.

    It is only an optimization: if its file cannot be used, it accepts nothing.
    """

    def __init__(self, folder: str, rank: int) -> None:
        name = f"tfdist-preset-{os.getuid()}-{_digest(os.path.realpath(folder))}"
        self.path = pathlib.Path(tempfile.gettempdir(), name)
        self._rank = rank
        self._file: TextIO | None = None

    @contextlib.contextmanager
    def opened(self, *, locks: bool) -> Iterator[None]:
        """Opens the file for the other methods; with `locks`, after other such ranks closed it."""
        with contextlib.ExitStack() as stack:
            self._file = None
            with contextlib.suppress(OSError):
                descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
                file = stack.enter_context(open(descriptor, "r+"))
                if os.fstat(descriptor).st_uid == os.getuid():
                    _receipts.add(self.path)
                    if locks:
                        fcntl.flock(descriptor, fcntl.LOCK_EX)
                    self._file = file
            yield

    def accept(self, contents: Callable[[], str], *, records: bool = True) -> bool:
        """Returns whether the files are unmodified, have these contents, and are new to this rank.

        A rank that saves again writes again, since `contents` does not cover a tokenizer's assets.
        """
        if self._file is None:
            return False
        try:
            entry = json.load(self._file)
            if self._rank in entry["ranks"] or _stamps(entry["files"]) != entry["files"]:
                return False
        except (OSError, ValueError):  # it is empty or incomplete, or a file has been removed
            return False
        if entry["contents"] != contents():
            return False
        if records:
            self._store(entry | {"ranks": [*entry["ranks"], self._rank]})
        return True

    def issue(self, contents: str, files: Sequence[pathlib.Path]) -> None:
        """Records what this rank has written."""
        with contextlib.suppress(OSError):
            stamps = _stamps(str(file.absolute()) for file in files)
            self._store({"contents": contents, "files": stamps, "ranks": [self._rank]})

    def _store(self, entry: dict[str, object]) -> None:
        if self._file is not None:
            data = json.dumps(entry).encode()
            with contextlib.suppress(OSError):
                os.pwrite(self._file.fileno(), data, 0)
                os.ftruncate(self._file.fileno(), len(data))


def _stamps(paths: Iterable[str]) -> dict[str, list[int]]:
    stamps = {}
    for path in paths:
        status = os.stat(path)
        stamps[path] = [status.st_ino, status.st_size, status.st_mtime_ns]
    return stamps


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


# Registered before any strategy exists, so it runs after this rank has waited for the others.
@atexit.register
def _remove_receipts() -> None:
    for path in _receipts:
        with contextlib.suppress(OSError):
            path.unlink()
