"""Lets one rank for each disk write a model, an export or a preset that several ranks save.

Saving is no collective: a script may call it on any ranks, and each may load the files as soon as
its call returns. A rank therefore leaves out its write only if a receipt shows that another has
just written the same. Ranks wait for that receipt in one of two ways:

- A rank that has all values waits for the receipt's lock.
- A rank that has only shards must keep sending them to the writer, so it waits in a barrier. It
  does so only if all ranks are saving.

A URL has neither locks nor atomic renaming, so ranks take turns there; see `write_in_turn`.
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

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.variables import first_copy
from tfdist.cluster.world import World
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import is_ours
from tfdist.errors import UnsupportedError
from tfdist.state.checksums import checksums_of_values
from tfdist.state.chunks import view_of
from tfdist.state.placement import Owned, placement_of, REPLICATED
from tfdist.step.runner import runner_of

Write: TypeAlias = Callable[[], Sequence[pathlib.Path]]
"""Saves something, and returns its files."""
_WAIT = "wait for the rank that saves a model"
_URL = "URL "  # begins the announcements of `write_in_turn`
_receipts: set[pathlib.Path] = set()


def write_once(
    strategy: tf.distribute.Strategy,
    variables: Sequence[tf.Variable],
    path: str,
    call: str,
    write: Write,
) -> None:
    """Calls `write`, unless another rank saves the same values to the same disk by the same call.

    Args:
        strategy: That of the variables.
        variables: The TensorFlow variables that are saved.
        path: The file or folder.
        call: Describes all else that decides the contents.
        write: Saves them.
    """
    if not _may_skip(strategy, variables):
        write()
        return

    world = strategy.extended.group.global_world
    receipt = _Receipt(path, world)
    description = _digest(call)

    @functools.cache
    def contents() -> str:
        values = (_value_of(variable) for variable in variables if variable.dtype != tf.string)
        # Keras lists the variables of an export in the order of a set.
        return _digest(f"{description} {sorted(checksums_of_values(values))}")

    if all(getattr(placement_of(variable), "is_whole", True) for variable in variables):
        contents()  # before the lock, so that the ranks compute it concurrently
        with receipt.opened(locks=True):
            if not receipt.accept(contents):
                receipt.issue(contents(), write())
        return

    target = f"{_digest(os.path.realpath(path))} {description}"
    if not _write_together(strategy._coordinator, world, target, receipt, write):
        # A rank that has all values may have saved them by now.
        with receipt.opened(locks=False):
            if not receipt.accept(contents):
                write()


def write_in_turn(strategy: tf.distribute.Strategy, url: str, write: Callable[[], object]) -> None:
    """Calls `write` while no other rank writes to the URL, or waits for a rank that does so.

    Rank 0 writes at once, since it often saves alone. Any other rank waits until each rank is
    either here or in a barrier, and so not writing. It cannot tell whether rank 0 has saved too, so
    the first of the waiting ranks writes in any case.

    Raises:
        UnsupportedError: If this rank would have to wait, and the others might never arrive.
    """
    world = strategy.extended.group.global_world
    if world.rank == 0:
        write()
        return
    is_out_of_step = runner_of(strategy).sync.has_local_steps and current_call() is not None
    is_on_other_thread = threading.current_thread() is not strategy._coordinator.owner
    if world.is_elastic or is_out_of_step or is_on_other_thread:
        raise UnsupportedError(
            "Ranks that save to a URL must take turns, and cannot do so in an elastic job, during "
            "`fit` with a `sync` policy, or on another thread than training. Save under "
            "`if strategy.is_chief`, or to a local path.",
            url=url,
            rank=world.rank,
        )
    target = _URL + _digest(url.rstrip("/"))
    targets = strategy._coordinator.announce(target)
    try:
        if targets.index(target) == world.rank:
            write()
    finally:
        strategy._coordinator.announce(f"{_URL}written")


def _value_of(variable: tf.Variable) -> tf.Tensor | np.ndarray:
    """Reads a variable; if its first copy has the value, then in place, on its own device."""
    is_aggregated = variable.synchronization == tf.VariableSynchronization.ON_READ
    if is_aggregated or placement_of(variable) is not REPLICATED:
        return variable.numpy()
    return view_of(first_copy(variable))


def _may_skip(strategy: tf.distribute.Strategy, variables: Sequence[tf.Variable]) -> bool:
    """Returns whether this rank may leave a save to another rank.

    It may if there are other ranks, and they can save without this rank's help.
    """
    if not is_ours(strategy) or threading.current_thread() is not threading.main_thread():
        return False
    world = strategy.extended.group.global_world
    # Saving gathers owned optimizer state by a collective, and elastic ranks prepare for a loss.
    has_owners = any(isinstance(placement_of(variable), Owned) for variable in variables)
    return world.has_peers and not world.is_elastic and not has_owners


def _write_together(
    coordinator: Coordinator, world: World, target: str, receipt: _Receipt, write: Write
) -> bool:
    """Lets the first of the ranks that save to `target` write, while the other ranks wait.

    Returns False without writing unless all ranks are saving.
    """
    own = f"{secrets.token_hex(8)} {target}"
    announcements = coordinator.announce(own)
    while any(other.startswith(_URL) for other in announcements):  # they have yet to get here
        announcements = coordinator.announce(own)
    if not all(announcements):
        return False
    # Shards have one value in the whole job, so the first rank's random token identifies it.
    token = announcements[0].partition(" ")[0]
    targets = [announcement.partition(" ")[2] for announcement in announcements]
    sharing = [rank for rank, other in enumerate(targets) if other == target]
    hosts = world.topology.hosts
    first_of_host = next(rank for rank in sharing if hosts[rank] == hosts[world.rank])

    @functools.cache
    def write_unless_written() -> None:
        with receipt.opened(locks=False):
            if not receipt.accept(lambda: f"{token} {target}", records=False):
                receipt.issue(f"{token} {target}", write())

    # The first rank of all writes, and then that of each host which does not see those files.
    try:
        try:
            if world.rank == sharing[0]:
                write_unless_written()
        finally:
            coordinator.barrier(_WAIT)
        if world.rank == first_of_host:
            write_unless_written()
    finally:
        coordinator.barrier(_WAIT)
    write_unless_written()  # those ranks may have failed, or have file systems of their own
    return True


class _Receipt:
    """A small file that records what was last written to a path, and for which ranks.

    A receipt is only an optimization: if its file cannot be used, every rank writes. With several
    hosts, the file lies beside the saved path, so that only ranks which share that disk see it.
    """

    def __init__(self, path: str, world: World) -> None:
        folder, name = os.path.split(os.path.realpath(path))
        if world.topology.num_hosts == 1:
            folder, name = tempfile.gettempdir(), f"{folder}/{name}"
        self.path = pathlib.Path(folder, f".tfdist-saved-{os.getuid()}-{_digest(name)}")
        self._rank = world.rank
        self._size = world.size
        self._file: TextIO | None = None

    @contextlib.contextmanager
    def opened(self, *, locks: bool) -> Iterator[None]:
        """Opens the receipt's file for `accept` and `issue`.

        With `locks`, it first waits until no other rank holds the file's lock.
        """
        with contextlib.ExitStack() as stack:
            self._file = None
            with contextlib.suppress(OSError):
                self.path.parent.mkdir(parents=True, exist_ok=True)
                while self._file is None:
                    descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
                    file = stack.enter_context(open(descriptor, "r+"))
                    if os.fstat(descriptor).st_uid != os.getuid():
                        break
                    _receipts.add(self.path)
                    if locks:
                        fcntl.flock(descriptor, fcntl.LOCK_EX)
                    if os.fstat(descriptor).st_nlink:  # else its last reader has just removed it
                        self._file = file
            yield

    def accept(self, contents: Callable[[], str], *, records: bool = True) -> bool:
        """Returns whether this rank can skip its write, since another rank has done it.

        That requires the written files to be unmodified and to have these `contents`. Also, this
        rank must not have used the receipt before. A rank that saves twice writes again, since
        `contents` does not cover everything, such as a tokenizer's assets.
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
        if records and len(entry["ranks"]) + 1 == self._size:
            self.path.unlink(missing_ok=True)
            _receipts.discard(self.path)
        elif records:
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
                os.utime(self._file.fileno(), (0, 0))  # a script may look for its newest file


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
def remove_receipts() -> None:
    """Removes all receipts that this rank has opened.

    It does not check whether another rank still needs one, so call it only after all have saved.
    """
    while _receipts:
        with contextlib.suppress(OSError):
            _receipts.pop().unlink()
