"""Assigns the callbacks that write files to one rank, with failover when that rank is lost."""

from __future__ import annotations

import functools
import pathlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.process_group import ProcessGroup
from tfdist.integration.fit.file_writers import hash_paths, Writer, writer_of, written_by
from tfdist.integration.fit.timed_callbacks import HelperInfo
from tfdist.integration.rank_zero import RankZeroWrapper
from tfdist.integration.saving import gathered_optimizer_state, is_remote
from tfdist.step.components import Recovery


class ChiefCallbacks:
    """Decides which rank runs the file-writing callbacks of one `fit`, and which ranks stand by.

    Attributes:
        checkpoints: The fingerprint of the paths of this rank's ModelCheckpoints.
        shares_checkpoints: Whether any two ranks have the same paths.
    """

    def __init__(self, recovery: Recovery, group: ProcessGroup, checkpoints: int) -> None:
        self._recovery = recovery
        self._group = group
        self.checkpoints = checkpoints
        self.shares_checkpoints = False
        self._is_written_on_host = False
        self._is_written_in_job = False
        self._standbys: list[_StandbyCallback | StandbySaver] = []
        self._logs: list[int] = []
        self._standby_loggers: list[tuple[int, _StandbyCallback]] = []

    def assign(
        self, callbacks: list[keras.callbacks.Callback], call: Call
    ) -> list[keras.callbacks.Callback]:
        """Returns this rank's callbacks.

        In an elastic job, rank 0 runs the backup, the progress bar and `RankZeroOnly` callbacks,
        and the other ranks get inactive stand-ins that can take over.
        """
        if self._group.rank and self._group.global_world.may_be_chief:
            callbacks = list(callbacks)
            for index, callback in enumerate(callbacks):
                if writer_of(callback) is Writer.CHIEF:
                    callbacks[index] = self._standby(callback)
                elif isinstance(callback, RankZeroWrapper):
                    callbacks[index] = self._standby(callback.callback)
            if call.is_silenced:
                callbacks.append(self._standby(keras.callbacks.ProgbarLogger(), verbose=1))
        return self._recovery.wrap_callbacks(callbacks, self._take_over)

    def assign_loggers(
        self, callbacks: list[keras.callbacks.Callback], max_loggers: int
    ) -> list[keras.callbacks.Callback]:
        """Returns the callbacks, without the loggers whose path a lower rank also writes.

        In an elastic job, such a logger is replaced by an inactive stand-in instead.

        `max_loggers` is the largest number of loggers on any rank. This is a collective: every
        rank must call it.
        """
        self._logs = [hash_paths(logger) for logger in written_by(callbacks, Writer.LOWEST_RANK)]
        taken = self._logs_of_lower_ranks(
            self._group.all_gather_stacked, self._group.rank, max_loggers
        )
        if self._group.is_joining:
            taken = set(self._logs)  # it learns the others' paths when it joins
        assigned = []
        for callback in callbacks:
            if writer_of(callback) is not Writer.LOWEST_RANK or hash_paths(callback) not in taken:
                assigned.append(callback)
            elif self._group.global_world.may_be_chief:
                assigned.append(_StandbyCallback(callback, self._num_committed))
                self._standby_loggers.append((hash_paths(callback), assigned[-1]))
        return assigned

    def _logs_of_lower_ranks(
        self, all_gather: Callable[[np.ndarray], np.ndarray], rank: int, max_loggers: int
    ) -> set[int]:
        if not max_loggers:
            return set()
        padded = np.array(self._logs + [-1] * (max_loggers - len(self._logs)), np.int64)
        return set(all_gather(padded).reshape(-1, max_loggers)[:rank].ravel().tolist())

    def standby_saver(self, model: keras.Model, path: object) -> StandbySaver:
        """Creates a stand-in for a model that another rank saves, now or after reconfiguring."""
        saver = StandbySaver(model, lambda: self._is_writer(path), self._num_committed)
        self._standbys.append(saver)
        return saver

    def _is_writer(self, path: object) -> bool:
        self._recovery.exit_if_evicted()  # after a slow callback, its model may be stale
        return not self.is_written(path)

    def is_written(self, path: object) -> bool:
        """Returns whether a lower rank writes the checkpoint at `path`.

        For a local path only the ranks of this host count. For a URL, all ranks count.
        """
        return self._is_written_in_job if is_remote(path) else self._is_written_on_host

    def compare_checkpoints(self, numbers: Sequence[int]) -> None:
        """Determines who writes checkpoints, from each rank's `checkpoints` fingerprint."""
        hosts = self._group.active_world.topology.hosts
        rank = self._group.rank
        lower = [hosts[other] for other in range(rank) if numbers[other] == numbers[rank]]
        self._is_written_in_job = bool(lower)
        self._is_written_on_host = hosts[rank] in lower
        self.shares_checkpoints = any(
            number >= 0 and number in numbers[:other] for other, number in enumerate(numbers)
        )

    def _take_over(self, control: ControlPlane) -> None:
        table = control.all_gather_array(np.array([[self.checkpoints, len(self._logs)]]))
        self.compare_checkpoints(table[:, 0].tolist())
        taken = self._logs_of_lower_ranks(
            control.all_gather_array, control.rank, int(table[:, 1].max())
        )
        for log, logger in self._standby_loggers:
            logger.take_over(is_first=log not in taken)
        for standby in self._standbys:
            standby.take_over(is_first=control.rank == 0)

    def _standby(self, callback: keras.callbacks.Callback, **params: object) -> _StandbyCallback:
        standby = _StandbyCallback(callback, self._num_committed, **params)
        self._standbys.append(standby)
        return standby

    def _num_committed(self) -> int:
        return self._recovery.num_committed


