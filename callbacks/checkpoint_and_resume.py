"""Training that can be killed at any moment."""

import logging
import math
import os
import pathlib
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.arguments import check_number, local_folder
from tfdist.callbacks._parts.steering import Steering
from tfdist.cluster.notice import notice
from tfdist.cluster.settings import changes
from tfdist.comm.process_group import group_of
from tfdist.compatibility import check_compatible, Feature
from tfdist.integration.fit.loop import clear_resume_epoch, fit_callbacks, running_fit, skip_to
from tfdist.integration.fit.settings import script_settings
from tfdist.integration.tensorflow_settings import keep_order_of_arithmetic
from tfdist.state import callback_states, checkpoint_file
from tfdist.state.checkpoint_file import Checkpoint
from tfdist.state.checkpoint_formats import adapt
from tfdist.state.metric_state import metric_state, metrics_now, restore_metrics
from tfdist.state.position import TrainingPosition
from tfdist.state.training_state import is_finite, signature, with_dtype
from tfdist.step.features import pipeline_features
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
_trained: dict[pathlib.Path, Callable[[], Any]] = {}  # which model of this process ended last in a folder


class CheckpointAndResume(Steering):
    """Saves everything at the end of epochs, or more often, and goes on from there when the script is started again.

    ```
    fit begins:                      the newest whole file, read by rank 0 alone, is given to all ranks; fit goes on from there
    an epoch, or n steps, are over:  rank 0 writes a file under another name and renames it
    ```

    A file holds weights, the variables of the model's optimizers, what only one rank has (such as what `DGC` has not sent), the
    random states of Python, NumPy and Keras's layers, how far the dataset has been shuffled and read, what metrics have counted,
    and what callbacks remember. A run that was killed and started again ends with the weights of one that was not. Put it first
    in the list of callbacks.

    A state with NaN or infinity is not written: the last good one stays.

    A callback of yours takes part by two methods: `get_state()`, which returns a dictionary of plain values, and
    `set_state(state)`. One that has attributes, but not these methods, is named in a warning.

    With another number of ranks, rank q of Q goes on with the sum of what ranks q, q + Q, q + 2 Q ... had for themselves.

    Args:
        directory: The folder of this run; all ranks may name the same, only rank 0 uses it.
        every_epochs: How many epochs lie between two files, 1 or more. The last epoch is always saved. Defaults to 1.
        keep: How many files stay, 1 or more; more than one, in case one is damaged. Defaults to 2.
        every_steps: How many steps lie between two files within an epoch, 1 or more; later if gradients wait to be added up, and
            not before the last step. Batches that were read before are read again, and left out. Defaults to `None`: none.

    Raises:
        ValueError: If a number is outside its range, or the folder is a URL; in `fit`, if it holds checkpoints of another model or
            of a newer tfdist, or only damaged ones. Nothing is overwritten then.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     history = model.fit(x, y, epochs=2, verbose=0, callbacks=[CheckpointAndResume(folder)])
        ...     history = model.fit(x, y, epochs=3, verbose=0, callbacks=[CheckpointAndResume(folder)])
        >>> history.epoch
        [2]

    Limits:
        What a step draws without a `SeedGenerator` of its model, as by `tf.random` and in Keras 2's dropout, goes on with other
        numbers. docs/guides/resume.md lists all that no file holds.
    """

    def __init__(
        self, directory: str | os.PathLike[str], every_epochs: int = 1, keep: int = 2, every_steps: int | None = None
    ) -> None:
        super().__init__()
        check_number("every_epochs", every_epochs, lambda n: n >= 1, "a number of epochs, 1 or more")
        check_number("keep", keep, lambda n: n >= 1, "a number of files, 1 or more")
        if every_steps is not None:
            check_number("every_steps", every_steps, lambda n: n >= 1, "a number of steps, 1 or more")
        self.directory, self.every_epochs, self.keep = local_folder(directory), every_epochs, keep
        self.every_steps = every_steps
        self._resumed: Checkpoint | None = None
        self._begun_at = self._saved = -1
        self._saved_step = 0
        self._ended, self._has_warned = 0, False
        self._file = self.directory
        self._script: dict[str, Any] = {}
        self._last: Checkpoint | None = None

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        in_use = runner_of(self.model.distribute_strategy).features, pipeline_features(self.model)
        check_compatible(*in_use, {Feature.MID_EPOCH_CHECKPOINTS: self.every_steps})
        self._begun_at, self._resumed = -1, None
        # TensorFlow would rewrite the arithmetic of a step in one way here, and in another in the next process.
        keep_order_of_arithmetic()
        self._script, self._last = script_settings(running_fit()), None
        after_others = keras.callbacks.LambdaCallback(on_train_end=lambda logs: self._save_what_others_left())
        running_fit().callbacks.callbacks.append(after_others)
        checkpoint = self._read()
        if checkpoint is not None:
            self._go_on_from(adapt(checkpoint, self.model, self.directory))

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        self._epoch, self._saved_step = epoch, 0
        if self._begun_at < 0:
            self._begun_at = epoch
            if self._resumed is not None:
                callback_states.restore(fit_callbacks(), self._resumed.about["callbacks"])
        elif epoch % self.every_epochs == 0:
            # Only now have all callbacks ended the epoch before.
            self._save(running_fit().epochs.place_between(epoch, has_begun=True))

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        if self._resumed is not None:
            self._go_on_within(self._resumed)
            return
        is_due = self.every_steps is not None and batch - self._saved_step >= self.every_steps
        is_last = batch + 1 >= (self.params.get("steps") or math.inf)
        if is_due and not is_last and batches_of_update(self.model.optimizer)[0] == 0:
            self._saved_step = batch
            self._save(running_fit().epochs.place_within(self._epoch, batch))

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        if self._resumed is None:
            return
        # Keras 2 has its metrics only now.
        if self._resumed.place.step and not KERAS_3:
            restore_metrics(self.model, self._resumed.arrays["metrics"], self._group())
            if logs is not None:
                logs.update(metrics_now(self.model))
        self._resumed = None

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        self._ended = epoch + 1

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        if self._ended > self._saved:
            self._save(running_fit().epochs.place_between(self._ended, has_begun=False))
        _trained[self.directory.resolve()] = weakref.ref(self.model)
        clear_resume_epoch(self.model)

    def save_now(self, place: TrainingPosition) -> bool:
        """Writes a checkpoint of a place in the middle of a `fit` that ends there; returns whether it does so."""
        self._save(place)
        return True

    def get_config(self) -> dict[str, Any]:
        return {"every_epochs": self.every_epochs, "keep": self.keep, "every_steps": self.every_steps}

    def _group(self) -> Any:
        return group_of(self.model.distribute_strategy)

    def _go_on_from(self, checkpoint: Checkpoint) -> None:
        place, epochs = checkpoint.place, self.params["epochs"]
        runner_of(self.model.distribute_strategy).state.load_state_dict(self.model, checkpoint.arrays)
        is_stopped = bool(checkpoint.about.get("stopped")) and bool(_callbacks_of(keras.callbacks.EarlyStopping))
        is_over = is_stopped or place.epoch >= epochs
        if is_over and _trained.get(self.directory.resolve(), lambda: self.model)() is not self.model and self._group().rank == 0:
            _log.warning(
                "This model is not trained, but given what another one has learnt that was trained in this process with the same "
                "folder. Give each `fit` a folder of its own. Received: %s.", self.directory,
            )  # fmt: skip
        if is_over and "last0" in checkpoint.arrays:
            self.model.set_weights([with_dtype(checkpoint.arrays[f"last{n}"], each) for n, each in enumerate(self.model.weights)])
        running_fit().epochs.go_on(self.model, place._replace(epoch=epochs) if is_stopped else place)
        for logger in _callbacks_of(keras.callbacks.CSVLogger):
            logger.append = True  # it would begin its file anew
        self._resumed = checkpoint
        self._saved = self._ended = place.epoch
        # Those whose batch size is read before an epoch is said to begin need it now; others forget when training begins.
        callback_states.restore(fit_callbacks(), checkpoint.about["callbacks"])
        if self._group().rank == 0:
            before = checkpoint.about.get("script", self._script)
            notice(_log, "%s", tell_resumed(place, epochs, self._file, changes(before, self._script), is_stopped))

    def _go_on_within(self, checkpoint: Checkpoint) -> None:
        """Before the first step: what callbacks have done since an epoch that had begun before was said to begin is undone."""
        skip_to(checkpoint.place)
        if not checkpoint.place.step:
            return
        runner_of(self.model.distribute_strategy).state.load_state_dict(self.model, checkpoint.arrays)
        callback_states.restore(fit_callbacks(), checkpoint.about["callbacks"])
        if KERAS_3:
            restore_metrics(self.model, checkpoint.arrays["metrics"], self._group())
        self._saved_step = checkpoint.place.step

    def _save(self, place: TrainingPosition) -> None:
        group, callbacks = self._group(), fit_callbacks()
        arrays = runner_of(self.model.distribute_strategy).state.state_dict(self.model)
        if place.step:
            arrays["metrics"] = metric_state(self.model, group)
        else:
            self._saved = place.epoch
        if group.rank != 0:
            return
        if not is_finite(self.model):
            self._last = None
            _log.warning(
                "Weights or the optimizer's state hold NaN or infinity after epoch %d: no checkpoint is written, so that what is "
                "in %s stays. RollbackOnDivergence goes back within training.", place.epoch, self.directory,
            )  # fmt: skip
            return
        if not self._has_warned:
            callback_states.warn_of_others(callbacks)
        self._has_warned = True
        about = {
            "format": checkpoint_file.FORMAT,
            "place": place._asdict(),
            "ranks": group.size,
            "model": signature(self.model),
            "script": self._script,
            "callbacks": callback_states.collect(callbacks),
        }
        self._last = Checkpoint(about, arrays)
        checkpoint_file.write(self.directory, self._last, self.keep)

    def _save_what_others_left(self) -> None:
        """At the end, `EarlyStopping` may have gone back to the best weights: who starts the script again wants these."""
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
        """The newest checkpoint, which rank 0 reads for all; an error of it is that of all."""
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
            raise ValueError(message[1:].decode())
        return checkpoint_file.unpack(message) if message else None


