"""Checkpointing with exact resumption."""

from __future__ import annotations

import logging
import math
import os
import pathlib
import weakref
from collections.abc import Callable, Sequence

import numpy as np

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.arguments import check_number, local_folder
from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.cluster.notice import notice
from tfdist.cluster.settings import changes
from tfdist.comm.process_group import group_of, ProcessGroup
from tfdist.compatibility import check_compatible, Feature
from tfdist.errors import CheckpointError
from tfdist.integration.fit.loop import clear_resume_epoch, fit_callbacks, running_fit, skip_to
from tfdist.integration.fit.settings import script_settings
from tfdist.integration.tensorflow_settings import disable_arithmetic_optimizer
from tfdist.state import callback_states, checkpoint_file
from tfdist.state.checkpoint_file import Checkpoint
from tfdist.state.checkpoint_formats import adapt
from tfdist.state.metric_state import metric_results, metric_state, restore_metrics
from tfdist.state.position import TrainingPosition
from tfdist.state.training_state import is_finite, signature, with_dtype
from tfdist.step.features import pipeline_features
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
# The model that last finished in each folder; process-wide, to notice two callbacks that share a folder by mistake.
_trained: dict[pathlib.Path, Callable[[], object]] = {}


class CheckpointAndResume(ControlCallback):
    """Saves the whole training state after epochs or steps, and resumes from it when the script is run again.

    ```
    fit starts:                  rank 0 reads the newest intact file and broadcasts it; fit resumes from there
    after an epoch or n steps:   rank 0 writes a temporary file and renames it
    ```

    A checkpoint holds the weights, the state of the model's optimizers, per-rank state (such as the residuals of `DGC`), the random
    states of Python, NumPy and Keras's layers, the dataset's shuffle state and position, and the state of metrics and callbacks. A
    run that is killed and restarted ends with the same weights as an uninterrupted one. Put it first in the list of callbacks. A
    state with NaN or infinity is not written, so the last good one stays.

    A custom callback takes part by defining `get_state()`, which returns a dictionary of plain values, and `set_state(state)`. One
    that has attributes but not these methods is named in a warning.

    With a different number of ranks, rank q of Q resumes with the sum of the per-rank state of ranks q, q + Q, q + 2 Q ...

    Args:
        directory: The folder of this run; all ranks may name the same one, and only rank 0 uses it.
        every_epochs: The number of epochs between checkpoints, 1 or more. The last epoch is always saved. Defaults to 1.
        keep: The number of files to keep, 1 or more; a second one helps if the newest is damaged. Defaults to 2.
        every_steps: The number of steps between checkpoints within an epoch, 1 or more; delayed while gradients are accumulated,
            and skipped before the last step. On resuming, consumed batches are read and discarded. Defaults to `None`: never.

    Raises:
        ValueError: If a number is out of range, or the folder is a URL; in `fit`, if it holds checkpoints of another model or of a
            newer tfdist, or only damaged ones. Nothing is overwritten then.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     history = model.fit(x, y, epochs=2, verbose=0, callbacks=[CheckpointAndResume(folder)])
        ...     history = model.fit(x, y, epochs=3, verbose=0, callbacks=[CheckpointAndResume(folder)])
        >>> history.epoch
        [2]

    Limits:
        Random numbers that do not come from a `SeedGenerator` of the model, such as those of `tf.random` and of Keras 2's dropout,
        differ after resuming. docs/guides/checkpointing.md lists everything that a checkpoint does not hold.
    """

    def __init__(
        self, directory: str | os.PathLike[str], every_epochs: int = 1, keep: int = 2, every_steps: int | None = None
    ) -> None:
        super().__init__()
        check_number("every_epochs", every_epochs, lambda n: n >= 1, "a number of epochs, 1 or more")
        check_number("keep", keep, lambda n: isinstance(n, int) and n >= 1, "an integer of 1 or more")
        if every_steps is not None:
            check_number("every_steps", every_steps, lambda n: n >= 1, "a number of steps, 1 or more")
        self.directory, self.every_epochs, self.keep = local_folder(directory), every_epochs, keep
        self.every_steps = every_steps
        self._resumed: Checkpoint | None = None
        self._begun_at = self._saved = -1
        self._saved_step = self._next_step = 0
        self._ended, self._has_warned = 0, False
        self._file = self.directory
        self._script: dict[str, object] = {}
        self._last: Checkpoint | None = None

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        in_use = runner_of(self.model.distribute_strategy).features, pipeline_features(self.model)
        check_compatible(*in_use, {Feature.MID_EPOCH_CHECKPOINTS: self.every_steps})
        self._begun_at, self._resumed = -1, None
        # Grappler could otherwise order a step's arithmetic differently in the process that resumes.
        disable_arithmetic_optimizer()
        self._script, self._last = script_settings(running_fit()), None
        after_others = keras.callbacks.LambdaCallback(on_train_end=lambda logs: self._save_final_weights())
        running_fit().callbacks.callbacks.append(after_others)
        checkpoint = self._read()
        if checkpoint is not None:
            self._resume(adapt(checkpoint, self.model, self.directory))

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._epoch, self._saved_step = epoch, 0
        if self._begun_at < 0:
            self._begun_at = epoch
            if self._resumed is not None:
                callback_states.restore(fit_callbacks(), self._resumed.about["callbacks"])
        elif epoch % self.every_epochs == 0:
            # Only now have all callbacks finished the previous epoch.
            self._save(running_fit().epochs.position_between_epochs(epoch, has_begun=True))

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        if self._resumed is not None:
            self._resume_within_epoch(self._resumed)
            return
        is_due = self.every_steps is not None and batch - self._saved_step >= self.every_steps
        is_last = batch + 1 >= (self.params.get("steps") or math.inf)
        if is_due and not is_last and batches_of_update(self.model.optimizer)[0] == 0:
            self._saved_step = batch
            self._save(running_fit().epochs.position_within_epoch(self._epoch, batch))

    def on_train_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._next_step = batch + 1
        if self._resumed is None:
            return
        # Keras 2 creates its metrics in the first step.
        if self._resumed.position.step and not KERAS_3:
            restore_metrics(self.model, self._resumed.arrays["metrics"], self._group())
            if logs is not None:
                logs.update(metric_results(self.model))
        self._resumed = None

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._ended, self._next_step = epoch + 1, 0

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        if self._ended > self._saved:
            self._save(running_fit().epochs.position_between_epochs(self._ended, has_begun=False))
        _trained[self.directory.resolve()] = weakref.ref(self.model)
        clear_resume_epoch(self.model)

    def on_preemption(self) -> None:
        """Saves the current position, and returns once that is committed; all ranks call it after a step or an epoch."""
        epochs = running_fit().epochs
        if self._next_step:
            across = epochs.position_between_epochs(self._epoch, has_begun=True)._replace(step=self._next_step)
            self._save(across if across.read else epochs.position_within_epoch(self._epoch, self._next_step))
        elif self._ended > self._saved:
            self._save(epochs.position_between_epochs(self._ended, has_begun=False))

    def save_now(self, position: TrainingPosition) -> bool:
        """Writes a checkpoint at the position where a `fit` is ending early; returns whether it did."""
        self._save(position)
        return True

    def get_config(self) -> dict[str, object]:
        return {"every_epochs": self.every_epochs, "keep": self.keep, "every_steps": self.every_steps}

    def _group(self) -> ProcessGroup:
        return group_of(self.model.distribute_strategy)

    def _resume(self, checkpoint: Checkpoint) -> None:
        position, epochs = checkpoint.position, self.params["epochs"]
        runner_of(self.model.distribute_strategy).state.load_state_dict(self.model, checkpoint.arrays)
        is_stopped = bool(checkpoint.about.get("stopped")) and bool(_callbacks_of(keras.callbacks.EarlyStopping))
        is_over = is_stopped or position.epoch >= epochs
        if is_over and _trained.get(self.directory.resolve(), lambda: self.model)() is not self.model and self._group().rank == 0:
            _log.warning(
                "This model is not trained: it loads the weights of another model that this process trained in %s. "
                "Give each `fit` a folder of its own.", self.directory,
            )  # fmt: skip
        if is_over and "last0" in checkpoint.arrays:
            self.model.set_weights([with_dtype(checkpoint.arrays[f"last{n}"], each) for n, each in enumerate(self.model.weights)])
        running_fit().epochs.resume_at(self.model, position._replace(epoch=epochs) if is_stopped else position)
        for logger in _callbacks_of(keras.callbacks.CSVLogger):
            logger.append = True  # it would overwrite its file
        self._resumed = checkpoint
        self._saved = self._ended = position.epoch
        # Once now, since the batch size is read before the first epoch; again then, since `on_train_begin` resets other callbacks.
        callback_states.restore(fit_callbacks(), checkpoint.about["callbacks"])
        if self._group().rank == 0:
            before = checkpoint.about.get("script", self._script)
            notice(_log, "%s", describe_resume(position, epochs, self._file, changes(before, self._script), is_stopped))

    def _resume_within_epoch(self, checkpoint: Checkpoint) -> None:
        """Before the first step: skips consumed batches, and undoes the repeated `on_epoch_begin` of a partial epoch."""
        skip_to(checkpoint.position)
        if not checkpoint.position.step:
            return
        runner_of(self.model.distribute_strategy).state.load_state_dict(self.model, checkpoint.arrays)
        callback_states.restore(fit_callbacks(), checkpoint.about["callbacks"])
        if KERAS_3:
            restore_metrics(self.model, checkpoint.arrays["metrics"], self._group())
        self._saved_step = checkpoint.position.step

    def _save(self, position: TrainingPosition) -> None:
        group, callbacks = self._group(), fit_callbacks()
        arrays = runner_of(self.model.distribute_strategy).state.state_dict(self.model)
        if position.step:
            arrays["metrics"] = metric_state(self.model, group)
        else:
            self._saved = position.epoch
        if group.rank != 0:
            return
        if not is_finite(self.model):
            self._last = None
            _log.warning(
                "Weights or optimizer state hold NaN or infinity after epoch %d: no checkpoint is written, so those in %s "
                "stay. RollbackOnDivergence can recover during training.", position.epoch, self.directory,
            )  # fmt: skip
            return
        if not self._has_warned:
            callback_states.warn_of_unsaved_state(callbacks)
        self._has_warned = True
        about = {
            "format": checkpoint_file.FORMAT,
            "place": position._asdict(),
            "ranks": group.size,
            "model": signature(self.model),
            "script": self._script,
            "callbacks": callback_states.collect(callbacks),
        }
        self._last = Checkpoint(about, arrays)
        checkpoint_file.write(self.directory, self._last, self.keep)

    def _save_final_weights(self) -> None:
        """Saves the best weights if `EarlyStopping` has restored them, so that a rerun of the script ends with them too."""
        last, self._last = self._last, None
        if last is None:
            return
        weights = {f"v{index}": weight for index, weight in enumerate(self.model.get_weights())}
        saved = last.arrays
        is_saved = all(name in saved and np.array_equal(saved[name], weight, equal_nan=True) for name, weight in weights.items())
        is_stopped = any(getattr(each, "stopped_epoch", 0) > 0 for each in _callbacks_of(keras.callbacks.EarlyStopping))
        last.about["stopped"] = is_stopped
        if not is_saved:
            saved.update({name.replace("v", "last"): weight for name, weight in weights.items()})
        if is_stopped or not is_saved:
            checkpoint_file.write(self.directory, last, self.keep)

    def _read(self) -> Checkpoint | None:
        """Reads the newest checkpoint on rank 0 and broadcasts it, or the error."""
        group, message = self._group(), b""
        if group.rank == 0:
            try:
                found = checkpoint_file.newest(self.directory)
                if found is not None:
                    self._file, message = found[0], found[0].read_bytes()
            except ValueError as error:
                message = b"!" + str(error).encode()
        message = group.broadcast_bytes(message)
        if message[:1] == b"!":
            raise CheckpointError(message[1:].decode())
        return checkpoint_file.unpack(message) if message else None


