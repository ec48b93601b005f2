"""Who does what for all ranks in a `fit`, and goes on with it when that rank is lost."""

from __future__ import annotations

import functools
import os
import pathlib
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import ProcessGroup
from tfdist.integration.saving import gathered_optimizer_state
from tfdist.step.components import Recovery

LOGGERS = {keras.callbacks.CSVLogger: "filename", keras.callbacks.TensorBoard: "log_dir"}  # with the attribute of the path


def hash_paths(paths: Sequence[str]) -> int:
    """One number for each set of files, wherever a rank's working directory is; -1 for none."""
    places = [path if "://" in path else os.path.abspath(path) for path in paths]
    return zlib.crc32("\n".join(places).encode()) if places else -1


def _hash_log(logger: keras.callbacks.Callback) -> int:
    return hash_paths([str(getattr(logger, LOGGERS[type(logger)]))])


class ChiefCallbacks:
    """Who does what for all ranks in a `fit`, and who does it when that rank is lost.

    Args:
        recovery: What happens when a rank is lost.
        group: Who is there.
        checkpoints: Stands for the files of this rank's ModelCheckpoints; -1 if it has none.

    Attributes:
        is_written: For each rank, whether one before it on its host writes the same checkpoints.
    """

    def __init__(self, recovery: Recovery, group: ProcessGroup, checkpoints: int) -> None:
        self._recovery, self._group, self.checkpoints = recovery, group, checkpoints
        self.is_written: list[bool] = []
        self._heirs: list[Any] = []
        self._logs: list[int] = []
        self._standby_loggers: list[tuple[int, _Heir]] = []

    def divide(self, callbacks: list[Any], call: Any) -> list[Any]:
        """The callbacks of this rank: in an elastic job, the backup and the progress bar are on rank 0, and its heirs."""
        if not self._recovery.is_elastic:
            return callbacks
        if self._group.rank:
            callbacks = [self._heir(each) if type(each) is keras.callbacks.BackupAndRestore else each for each in callbacks]
            callbacks += [self._heir(keras.callbacks.ProgbarLogger(), verbose=1)] if call.is_silenced else []
        return self._recovery.wrap_callbacks(callbacks, self._take_over)

    def assign_loggers(self, callbacks: list[keras.callbacks.Callback], most: int) -> list[keras.callbacks.Callback]:
        """Leaves each log to the lowest rank that has its path. All ranks must call it; `most` is the most loggers that one has."""
        self._logs = [_hash_log(each) for each in callbacks if type(each) in LOGGERS]
        taken = self._logs_of_lower_ranks(self._group.all_gather_stacked, self._group.rank, most)
        if self._recovery.is_joining:
            taken = set(self._logs)  # it learns the paths of the others when it joins them
        assigned = []
        for each in callbacks:
            if type(each) not in LOGGERS or _hash_log(each) not in taken:
                assigned.append(each)
            elif self._recovery.is_elastic:
                assigned.append(_Heir(each, self._finished))
                self._standby_loggers.append((_hash_log(each), assigned[-1]))
        return assigned

    def _logs_of_lower_ranks(self, all_gather: Callable[[np.ndarray], np.ndarray], rank: int, most: int) -> set[int]:
        if not most:
            return set()
        padded = np.array(self._logs + [-1] * (most - len(self._logs)), np.int64)
        return set(all_gather(padded).reshape(-1, most)[:rank].ravel().tolist())

    def saved_elsewhere(self, model: Any) -> SavedElsewhere:
        """In the place of a model that another rank of this host saves, or may come to."""
        self._heirs.append(SavedElsewhere(model, self._saves, self._finished))
        return self._heirs[-1]

    def _saves(self) -> bool:
        self._recovery.exit_if_evicted()  # after a slow callback, its model is older than theirs
        return not self.is_written[self._group.rank]

    def compare_checkpoints(self, numbers: Sequence[int]) -> None:
        """Learns what `checkpoints` is on each rank."""
        places = list(zip(self._group.active_world.topology.hosts, numbers, strict=True))
        self.is_written = [place[1] >= 0 and place in places[:rank] for rank, place in enumerate(places)]

    def _take_over(self, control: Any) -> None:
        table = control.all_gather_array(np.array([[self.checkpoints, len(self._logs)]]))
        self.compare_checkpoints(table[:, 0].tolist())
        taken = self._logs_of_lower_ranks(control.all_gather_array, control.rank, int(table[:, 1].max()))
        for log, logger in self._standby_loggers:
            logger.take_over(is_first=log not in taken)
        for heir in self._heirs:
            heir.take_over(is_first=control.rank == 0)

    def _heir(self, callback: Any, **params: Any) -> _Heir:
        self._heirs.append(_Heir(callback, self._finished, **params))
        return self._heirs[-1]

    def _finished(self) -> int:
        return self._recovery.num_committed