def _callbacks_of(kind: Any) -> list[Any]:
    return [each for each in fit_callbacks() if isinstance(each, kind)]


def tell_resumed(place: TrainingPosition, epochs: int, file: pathlib.Path, changed: Sequence[str], is_stopped: bool = False) -> str:
    """One line: what was resumed, from where, and what differs from the script that began.

    Example:
        >>> tell_resumed(Place(3, 0, 0, 0), 3, pathlib.Path("runs/7/epoch-000003.tfdist"), [])
        '3 of 3 epochs are done, by runs/7/epoch-000003.tfdist. For more, raise `epochs`; to begin anew, give another folder.'
    """
    if is_stopped:
        line = f"EarlyStopping had ended training after {place.epoch} of {epochs} epochs, by {file}. "
        line += "To train on, leave it out; to begin anew, give another folder."
    elif place.epoch >= epochs:
        line = f"{place.epoch} of {epochs} epochs are done, by {file}. "
        line += "For more, raise `epochs`; to begin anew, give another folder."
    else:
        within = f", after step {place.step}" if place.step else ""
        line = f"Training goes on in epoch {place.epoch + 1} of {epochs}{within}, from {file}."
    if changed:
        line += f" Since it was written the script has changed: {'; '.join(changed)}."
    if any("learning_rate" in change for change in changed):
        line += " The learning rate goes on as it is in the file; a LearningRateScheduler sets another."
    return line
