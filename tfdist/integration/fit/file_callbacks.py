"""Keras's callbacks that write files, on several ranks."""

import contextlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.comm.process_group import group_of, is_ours, ProcessGroup
from tfdist.integration.fit.chief_callbacks import ChiefCallbacks, hash_paths, LOGGERS, SavedElsewhere
from tfdist.step.runner import runner_of

_CHECKPOINT, _BACKUP = keras.callbacks.ModelCheckpoint, keras.callbacks.BackupAndRestore


@contextlib.contextmanager
def file_callbacks_once(call: Any) -> Iterator[None]:
    """Lets Keras's own callbacks write each file of a `fit` once.

    ```
    CSVLogger, TensorBoard    the lowest rank that has its path: rank 0 if all have the same, each rank if it has its own
    ModelCheckpoint           the first rank of each host, since a script may read the file afterwards: all wait until it is there
    BackupAndRestore          rank 0, which gives the others what it has read
    TrainingReport            rank 0; each learns by `is_on_all_ranks` whether the others can be asked for their numbers
    ```

    A subclass is left alone, and so is a ModelCheckpoint with another path on each rank. Keras 2 saves on rank 0 alone by itself.
    What the call was given as callbacks is replaced.
    """
    strategy, given = call.model.distribute_strategy, call.arguments.get("callbacks")
    group = group_of(strategy)
    has_peers = is_ours(strategy) and group.active_world.has_peers
    if call.method != "fit" or not has_peers or isinstance(given, keras.callbacks.CallbackList):
        yield
        return
    given = [each for each in tf.nest.flatten(given) if each is not None]
    checkpoints = [each for each in given if type(each) is _CHECKPOINT]
    succession = ChiefCallbacks(runner_of(strategy).recovery, group, hash_paths([str(each.filepath) for each in checkpoints]))
    callbacks = succession.divide(given, call)
    backups = [each for each in callbacks if type(each) is _BACKUP]
    reports = [each for each in callbacks if hasattr(each, "is_on_all_ranks")]
    loggers = [each for each in callbacks if type(each) in LOGGERS]
    table = group.all_gather_stacked(np.array([succession.checkpoints, len(backups), len(reports), len(loggers)]))
    callbacks = succession.assign_loggers(callbacks, int(table[:, 3].max()))
    for report in reports:
        report.is_on_all_ranks = bool((table[:, 2] == len(reports)).all())
    call.arguments["callbacks"] = _with_backup(callbacks, backups, table[:, 1], group) if table[:, 1].any() else callbacks
    succession.compare_checkpoints(table[:, 0].tolist())
    with contextlib.ExitStack() as stack:
        for checkpoint in checkpoints if KERAS_3 and (succession.is_written[group.rank] or group.active_world.is_elastic) else []:
            stack.enter_context(_saving_by(checkpoint, call.model, succession.saved_elsewhere(call.model)))
        for board in [each for each in callbacks if type(each) is keras.callbacks.TensorBoard and not KERAS_3]:
            stack.enter_context(_writing_in_place(board))
        yield
    if any(succession.is_written) or group.active_world.is_elastic:  # a rank that is lost changes who writes
        group.barrier(lambda: "end fit")


def _with_backup(callbacks: list[Any], backups: list[Any], counts: np.ndarray, group: ProcessGroup) -> list[Any]:
    """Lets rank 0 read what was saved, and all go on as it does; `counts`: of `BackupAndRestore`, by rank."""
    if KERAS_3:
        others = [each for each in callbacks if type(each) is not _BACKUP]
        return [*([] if group.rank else backups), GoOnAsRank0(), *others]
    if not counts.all():
        raise ValueError(
            "With Keras 2, give BackupAndRestore to all ranks: only rank 0 writes, but each must know where training goes on. "
            f"Received: none on rank {', '.join(str(rank) for rank, count in enumerate(counts) if not count)}."
        )
    return [*callbacks, GoOnAsRank0()]


@contextlib.contextmanager
def _saving_by(checkpoint: Any, model: Any, saved: SavedElsewhere) -> Iterator[None]:
    """Lets a ModelCheckpoint follow training, with its `best`, and save only while `saved` says that it is this rank's turn."""
    checkpoint.set_model(saved)
    checkpoint.set_model = lambda model: None
    try:
        yield
    finally:
        del checkpoint.set_model
        checkpoint.set_model(model)


@contextlib.contextmanager
def _writing_in_place(board: keras.callbacks.TensorBoard) -> Iterator[None]:
    """On every rank but the first, Keras 2 would write to a temporary folder and delete it."""
    board._get_log_write_dir, board._delete_tmp_write_dir = lambda: board.log_dir, lambda: None
    try:
        yield
    finally:
        del board._get_log_write_dir, board._delete_tmp_write_dir


class GoOnAsRank0(keras.callbacks.Callback):
    """Gives all ranks what a `BackupAndRestore` has read on rank 0."""

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        strategy = self.model.distribute_strategy
        if KERAS_3:
            epoch = int(group_of(strategy).all_gather_stacked(np.array([self.model._initial_epoch or 0]))[0, 0])
            self.model._initial_epoch = epoch or None
        else:
            state = self.model._training_state
            place = [state._ckpt_saved_epoch, state._ckpt_saved_batch]
            numbers = group_of(strategy).all_gather_stacked(np.array([int(number) for number in place]))[0]
            for variable, number in zip(place, numbers, strict=True):
                variable.assign(number)
        strategy.broadcast(self.model)
