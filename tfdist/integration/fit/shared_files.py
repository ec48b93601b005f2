"""Gives one writer to the files of callbacks that must run on every rank, such as subclasses.

A subclass may call collectives or write files of its own, so only Keras's writes are left out.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import ProcessGroup
from tfdist.integration.fit.chief_callbacks import hash_paths
from tfdist.integration.rank_zero import is_rank_zero
from tfdist.integration.saving import gathered_optimizer_state

_BACKUP = keras.callbacks.BackupAndRestore
_CSV = keras.callbacks.CSVLogger
_ORBAX = getattr(keras.callbacks, "OrbaxCheckpoint", None)
# The paths that a lower rank writes, by callback id; process-wide, like the patched classes.
_written_elsewhere: dict[int, str | None] = {}


def shared_path(callback: keras.callbacks.Callback) -> str | None:
    """Returns the path that a callback of this kind writes; None for any other callback."""
    if type(callback) in (_BACKUP, _CSV):  # these run on one rank
        return None
    if isinstance(callback, _CSV):
        return str(callback.filename)
    if KERAS_3 and isinstance(callback, _BACKUP):  # Keras 2 chooses a writer itself
        return str(callback.backup_dir)
    if _ORBAX and isinstance(callback, _ORBAX):
        return str(callback.directory)
    return None


@contextlib.contextmanager
def writing_once(
    callbacks: Sequence[keras.callbacks.Callback], max_count: int, group: ProcessGroup
) -> Iterator[bool]:
    """Leaves each path to the lowest rank that has it; yields whether ranks share a backup.

    `max_count` is the largest number of such callbacks on any rank. This is a collective.
    """
    patch_shared_files()
    if not max_count:
        yield False
        return
    rows = [
        (hash_paths([str(shared_path(callback))]), isinstance(callback, _BACKUP))
        for callback in callbacks
    ]
    table = group.all_gather_stacked(np.array(rows + [(-1, False)] * (max_count - len(rows))))
    hashes = table[..., 0]
    for callback, (path, _) in zip(callbacks, rows, strict=True):
        # No rank could take over an open log from one that is lost.
        must_write = group.active_world.is_elastic and isinstance(callback, _CSV)
        if not must_write and (group.is_joining or path in hashes[: group.rank]):
            _written_elsewhere[id(callback)] = shared_path(callback)
    backups = hashes[table[..., 1] == 1].tolist()
    try:
        yield len(set(backups)) < len(backups)
    finally:
        for callback in callbacks:
            _written_elsewhere.pop(id(callback), None)


@patch("Keras's callbacks assume that no other process creates, writes or deletes their files.")
def patch_shared_files(patch: Patch) -> None:
    """Skips Keras's writes on all ranks but one, and lets any rank create a folder first."""
    open_log = _CSV.on_train_begin

    def replace(
        owner: type, name: str, instead: Callable[[keras.callbacks.Callback], None]
    ) -> None:
        write = getattr(owner, name)

        @functools.wraps(write)
        def write_once(self: keras.callbacks.Callback, *args: object, **kwargs: object) -> None:
            if _written_elsewhere.get(id(self), "") == shared_path(self) and not is_rank_zero():
                instead(self)
            else:
                write(self, *args, **kwargs)

        patch.set(owner, name, write_once)

    def discard_log(logger: keras.callbacks.CSVLogger) -> None:
        filename = logger.filename
        logger.filename = os.devnull
        open_log(logger)
        logger.filename = filename

    replace(_CSV, "on_train_begin", discard_log)
    if not KERAS_3:
        return

    files = keras_module("src.utils.file_utils")
    create_folder = files.makedirs

    def makedirs(path: str) -> None:
        try:
            create_folder(path)
        except FileExistsError:
            if not os.path.isdir(path):
                raise

    def assist_backup(backup: keras.callbacks.BackupAndRestore) -> None:
        makedirs(backup.backup_dir)  # the subclass may add files
        with gathered_optimizer_state(backup.model):  # the writer needs this rank's shard
            pass

    patch.set(files, "makedirs", makedirs)
    replace(_BACKUP, "_save_model", assist_backup)
    replace(_BACKUP, "on_train_end", lambda backup: None)
    if _ORBAX:
        replace(_ORBAX, "_save_checkpoint", lambda checkpoint: None)
