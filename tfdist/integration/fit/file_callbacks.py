"""Makes Keras's file-writing callbacks write each file once across ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.comm.process_group import group_of, is_ours, ProcessGroup
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.chief_callbacks import ChiefCallbacks, hash_paths, LOGGERS, StandbySaver
from tfdist.step.runner import runner_of

_CHECKPOINT = keras.callbacks.ModelCheckpoint
_BACKUP = keras.callbacks.BackupAndRestore


@contextlib.contextmanager
def file_callbacks_once(call: Call) -> Iterator[None]:
    """Gives each file of a `fit` one writer, and lets background writes finish: after an error,
    Keras calls no callback.
    """
    try:
        with _assigning_writers(call):
            yield
    finally:
        for callback in getattr(call.callbacks, "callbacks", ()) if call.method == "fit" else ():
            getattr(callback, "on_fit_exit", lambda: None)()


@contextlib.contextmanager
def _assigning_writers(call: Call) -> Iterator[None]:
    """Replaces the callbacks of a `fit`, so that each file has one writer.

    ```
    CSVLogger, TensorBoard    the lowest rank with that path: rank 0 if all have the same, each rank if it has its own
    ModelCheckpoint           the first rank of each host, or of all for a URL; all wait for the file, which a script may read
    BackupAndRestore          rank 0, which broadcasts what it has restored
    TrainingReport            rank 0; `is_on_all_ranks` tells each whether it can gather the others' numbers
    ```

    Subclasses are left alone, and so is a ModelCheckpoint whose path differs by rank. Keras 2
    itself saves on rank 0 only.
    """
    strategy = call.model.distribute_strategy
    given = call.arguments.get("callbacks")
    group = group_of(strategy)
    has_peers = is_ours(strategy) and group.active_world.has_peers
    if call.method != "fit" or not has_peers or isinstance(given, keras.callbacks.CallbackList):
        yield
        return
    given = [each for each in tf.nest.flatten(given) if each is not None]
    checkpoints = [each for each in given if type(each) is _CHECKPOINT]
    chief = ChiefCallbacks(
        runner_of(strategy).recovery,
        group,
        hash_paths([str(each.filepath) for each in checkpoints]),
    )
    callbacks = chief.assign(given, call)
    backups = [each for each in callbacks if type(each) is _BACKUP]
    reports = [each for each in callbacks if hasattr(each, "is_on_all_ranks")]
    loggers = [each for each in callbacks if type(each) in LOGGERS]
    table = group.all_gather_stacked(
        np.array([chief.checkpoints, len(backups), len(reports), len(loggers)])
    )
    callbacks = chief.assign_loggers(callbacks, int(table[:, 3].max()))
    for report in reports:
        report.is_on_all_ranks = bool((table[:, 2] == len(reports)).all())
    call.arguments["callbacks"] = (
        _with_backup(callbacks, backups, table[:, 1], group) if table[:, 1].any() else callbacks
    )
    chief.compare_checkpoints(table[:, 0].tolist())
    with contextlib.ExitStack() as stack:
        for checkpoint in checkpoints if KERAS_3 else []:
            if chief.is_written(checkpoint.filepath) or group.active_world.is_elastic:
                stack.enter_context(
                    _saving_by(
                        checkpoint, call.model, chief.standby_saver(call.model, checkpoint.filepath)
                    )
                )
        for board in [
            each for each in callbacks if type(each) is keras.callbacks.TensorBoard and not KERAS_3
        ]:
            stack.enter_context(_writing_in_place(board))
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
    """Restores on rank 0 and resumes all ranks from there; `counts` is each rank's number of
    `BackupAndRestore`.
    """
    if KERAS_3:
        others = [each for each in callbacks if type(each) is not _BACKUP]
        return [*([] if group.rank else backups), _ResumeFromChief(), *others]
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
def _writing_in_place(board: keras.callbacks.TensorBoard) -> Iterator[None]:
    """On every rank but the first, Keras 2 would write to a temporary folder and delete it."""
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
        if KERAS_3:
            epoch = int(
                group_of(strategy).all_gather_stacked(np.array([self.model._initial_epoch or 0]))[
                    0, 0
                ]
            )
            self.model._initial_epoch = epoch or None
        else:
            state = self.model._training_state
            position = [state._ckpt_saved_epoch, state._ckpt_saved_batch]
            numbers = group_of(strategy).all_gather_stacked(
                np.array([int(number) for number in position])
            )[0]
            for variable, number in zip(position, numbers, strict=True):
                variable.assign(number)
        strategy.broadcast(self.model)
