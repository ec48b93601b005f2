"""Makes Keras's file-writing callbacks write each file once across ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Protocol, runtime_checkable

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.models.resuming import resume_position, set_resume_position
from tfdist.comm.process_group import group_of, is_ours, ProcessGroup
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.chief_callbacks import ChiefCallbacks, StandbySaver
from tfdist.integration.fit.file_writers import hash_paths, Writer, writer_of, written_by
from tfdist.integration.fit.shared_files import writing_once
from tfdist.integration.write_once import remove_receipts
from tfdist.step.runner import runner_of


@runtime_checkable
class _Report(Protocol):
    """A callback that writes a report on rank 0.

    If all ranks have the callback, it also gathers the other ranks' numbers for the report.
    """

    is_on_all_ranks: bool


@contextlib.contextmanager
def assigning_writers(call: Call) -> Iterator[None]:
    """Replaces the callbacks of a `fit`, so that each file has the writer of `file_writers.py`.

    A rank whose path no other rank has always writes to that path. This is a collective: every rank
    must enter it.
    """
    strategy = call.model.distribute_strategy
    user_callbacks = call.arguments.get("callbacks")
    group = group_of(strategy)
    has_peers = is_ours(strategy) and group.active_world.has_peers
    if not has_peers or isinstance(user_callbacks, keras.callbacks.CallbackList):
        yield
        return

    user_callbacks = [
        callback for callback in tf.nest.flatten(user_callbacks) if callback is not None
    ]
    checkpoints = written_by(user_callbacks, Writer.SAVER_OF_HOST)
    chief = ChiefCallbacks(runner_of(strategy).recovery, group, hash_paths(*checkpoints))
    callbacks = chief.assign(user_callbacks, call)
    backups = written_by(callbacks, Writer.CHIEF)
    reports = [callback for callback in callbacks if isinstance(callback, _Report)]
    loggers = written_by(callbacks, Writer.LOWEST_RANK)
    sharing = written_by(callbacks, Writer.FIRST_OF_HOST, Writer.FIRST_OF_JOB)
    # Ranks may have different callbacks, and must still agree on the collectives below.
    local_row = np.array([chief.checkpoints, *map(len, (backups, reports, loggers, sharing))])
    table = group.all_gather_stacked(local_row)
    path_hashes, num_backups, num_reports, num_loggers, num_sharing = table.T

    callbacks = chief.assign_loggers(callbacks, int(num_loggers.max()))
    for report in reports:
        report.is_on_all_ranks = bool((num_reports == len(reports)).all())
    if num_backups.any():
        call.arguments["callbacks"] = _with_backup(callbacks, backups, num_backups, group)
    else:
        call.arguments["callbacks"] = callbacks
    chief.compare_checkpoints(path_hashes.tolist())

    with contextlib.ExitStack() as stack:
        stack.enter_context(writing_once(sharing, int(num_sharing.max()), group))
        for checkpoint in checkpoints if (path_hashes == path_hashes[0]).all() else ():
            # Between local steps, ranks are at different batches.
            if checkpoint.save_freq == "epoch" or not runner_of(strategy).sync.has_local_steps:
                stack.enter_context(_waiting_for_file(checkpoint, group))
        if KERAS_3:
            for checkpoint in checkpoints:
                if chief.is_written(checkpoint.filepath) or group.active_world.is_elastic:
                    saver = chief.standby_saver(call.model, checkpoint.filepath)
                    stack.enter_context(_saving_by(checkpoint, call.model, saver))
        else:
            for callback in callbacks:
                if type(callback) is keras.callbacks.TensorBoard:
                    stack.enter_context(_writing_in_place(callback))
        yield
    # Losing a rank changes the writer.
    if chief.shares_checkpoints or group.active_world.is_elastic:
        group.barrier(lambda: "end fit")


def _with_backup(
    callbacks: list[keras.callbacks.Callback],
    backups: list[keras.callbacks.Callback],
    counts: np.ndarray,
    group: ProcessGroup,
) -> list[keras.callbacks.Callback]:
    """Returns callbacks that restore on rank 0 and resume all ranks from there.

    `counts` is each rank's number of `BackupAndRestore` callbacks.
    """
    if KERAS_3:
        others = [callback for callback in callbacks if writer_of(callback) is not Writer.CHIEF]
        if group.rank == 0:
            return [*backups, _ResumeFromChief(), *others]
        return [_ResumeFromChief(), *others]
    if not counts.all():
        raise InvalidArgumentError(
            "With Keras 2, pass BackupAndRestore on all ranks: only rank 0 writes, but each must "
            "know where to resume.",
            ranks_without=[rank for rank, count in enumerate(counts) if not count],
        )
    return [*callbacks, _ResumeFromChief()]


@contextlib.contextmanager
def _saving_by(
    checkpoint: keras.callbacks.ModelCheckpoint, model: keras.Model, saver: StandbySaver
) -> Iterator[None]:
    """Lets a ModelCheckpoint track its `best` on every rank, but save only through `saver`."""
    checkpoint.set_model(saver)
    checkpoint.set_model = lambda model: None
    try:
        yield
    finally:
        del checkpoint.set_model
        checkpoint.set_model(model)


@contextlib.contextmanager
def _waiting_for_file(
    checkpoint: keras.callbacks.ModelCheckpoint, group: ProcessGroup
) -> Iterator[None]:
    """Has all ranks wait for a ModelCheckpoint's file, which the next callback may read."""
    save = checkpoint._save_model

    def save_and_wait(*args: object, **kwargs: object) -> None:
        save(*args, **kwargs)
        group.barrier(lambda: "wait for the file of a ModelCheckpoint")
        remove_receipts()

    checkpoint._save_model = save_and_wait
    try:
        yield
    finally:
        del checkpoint._save_model


@contextlib.contextmanager
def _writing_in_place(board: keras.callbacks.TensorBoard) -> Iterator[None]:
    """Keeps Keras 2 from logging to a temporary folder, which it deletes, on ranks above 0."""
    board._get_log_write_dir = lambda: board.log_dir
    board._delete_tmp_write_dir = lambda: None
    try:
        yield
    finally:
        del board._get_log_write_dir, board._delete_tmp_write_dir


class _ResumeFromChief(keras.callbacks.Callback):
    """Broadcasts what `BackupAndRestore` has restored on rank 0."""

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        strategy = self.model.distribute_strategy
        positions = group_of(strategy).all_gather_stacked(np.array(resume_position(self.model)))
        set_resume_position(self.model, positions[0])
        strategy.broadcast(self.model)