class _StandbyCallback(keras.callbacks.Callback):
    """A stand-in that keeps a callback inactive until this rank takes over from a lost rank.

    The callback then continues where the lost rank stopped.

    `num_committed` returns the number of operations that all ranks have finished. `params` are
    added to the callback parameters that `fit` sets.
    """

    def __init__(
        self, callback: keras.callbacks.Callback, num_committed: Callable[[], int], **params: object
    ) -> None:
        super().__init__()
        self._callback = callback
        HelperInfo.owner.put(self, callback)
        self._num_committed = num_committed
        self._extra_params = params
        self._is_active = False
        self._epoch: int | None = None
        self._last_epoch_end: tuple[int, tuple[Any, ...], dict[str, object]] = (-1, (), {})

    def dispatch(self, hook: str, *args: Any, **kwargs: object) -> None:
        """Forwards a hook if active, and otherwise records what a failover needs."""
        if self._is_active:
            getattr(self._callback, hook)(*args, **kwargs)
        elif hook == "on_epoch_begin":
            self._epoch = args[0]
        elif hook == "on_epoch_end":
            self._epoch = None
            self._last_epoch_end = (self._num_committed(), args, kwargs)
        elif hook == "on_train_end":
            self._is_active = True  # too late to take over

    def take_over(self, *, is_first: bool) -> None:
        """Becomes active if this rank is now the first; called between two steps."""
        if self._is_active or not is_first:
            return
        self._is_active = True
        callback = self._callback
        callback.set_params({**self.params, **self._extra_params})
        callback.set_model(self.model)
        if isinstance(callback, keras.callbacks.CSVLogger):
            callback.append = True
        # `BackupAndRestore.on_train_begin` would restore the backup.
        if not isinstance(callback, keras.callbacks.BackupAndRestore):
            callback.on_train_begin({})
        committed, args, kwargs = self._last_epoch_end
        if committed == self._num_committed() and not _has_written(callback, args[0]):
            callback.on_epoch_end(*args, **kwargs)  # the lost rank may not have finished it
        if self._epoch is not None:
            callback.on_epoch_begin(self._epoch, {})


def _has_written(callback: keras.callbacks.Callback, epoch: int) -> bool:
    """Returns whether the end of an epoch is already logged, or need not be."""
    if isinstance(callback, keras.callbacks.CSVLogger):
        lines = pathlib.Path(callback.filename).read_text().splitlines()
        return bool(lines) and lines[-1].startswith(f"{epoch}{callback.sep}")
    return isinstance(callback, keras.callbacks.ProgbarLogger)


for _hook in dir(keras.callbacks.Callback):
    if _hook.startswith("on_") and _hook != "on_train_begin":
        setattr(_StandbyCallback, _hook, functools.partialmethod(_StandbyCallback.dispatch, _hook))


class StandbySaver:
    """A stand-in for a ModelCheckpoint's model, which saves only while `is_writer()` is true."""

    def __init__(
        self, model: keras.Model, is_writer: Callable[[], bool], num_committed: Callable[[], int]
    ) -> None:
        self._model = model
        self._is_writer = is_writer
        self._num_committed = num_committed
        self._skipped: tuple[int, Callable[[], None]] | None = None

    @property
    def metrics(self) -> list[keras.metrics.Metric]:
        """The model's metrics, from which Keras infers the mode of the monitored one."""
        return self._model.metrics

    def save(self, *args: object, **kwargs: object) -> None:
        self._save(lambda: self._model.save(*args, **kwargs))

    def save_weights(self, *args: object, **kwargs: object) -> None:
        self._save(lambda: self._model.save_weights(*args, **kwargs))

    def take_over(self, *, is_first: bool) -> None:
        """Repeats the save that a lost rank may not have finished, if no step was taken since."""
        del is_first  # what counts is to be the first of a host
        if self._skipped is None:
            return
        num_committed, save = self._skipped
        if num_committed == self._num_committed() and self._is_writer():
            save()

    def _save(self, save: Callable[[], None]) -> None:
        if self._is_writer():
            save()
        else:
            with gathered_optimizer_state(self._model):  # the writer needs this rank's shard
                pass
            self._skipped = self._num_committed(), save