def _callbacks_of(kind: type) -> list[keras.callbacks.Callback]:
    return [each for each in fit_callbacks() if isinstance(each, kind)]


def describe_resume(
    position: TrainingPosition, epochs: int, file: pathlib.Path, changed: Sequence[str], is_stopped: bool = False
) -> str:
    """The log line of a resumed run: its position, its file, and the settings that have changed.

    Example:
        >>> describe_resume(TrainingPosition(3, 0, 0, 0), 3, pathlib.Path("runs/7/epoch-000003.tfdist"), [])
        '3 of 3 epochs are done, by runs/7/epoch-000003.tfdist. For more, raise `epochs`; to start over, give another folder.'
    """
    if is_stopped:
        line = f"EarlyStopping had ended training after {position.epoch} of {epochs} epochs, by {file}. "
        line += "To continue, remove it; to start over, give another folder."
    elif position.epoch >= epochs:
        line = f"{position.epoch} of {epochs} epochs are done, by {file}. "
        line += "For more, raise `epochs`; to start over, give another folder."
    else:
        within = f", after step {position.step}" if position.step else ""
        line = f"Training resumes in epoch {position.epoch + 1} of {epochs}{within}, from {file}."
    if changed:
        line += f" Since it was written the script has changed: {'; '.join(changed)}."
    if any("learning_rate" in change for change in changed):
        line += " The learning rate stays as it is in the file; a LearningRateScheduler sets another."
    return line
