"""Lets callbacks that run on every rank, such as subclasses of Keras's, share their files."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator, Sequence

import numpy as np

from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import ProcessGroup
from tfdist.integration.fit.file_writers import hash_paths, path_of, Writer, writer_of
from tfdist.integration.rank_zero import is_rank_zero

_CSV = keras.callbacks.CSVLogger
_ORBAX = getattr(keras.callbacks, "OrbaxCheckpoint", None)
# The paths that a lower rank writes, by callback id; process-wide, like the patched classes.
_written_elsewhere: dict[int, str] = {}


@contextlib.contextmanager
def writing_once(
    callbacks: Sequence[keras.callbacks.Callback], max_count: int, group: ProcessGroup
) -> Iterator[None]:
    """Chooses the writers of callbacks that are `FIRST_OF_HOST` or `FIRST_OF_JOB`.

    `max_count` is the largest number of such callbacks on any rank. This is a collective.
    """
    patch_shared_files()
    paths = [hash_paths(callback) for callback in callbacks]
    padded = np.array(paths + [-1] * (max_count - len(paths)))
    table = group.all_gather_stacked(padded)[: group.rank] if max_count else ()
    world = group.active_world
    hosts = world.topology.hosts
    for callback, path in zip(callbacks, paths, strict=True):
        lower = [hosts[rank] for rank, row in enumerate(table) if path in row]
        if writer_of(callback) is Writer.FIRST_OF_HOST:
            # No rank could take over an open log from one that is lost.
            is_written = not world.is_elastic and hosts[group.rank] in lower
        else:
            is_written = bool(lower) or group.is_joining
        if is_written:
            _written_elsewhere[id(callback)] = path_of(callback)
    try:
        yield
    finally:
        for callback in callbacks:
            _written_elsewhere.pop(id(callback), None)


def _is_writer(callback: keras.callbacks.Callback) -> bool:
    # A callback may change its path, and a rank may become rank 0, during `fit`.
    return _written_elsewhere.get(id(callback)) != path_of(callback) or is_rank_zero()


@patch(
    "Keras's callbacks assume that no other process creates, writes or deletes their files.",
    targets={
        "keras.callbacks.CSVLogger": ["on_train_begin"],
        "keras.src.utils.file_utils": ["makedirs", "rmtree"],
        "keras.callbacks.OrbaxCheckpoint": ["_save_checkpoint"],
    },
)
def patch_shared_files(patch: Patch) -> None:
    """Makes Keras's callbacks write only on the ranks that `writing_once` has chosen.

    It also lets several ranks create or delete the same folder at once.
    """
    open_log = _CSV.on_train_begin

    @functools.wraps(open_log)
    def on_train_begin(self: keras.callbacks.CSVLogger, logs: object = None) -> None:
        filename = self.filename
        if not _is_writer(self):
            self.filename = os.devnull
        open_log(self, logs)
        self.filename = filename

    patch.set(_CSV, "on_train_begin", on_train_begin)
    if KERAS_3:  # Keras 2 gives each rank a folder of its own
        _patch_folders(patch)
    if _ORBAX:
        save = _ORBAX._save_checkpoint

        def save_once(self: keras.callbacks.Callback, *args: object, **kwargs: object) -> None:
            if _is_writer(self):
                save(self, *args, **kwargs)

        patch.set(_ORBAX, "_save_checkpoint", save_once)


def _patch_folders(patch: Patch) -> None:
    files = keras_module("src.utils.file_utils")
    create = files.makedirs
    delete = files.rmtree

    def makedirs(path: str) -> None:
        try:
            create(path)
        except FileExistsError:
            if not os.path.isdir(path):
                raise

    def rmtree(path: str) -> None:
        try:
            delete(path)
        except FileNotFoundError:  # another rank has deleted it, or a file in it
            if os.path.isdir(path):
                rmtree(path)

    patch.set(files, "makedirs", makedirs)
    patch.set(files, "rmtree", rmtree)