class _Heir(keras.callbacks.Callback):
    """A callback of Keras's that sleeps until this rank is the first, and goes on where that one's was.

    `finished` says how many attempts the ranks have finished (see `Retrier`); `params` are told besides what `fit` tells all.
    """

    def __init__(self, callback: Any, finished: Callable[[], int], **params: Any) -> None:
        super().__init__()
        self._callback, self._finished, self._more = callback, finished, params
        self._is_awake = False
        self._epoch: int | None = None
        self._ended: tuple[int, Any] = (-1, ((), {}))

    def hear(self, hook: str, *args: Any, **kwargs: Any) -> None:
        """Passes a hook on, if it is this rank's turn."""
        if self._is_awake:
            getattr(self._callback, hook)(*args, **kwargs)
        elif hook == "on_epoch_begin":
            self._epoch = args[0]
        elif hook == "on_epoch_end":
            self._epoch, self._ended = None, (self._finished(), (args, kwargs))
        elif hook == "on_train_end":
            self._is_awake = True  # too late to be woken

    def take_over(self, *, is_first: bool) -> None:
        """Wakes up if this rank is the first now, between two steps."""
        if self._is_awake or not is_first:
            return
        self._is_awake = True
        callback = self._callback
        callback.set_params({**self.params, **self._more})
        callback.set_model(self.model)
        if isinstance(callback, keras.callbacks.CSVLogger):
            callback.append = True
        if not isinstance(callback, keras.callbacks.BackupAndRestore):  # which would read what was saved
            callback.on_train_begin()
        finished, (args, kwargs) = self._ended
        if finished == self._finished() and not _has_written(callback, args[0]):
            callback.on_epoch_end(*args, **kwargs)  # the rank that was lost may have been at it
        if self._epoch is not None:
            callback.on_epoch_begin(self._epoch)


def _has_written(callback: Any, epoch: int) -> bool:
    """Whether an end of an epoch is told already, or need not be."""
    if isinstance(callback, keras.callbacks.CSVLogger):
        lines = pathlib.Path(callback.filename).read_text().splitlines()
        return bool(lines) and lines[-1].startswith(f"{epoch}{callback.sep}")
    return isinstance(callback, keras.callbacks.ProgbarLogger)


for _hook in dir(keras.callbacks.Callback):
    if _hook.startswith("on_") and _hook != "on_train_begin":
        setattr(_Heir, _hook, functools.partialmethod(_Heir.hear, _hook))


class SavedElsewhere:
    """In the place of a model that another rank saves, until `is_mine` says that this one is to save it."""

    def __init__(self, model: Any, is_mine: Callable[[], bool], finished: Callable[[], int]) -> None:
        self._model, self._is_mine, self._finished = model, is_mine, finished
        self._left_out: tuple[int, Callable[[], None]] | None = None

    @property
    def metrics(self) -> Any:
        """By which Keras sees whether more is better of what it monitors."""
        return self._model.metrics

    def save(self, *args: Any, **kwargs: Any) -> None:
        self._save(lambda: self._model.save(*args, **kwargs))

    def save_weights(self, *args: Any, **kwargs: Any) -> None:
        self._save(lambda: self._model.save_weights(*args, **kwargs))

    def take_over(self, *, is_first: bool) -> None:
        """Saves again what a rank that was lost was saving; nothing has been trained since."""
        del is_first  # of its host, it may be
        if self._left_out and self._left_out[0] == self._finished() and self._is_mine():
            self._left_out[1]()

    def _save(self, save: Callable[[], None]) -> None:
        if self._is_mine():
            save()
        else:
            with gathered_optimizer_state(self._model):  # who saves needs those of this rank
                pass
            self._left_out = self._finished(), save
