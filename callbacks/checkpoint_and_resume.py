"""Checkpointing with exact resumption."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Sequence
from typing import cast

import numpy as np

from tfdist._compat.calls import is_running
from tfdist._compat.keras_version import keras
from tfdist._compat.models.resuming import clear_resume_epoch
from tfdist._compat.older_keras import last_step
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist._compat.variables import unwrap
from tfdist.arguments import check_known, check_number
from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.callbacks._parts.ema_weights import EmaWeights
from tfdist.callbacks._parts.epoch_logs import (
    EpochLogs,
    epochs_of_fit,
    fill_history,
    plain_logs,
    RestoreHistory,
)
from tfdist.callbacks._parts.frozen_weights import frozen_checksums
from tfdist.callbacks._parts.input_order import InputOrder
from tfdist.callbacks._parts.resumption import (
    best_weights,
    callbacks_of,
    check_other_disks,
    choose_checkpoint,
    is_over,
    Resumption,
)
from tfdist.callbacks._parts.run_identity import RunIdentity
from tfdist.callbacks._parts.script_state import checked_exclusions, ids_of_excluded, ScriptState
from tfdist.callbacks._parts.shuffle_state import ShuffleState
from tfdist.callbacks._parts.stored_rules import describe_rules, keep_rules, share_rules
from tfdist.cluster.notice import notice
from tfdist.elastic.join import JoinCallback
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.loop import first_epoch, fit_callbacks, running_fit
from tfdist.integration.fit.settings import script_settings
from tfdist.integration.fit.timed_callbacks import HelperInfo
from tfdist.integration.tensorflow_settings import disable_arithmetic_optimizer
from tfdist.pipeline.draining import discard, drain
from tfdist.state import callback_states
from tfdist.state.checkpoint_file import About, Shard
from tfdist.state.checkpoint_formats import adapt
from tfdist.state.checkpoint_reader import Checkpoint, from_chief, intact
from tfdist.state.checkpoint_writer import CheckpointWriter
from tfdist.state.metric_state import metric_state
from tfdist.state.position import TrainingPosition
from tfdist.state.seeds import get_input_seed
from tfdist.state.storage import storage_at, StorageError
from tfdist.state.training_state import rate_indices, shard_of, signature, training_variables
from tfdist.step.runner import runner_of, StepRunner

_log = logging.getLogger(__name__)


class CheckpointAndResume(ControlCallback):
    """Saves the full training state periodically, and resumes from it when the script is rerun.

    ```
    fit starts:                  each rank loads its part of the newest intact checkpoint;
                                 fit resumes from there
    after an epoch or n steps:   each rank copies its shards, and writes them in the background;
                                 rank 0 commits
    a callback stops training:   the step is saved, and a rerun continues after it
    fit returns or raises:       the last checkpoint is committed
    ```

    A checkpoint holds the weights, the state of the model's optimizers, per-rank state (such as the
    residuals of `DGC`), the random states of Python, NumPy, PyTorch and Keras's layers, the
    data's shuffle state and position, and the state of metrics and callbacks. A run that is killed
    and restarted ends with the same weights as an uninterrupted one. Put this callback first in the
    list. A state with NaN or infinity is not written, so the last good one stays.

    A checkpoint also holds every other variable and optimizer that the training step uses, and the
    attributes, closures and globals that your own callbacks change. A callback can choose its state
    with `get_state()`, which returns a dictionary of plain values, and `set_state(state)`.

    A checkpoint is refused if it is from other data or from another `fit`, if it has been trained
    for more than `epochs`, or if the script has changed a constant learning rate.

    If a run resumes with a different number of ranks, Q, then rank q gets the sum of the per-rank
    state of the earlier ranks q, q + Q, q + 2 Q ...

    Args:
        directory: The directory of this run, or a URL that starts with s3:// or gs://. Only rank 0
            needs access to it.
        every_epochs: The number of epochs between checkpoints, 1 or more. The last epoch is always
            saved. Defaults to 1.
        keep: The number of checkpoints to keep, 1 or more; a second one helps if the newest is
            damaged. Defaults to 2.
        every_steps: The number of steps between checkpoints within an epoch, 1 or more; delayed
            while gradients are accumulated, and skipped before the last step. On resuming, consumed
            batches are read and discarded. Defaults to `None`: never.
        background: Whether training continues while a checkpoint is written. Defaults to `True`.
        handle_signals: Whether SIGTERM and SIGUSR1 save a checkpoint and exit with code 75. With
            `False` they act as they do without this callback. Defaults to `True`.
        restore_history: Whether the `History` that `fit` returns includes the epochs of earlier
            runs. With `False` it starts at the interrupted epoch. Defaults to `"auto"`, which is
            like `True`, but restores a logged array of more than 4,096 elements as `None`.
        incremental: Whether checkpoints share files named `frozen.*`, so that frozen weights are
            stored once in any run and storage. A copy of a checkpoint then needs those files.
            Defaults to `False`: only sharded checkpoints in a directory store them once, by hard
            links.
        allow_changes: Whether to continue from the newest checkpoint even if it is from other data,
            from data in another order, from another `fit` or from beyond `epochs`, or replaces a
            learning rate or weights that the script has changed. Defaults to `False`.
        exclude: Callbacks, and variables, layers or optimizers outside the model, that are neither
            saved nor restored. Defaults to none.

    Raises:
        ValueError: If a number is out of range, or the URL is unsupported; in `fit`, if the
            directory holds checkpoints of another run or of a newer tfdist, or only damaged ones,
            or if only other hosts than rank 0's have checkpoints in it. Nothing is overwritten.
        UnsupportedError: After the first step or at the first save, if some state cannot be saved.
        CheckpointError: On all ranks, at the next save or the end of `fit`, if a write has failed;
            it is also an `OSError`. Before the first step, if the directory has no checkpoint and
            cannot be written.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     for epochs in (2, 3):
        ...         checkpoints = CheckpointAndResume(folder)
        ...         history = model.fit(x, y, epochs=epochs, verbose=0, callbacks=[checkpoints])
        >>> history.epoch  # the second `fit` has trained only the last of these
        [0, 1, 2]

    Limits:
        Random numbers whose state is in no variable, such as those of `tf.random.uniform` and of
        Keras 2's dropout, differ after resuming. docs/reference/checkpoints.md
        lists everything that a checkpoint does not hold. An asynchronous pipeline drains for each
        save and rollback snapshot, so it matches only a run that has drained after the same steps.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        every_epochs: int = 1,
        keep: int = 2,
        every_steps: int | None = None,
        *,
        background: bool = True,
        handle_signals: bool = True,
        restore_history: RestoreHistory = "auto",
        incremental: bool = False,
        allow_changes: bool = False,
        exclude: Sequence[object] = (),
    ) -> None:
        super().__init__()
        check_number(
            "every_epochs", every_epochs, lambda n: n >= 1, "a number of epochs, 1 or more"
        )
        check_number(
            "keep", keep, lambda n: isinstance(n, int) and n >= 1, "an integer of 1 or more"
        )
        if every_steps is not None:
            check_number(
                "every_steps", every_steps, lambda n: n >= 1, "a number of steps, 1 or more"
            )
        self.directory = storage_at(directory).location
        self.every_epochs = every_epochs
        self.keep = keep
        self.every_steps = every_steps
        check_known("background", background, (True, False))
        check_known("handle_signals", handle_signals, (True, False))
        check_known("restore_history", restore_history, ("auto", True, False))
        check_known("incremental", incremental, (True, False))
        check_known("allow_changes", allow_changes, (True, False))
        self.allow_changes = allow_changes
        self._excluded = checked_exclusions(exclude)
        self.background = background
        self.handle_signals = handle_signals
        self.restore_history = restore_history
        self.incremental = incremental
        self._history: list[EpochLogs] = []
        self._has_later_fit = False
        self._after_others: keras.callbacks.Callback | None = None
        self._ema: EmaWeights | None = None
        self._has_stopped_within_epoch = False
        self._resumed: Resumption | None = None
        self._skipped_checkpoint: Checkpoint | None = None  # until the first epoch
        self._writer: CheckpointWriter | None = None
        self._shuffles: ShuffleState | None = None
        self._begun_at = -1
        self._saved = -1
        self._saved_step = 0
        self._step = 0
        self._next_step = 0
        self._ended = 0
        self._identity: RunIdentity | None = None
        self._order: InputOrder | None = None
        self._script_state: ScriptState | None = None
        self._has_skipped = False
        self._has_stepped = False
        # The number of steps that every rank takes in this epoch. It is 0 until the first step has
        # ended, and None if all ranks take equally many.
        self._common_steps: int | None = 0
        self._script: dict[str, object] = {}
        self._about: About = {}  # of the last save
        self._final_weights: list[Shard] = []

    @property
    def uses_state_of_steps(self) -> bool:
        """Whether it saves within an epoch."""
        return self.every_steps is not None

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        runner = self._runner()
        storage = storage_at(self.directory)
        self._begun_at = -1
        self._resumed = self._skipped_checkpoint = None
        self._about = {}
        self._history = []
        self._saved = -1
        self._ended = 0
        self._next_step = 0
        self._has_stopped_within_epoch = False
        self._has_stepped = False
        discard(self.model)
        # Grappler could otherwise order a step's arithmetic differently in the process that
        # resumes.
        disable_arithmetic_optimizer()
        self._script = script_settings(running_fit())
        self._writer = CheckpointWriter(
            storage, runner.group, self.keep, incremental=self.incremental
        )
        if self.handle_signals:
            self._writer.grace_period_s = _grace_period_s()

        if callbacks_of(keras.callbacks.BackupAndRestore):
            raise InvalidArgumentError(
                "Remove BackupAndRestore: it restores less than CheckpointAndResume, and would "
                "replace the state that training resumes from.",
                callbacks=[type(callback).__name__ for callback in fit_callbacks()],
            )
        directory = str(self.directory)
        shuffles = self._shuffles = ShuffleState(running_fit())
        order = self._order = InputOrder(running_fit(), directory)
        identity = self._identity = RunIdentity(
            running_fit(), directory, self._script, order.batch_size
        )
        self._writer.keeps_epoch = order.may_not_repeat
        self._ema = EmaWeights(self.model)
        self._surround_other_callbacks(shuffles, identity)

        if runner.group.is_joining:
            share_rules(self.model)
            self._script = script_settings(running_fit())
            return
        sizes = from_chief(runner.group, storage.sizes)
        self._writer.own.begin(sizes)
        checkpoints = intact(storage, sizes, runner.group)
        latest = choose_checkpoint(checkpoints, order, directory, allows_changes=self.allow_changes)
        if latest is None:
            check_other_disks(storage, runner.group)
            share_rules(self.model)
            identity.begin(None)
            self._writer.check_writable()
            return

        name, stored = latest
        keep_rules(self.model, stored.about)  # they decide which variables an optimizer has
        share_rules(self.model)
        self._script = script_settings(running_fit())
        checkpoint = adapt(stored, self.model, self.directory)
        self._continue_run(checkpoint.about, identity, order)
        if identity.fits.needs_no_checkpoint:
            # Loading would undo what Keras does between two calls, such as resetting callbacks.
            callback_states.restore([self], checkpoint.about["callbacks"])
            self._skipped_checkpoint = checkpoint
            self._saved = self._ended = _initial_epoch()
        else:
            self._resumed = Resumption(
                self.model,
                checkpoint,
                shuffles,
                order,
                allows_changes=self.allow_changes,
                excluded_ids=ids_of_excluded(self._excluded),
            )
            self._resumed.report(directory, name, self._script)
            self._saved = self._ended = self._resumed.position.epoch
            if self._resumed.is_over:
                return

        self._writer.continue_from(stored.about)
        try:
            self._writer.check_writable()
        except StorageError as error:
            # A script may resume from a read-only directory, and leave `fit` before any save.
            if runner.group.rank == 0:
                _log.warning("`fit` will fail, since it cannot save. %s", error)

    def _continue_run(self, about: About, identity: RunIdentity, order: InputOrder) -> None:
        """Makes this `fit` a part of a checkpoint's run, or raises. This is a collective."""
        group = self._runner().group
        fits = identity.fits
        fits.compare_with_earlier_fit(about)

        def check_run() -> None:
            trains_nothing = is_over(about) and not fits.needs_no_checkpoint
            identity.check(about, is_over=trains_nothing)
            order.check_seeds(about, is_over=trains_nothing)

        if not self.allow_changes:
            from_chief(group, check_run)
            fits.check_weights(about)
        identity.begin(about)
        self._has_later_fit = fits.may_be_of_later_fit(about)
        if fits.is_second_fit and not self.allow_changes and group.rank == 0:
            notice(
                _log,
                "This `fit` continues the previous one in the same directory, so `epochs` counts "
                "the epochs of both. A restart of the script will be refused; to avoid that, give "
                "each `fit` a directory of its own.",
            )

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._epoch = epoch
        self._saved_step = 0
        self._common_steps = 0
        self._has_stopped_within_epoch = False
        if self._ema is not None:
            self._ema.shards.clear()  # the step would copy each variable whose value is held
        if self._begun_at < 0:
            self._begun_at = epoch
            if self._resumed is not None:
                self._resumed.restore_callbacks()
        elif epoch % self.every_epochs == 0:
            # Only now have all callbacks finished the previous epoch.
            self._save(running_fit().epochs.position_between_epochs(epoch, has_begun=True))

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._step = batch
        if self._resumed is not None:
            self._resumed.before_first_step()
            self._saved_step = self._resumed.position.step
        if self._order is not None:
            self._order.before_step()
        if self._resumed is not None:
            return
        is_due = self.every_steps is not None and batch - self._saved_step >= self.every_steps
        if is_due and self._can_save(batch):
            self._save(running_fit().epochs.position_within_epoch(self._epoch, batch))

    def on_train_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._next_step = last_step(batch, self.model) + 1
        if not self._has_stepped and self._script_state is not None:
            self._has_stepped = True
            self._script_state.check_step()
        if self.every_steps and self._common_steps == 0:
            self._common_steps = self._runner().sync.common_steps()
        if self._resumed is not None:
            self._resumed.after_first_step(logs)

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._ended = epoch + 1
        self._next_step = 0
        self._resumed = None

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        if self._resumed is not None:
            self._resumed.restore_final_weights()
        # A callback that clears the flag in `on_epoch_end` has only shortened the epoch.
        is_partial = self._has_stopped_within_epoch and self.model.stop_training
        if self._ended > self._saved and not is_partial and not self._runner().group.is_joining:
            position = running_fit().epochs.position_between_epochs(self._ended, has_begun=False)
            self.save_now(position)
            self._final_weights = self._weights()
        if self._identity is not None:
            self._identity.finish(self._ended)
        clear_resume_epoch(self.model)

    def on_stop_training(self) -> None:
        """Saves the step after which a callback has set `stop_training`.

        Keras goes on to validate and to call `on_epoch_end`, as if the epoch were complete, so the
        state after that is not saved. This is a collective: every rank must call it.
        """
        # Federated and asynchronous ranks are at different steps, and the stop ends their epoch.
        sync = self._runner().sync
        if sync.has_client_data or sync.is_asynchronous or not self._next_step:
            return
        epochs = running_fit().epochs
        if epochs.execution()[1]:
            epochs.finish_steps()
            return
        self._has_stopped_within_epoch = True
        self._save_progress()

    def on_preemption(self) -> None:
        """Saves the current position, and returns once that is committed.

        This is a collective: every rank must call it, after a step or an epoch.
        """
        if self._writer is not None:
            self._writer.may_reprobe = False
        self._save_progress()

    def _save_progress(self) -> None:
        self._end_resumption()
        epochs = running_fit().epochs
        position = epochs.position_between_epochs(self._ended, has_begun=False)
        replay = None
        if self._next_step:
            self._runner().sync.end_steps()  # a round may be due; a second call does nothing
            position = position._replace(epoch=self._epoch, step=self._next_step)
            if not position.read:  # each epoch has an iterator of its own
                position = epochs.position_within_epoch(self._epoch, self._next_step)
            if epochs.execution()[1] is not False:  # no step may be left to resume with
                replay = epochs.position_within_epoch(self._epoch, self._step)
                replay = replay._replace(order=position.order)
        if self._about.get("place") != position._asdict():
            self._about = self._describe(position)
            if replay is not None:
                self._about["replay"] = replay._asdict()
            self._write(waits=True)

    def on_fit_exit(self) -> None:
        """Finishes the background write when `fit` exits, without waiting for dead ranks."""
        if self._identity is not None:
            self._identity.note_final_rates()
        writer = self._writer
        self._writer = None
        self._resumed = self._skipped_checkpoint = None
        self._shuffles = None
        self._identity = self._order = self._script_state = None
        self._final_weights = []
        if self._ema is not None:
            self._ema.close()
        self._ema = None
        if writer is not None:
            writer.close()

    def wait(self) -> None:
        """Waits until the pending checkpoint is committed, so that a callback can read it.

        Every rank must call it.

        Example:
            >>> checkpoints = CheckpointAndResume("checkpoints")
            >>> before_copying = keras.callbacks.LambdaCallback(
            ...     on_epoch_end=lambda epoch, logs: checkpoints.wait()
            ... )
        """
        if self._writer is not None:
            self._writer.wait()

    def save_now(self, position: TrainingPosition) -> bool:
        """Saves a checkpoint at the position where a `fit` ends, and waits for it.

        Returns False outside of a `fit`, where nothing is saved.
        """
        if self._writer is None:
            return False
        self._save(position, waits=True)
        return True

    def get_config(self) -> dict[str, object]:
        # Defaults are left out, so that older checkpoints record the same settings.
        switches = {"background": self.background, "handle_signals": self.handle_signals}
        return {
            **{name: value for name, value in switches.items() if not value},
            **({"incremental": True} if self.incremental else {}),
            "every_epochs": self.every_epochs,
            "keep": self.keep,
            "every_steps": self.every_steps,
        }

    def get_state(self) -> dict[str, object]:
        """Returns the state to save in a checkpoint: the logs of the finished epochs."""
        return {"history": list(self._history)}

    def set_state(self, state: dict[str, object]) -> None:
        """Restores the result of `get_state`; releases up to 1.1.0 saved no logs."""
        self._history = list(cast(list[EpochLogs], state.get("history", [])))

    def _surround_other_callbacks(self, shuffles: ShuffleState, identity: RunIdentity) -> None:
        """Moves this callback before the others, and adds hooks that run after them.

        A checkpoint must not hold the effect of a hook that the resumed run calls again. Keras is
        iterating over the list; the callbacks that it has yet to call keep their indices.
        """
        callbacks = running_fit().callbacks.callbacks
        if self._after_others in callbacks:  # a `CallbackList` that is used again
            callbacks.remove(self._after_others)
        if self in callbacks:
            # The callback by which workers join sets this one's counters, so it stays first.
            first = 1 if isinstance(callbacks[0], JoinCallback) else 0
            callbacks.remove(self)
            callbacks.insert(first, self)

        self._after_others = keras.callbacks.LambdaCallback(
            on_train_begin=lambda logs: self._before_first_epoch(shuffles, identity),
            on_train_batch_end=self._end_resumption,
            on_epoch_end=lambda epoch, logs: self._after_epoch(epoch, logs, shuffles),
            on_train_end=self._after_training,
        )
        HelperInfo.owner.put(self._after_others, self)
        callbacks.append(self._after_others)

    def _after_epoch(self, epoch: int, logs: dict[str, float], shuffles: ShuffleState) -> None:
        shuffles.record(epoch + 1)
        saved_logs = plain_logs(logs or {}, self.restore_history)
        self._history.append(
            EpochLogs(epoch=epoch, logs=saved_logs, initial_epoch=_initial_epoch())
        )
        if self._ema is not None:
            self._ema.keep_weights()

    def _runner(self) -> StepRunner:
        return runner_of(self.model.distribute_strategy)

    def _can_save(self, step: int) -> bool:
        """Returns whether all ranks take this step, and have no accumulated gradients."""
        pending = batches_of_update(self.model.optimizer)[0]
        if not self._common_steps:
            # Skip the last step, since the epoch's own checkpoint follows.
            return not pending and step + 1 < (self.params.get("steps") or math.inf)
        if step < self._common_steps:
            total = self._runner().group.barrier(lambda: "count accumulated batches", pending)
            return int(total) == 0
        if step >= self._common_steps + (self.every_steps or 0) and not self._has_skipped:
            self._has_skipped = True
            _log.warning(
                "`every_steps` saves nothing after step %d of this round, where a rank has no "
                "data left.",
                self._common_steps,
            )
        return False

    def _before_first_epoch(self, shuffles: ShuffleState, identity: RunIdentity) -> None:
        self._script_state = ScriptState(
            self.model,
            self._excluded,
            follows_own_fit=identity.fits.follows_own_fit,
            continues_own_model=identity.fits.continues_own_model,
        )
        if self._skipped_checkpoint is not None:
            self._script_state.keep_saving(self._skipped_checkpoint)
            self._skipped_checkpoint = None
        if self._resumed is not None:
            self._resumed.before_first_epoch(self._script_state)
            if self.restore_history:
                self._fill_histories()
        shuffles.record(first_epoch())

    def _fill_histories(self) -> None:
        epochs = running_fit().arguments["epochs"]
        own = epochs_of_fit(
            self._history, _initial_epoch(), epochs, has_later_fit=self._has_later_fit
        )
        for history in callbacks_of(keras.callbacks.History):
            fill_history(history, own)

    def _end_resumption(self, batch: int = 0, logs: object = None) -> None:
        if self._resumed is not None:
            self._resumed.undo_replay()
            self._resumed = None

    def _save(self, position: TrainingPosition, *, waits: bool = False) -> None:
        self._about = self._describe(position)
        # A `fit` that began before it was patched calls no `on_fit_exit`.
        self._write(waits=waits or not self.background or not is_running())

    def _describe(self, position: TrainingPosition) -> About:
        about: About = {"place": position._asdict()}
        # Only rank 0 needs the rest, but in an elastic job any rank may become rank 0 during the
        # save.
        if not self._runner().group.global_world.may_be_chief:
            return about
        if self._identity is not None and self._order is not None:
            goes_back = self._shuffles is not None and self._shuffles.should_go_back(position)
            if goes_back and self._writer is not None:
                self._writer.keeps_epoch = True
            about["run"] = self._identity.describe()
            about |= self._order.describe(position, is_reshuffled=goes_back)
        return about | {
            "model": signature(self.model),
            "rates": rate_indices(self.model),
            "script": self._script,
            **describe_rules(self.model),
            "input_seed": get_input_seed(),
            "shuffles": self._shuffles.get_state(position.epoch) if self._shuffles else {},
            "torch": running_fit().epochs.torch_input.get_state(),
            "callbacks": callback_states.collect(fit_callbacks(), ids_of_excluded(self._excluded)),
            "stopped": any(
                getattr(stopping, "stopped_epoch", 0) > 0
                for stopping in callbacks_of(keras.callbacks.EarlyStopping)
            ),
        }

    def _write(self, *, waits: bool, overrides: dict[str, Shard] | None = None) -> None:
        runner = self._runner()
        writer = self._writer
        position = TrainingPosition(**self._about["place"])
        if writer is None:
            return
        if not position.step:
            self._saved = position.epoch
        self._saved_step = position.step
        drain(self.model)

        def prepare() -> None:
            state = runner.state.state_dict(self.model)
            state |= best_weights(runner.group, ids_of_excluded(self._excluded))
            if overrides:
                state.update(overrides)
            if self._ema is not None:
                state.update(self._ema.shards)
            if position.step:
                state["metrics"] = Shard.whole(metric_state(self.model, runner.group))
            about = self._about
            if self._script_state is not None:
                shards, of_script = self._script_state.save(has_ended=overrides is not None)
                state.update(shards)
                about = about | of_script
            writer.prepare(state, about, lambda: frozen_checksums(self.model, state))

        try:
            writer.wait()  # one snapshot at a time
        except StorageError:
            # An earlier failure, which was logged, must not cost the last chance to save.
            if not waits:
                raise

        while True:
            runner.commit(prepare, list)
            writer.start()
            if not waits or writer.wait():  # else the ranks that are left write it again
                return

    def _weights(self) -> list[Shard]:
        return [shard_of(unwrap(weight), self._runner().group) for weight in self.model.weights]

    def _after_training(self, logs: object = None) -> None:
        if self._resumed is not None:
            self._resumed.after_train_end()
        self._save_final_weights()
        if self._identity is not None and not self._runner().group.is_joining:
            self._identity.fits.note_final_weights()

    def _save_final_weights(self) -> None:
        """Saves the weights that `EarlyStopping` has restored, so that a rerun ends with them."""
        saved = self._final_weights
        self._final_weights = []
        if not saved:
            return
        now = self._weights()
        has_changed = not all(
            _have_same_bytes(old, new) for old, new in zip(saved, now, strict=True)
        )
        if int(self._runner().group.barrier(lambda: "save the final weights", int(has_changed))):
            keys = {
                id(variable): f"v{index}"
                for index, variable in enumerate(training_variables(self.model))
            }
            overrides = {f"last{number}": shard for number, shard in enumerate(now)}
            for weight, shard in zip(map(unwrap, self.model.weights), saved, strict=True):
                overrides[keys[id(weight)]] = shard._replace(
                    must_be_finite=weight.trainable and weight.dtype.is_floating
                )
            self._write(waits=True, overrides=overrides)


def _initial_epoch() -> int:
    """Returns the script's argument to `fit`, whichever epoch a checkpoint resumes at."""
    return int(running_fit().arguments.get("initial_epoch") or 0)


def _grace_period_s() -> float:
    """Returns the seconds from a preemption's signal to the kill, which `tfdist run` passes on."""
    text = os.environ.get("TFDIST_GRACE_PERIOD_S") or "inf"
    try:
        return float(text)
    except ValueError:
        raise InvalidArgumentError(
            "TFDIST_GRACE_PERIOD_S must be a number of seconds.", TFDIST_GRACE_PERIOD_S=text
        ) from None


def _have_same_bytes(old: Shard, new: Shard) -> bool:
    old_bytes = old.flat().view(np.uint8)
    new_bytes = new.flat().view(np.uint8)
    if old_bytes.ctypes.data == new_bytes.ctypes.data:  # they share a buffer
        return True
    return np.array_equal(old_bytes, new_bytes)
