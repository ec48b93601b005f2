"""Resumes the running `fit` from a checkpoint."""

from __future__ import annotations

import contextlib
import copy
import itertools
import logging
import socket
from collections.abc import Container, Iterator, Sequence

import numpy as np

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.keras_version import keras
from tfdist._compat.models.metrics import metric_results
from tfdist._compat.optimizers.learning_rate import has_rate_variable
from tfdist._compat.variables import unwrap
from tfdist.callbacks._parts.ema_weights import ema_swaps, uses_ema
from tfdist.callbacks._parts.input_order import ALLOW, InputOrder
from tfdist.callbacks._parts.script_state import ATTRIBUTES, ScriptState
from tfdist.callbacks._parts.shuffle_state import ShuffleState
from tfdist.callbacks.batch_size_ramp import BatchSizeRamp
from tfdist.cluster.notice import notice
from tfdist.cluster.settings import changes
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import CheckpointError
from tfdist.integration.fit.loop import fit_callbacks, running_fit
from tfdist.pipeline.draining import restoring
from tfdist.state import callback_states
from tfdist.state.checkpoint_file import About, committed, READABLE_FORMATS, Shard
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.checkpoint_writer import all_gather_json
from tfdist.state.metric_state import restore_metrics
from tfdist.state.outside.saving import build_model_optimizers
from tfdist.state.position import TrainingPosition
from tfdist.state.random_states import random_state, set_random_state
from tfdist.state.seeds import get_input_seed, set_input_seed
from tfdist.state.storage import Storage, StorageError
from tfdist.state.store import Snapshot
from tfdist.state.training_state import (
    check_rates,
    load_variable,
    training_variables,
)
from tfdist.step.runner import runner_of

_log = logging.getLogger("tfdist.callbacks.checkpoint_and_resume")


class Resumption:
    """The resumption of a `fit`, from `on_train_begin` until its first step has ended.

    It loads the checkpoint, and undoes what Keras and the callbacks repeat in that time.

    Keras cannot end an epoch without a step. So if the checkpoint was saved after what may be an
    epoch's last step, the resumed run takes that step again and then undoes it.
    """

    def __init__(
        self,
        model: keras.Model,
        checkpoint: Checkpoint,
        shuffles: ShuffleState,
        order: InputOrder,
        *,
        allows_changes: bool,
        excluded_ids: Container[int],
    ) -> None:
        self._checkpoint: Checkpoint | None = checkpoint  # until the script's own state is loaded
        self._script: ScriptState | None = None
        self._order = order
        self._allows_changes = allows_changes
        self._excluded_ids = excluded_ids
        self._shuffles = shuffles
        self._counts = checkpoint.about.get("shuffles", {})
        self._model = model
        self._about = checkpoint.about
        self._runner = runner_of(model.distribute_strategy)
        self.position = TrainingPosition(**self._about["place"])
        self._epochs = running_fit().arguments["epochs"]
        self._start = TrainingPosition(**(self._about.get("replay") or self._about["place"]))
        self._is_stopped = _is_stopped(self._about)
        self.is_over = is_over(self._about)
        build_model_optimizers(model, checkpoint)
        self._runner.updater.release(model.optimizer)
        initial_random_state = random_state()
        self._state = self._runner.state.load_state_dict(model, checkpoint)
        check_rates(model, checkpoint)
        if self.position.step:
            self._values = self._runner.state.snapshot(training_variables(model))
        else:
            self._values = []

        if getattr(self._runner.sync, "repeats_round", False):
            self.position = self._start = self.position._replace(step=0, read=0)
        set_input_seed(self._about.get("input_seed", get_input_seed()))
        self._fast_forward(initial_random_state)
        shuffles.on_fast_forward()
        if self._is_stopped:
            running_fit().epochs.start_at(model, self._epochs)
        for logger in callbacks_of(keras.callbacks.CSVLogger):
            logger.append = True  # it would overwrite its file
        # The batch size is read before the first epoch, so restore the callbacks now. That epoch
        # restores them again, since `on_train_begin` resets other callbacks.
        self.restore_callbacks()
        self._has_final_weights = "last0" in checkpoint.shapes
        self._final_weights: Snapshot = []
        if self.is_over:
            self._load_final_weights(checkpoint)

    def _fast_forward(self, initial_random_state: np.ndarray) -> None:
        """Replays the data's earlier epochs, in which it may have drawn from global generators."""
        saved_random_state = random_state()
        set_random_state(initial_random_state)
        running_fit().epochs.resume_at(self._model, self._start)

        # Keras 2 reshuffles a `Sequence` after the callbacks, so the state that was saved at the
        # end of an epoch may lack those draws.
        has_drawn = not np.array_equal(random_state(), initial_random_state, equal_nan=True)
        if self.position.step or not (has_drawn and keras_behavior().reshuffles_after_callbacks):
            set_random_state(saved_random_state)

    def _load_final_weights(self, checkpoint: Checkpoint) -> None:
        """Repeats what the end of a finished run did to the weights."""
        for swap in ema_swaps():
            if swap._ema_weights_in_model and self.position.epoch >= self._epochs:
                swap._finalize_ema_values()
        if not self._has_final_weights:
            return

        # These are the weights that a callback, such as `EarlyStopping`, set in `on_train_end`.
        weights = [unwrap(weight) for weight in self._model.weights]
        for number, weight in enumerate(weights):
            load_variable(weight, checkpoint, self._runner.group, f"last{number}")
        if uses_ema(self._model):
            self._final_weights = self._runner.state.snapshot(weights)

    def restore_final_weights(self) -> None:
        """Restores a finished run's weights, after Keras has assigned their moving averages."""
        if self._final_weights:
            self._runner.weights.reshard(training_variables(self._model))
            self._runner.state.restore(self._final_weights)

    def report(self, directory: str, name: str, script: dict[str, object]) -> None:
        """Logs where training resumes, and which settings of the script have changed."""
        if self._runner.group.rank:
            return
        changed = changes(self._about.get("script", script), script)
        message = describe_resume(
            self.position, self._epochs, f"{directory}/{name}", changed, self._is_stopped
        )
        if not self.is_over:
            message += describe_rate(changed, self._model.optimizer)
        notice(_log, "%s", message)

    def restore_callbacks(self) -> None:
        """Restores the state of all callbacks, including the best weights of `EarlyStopping`."""
        self._restore_states(fit_callbacks())
        if self._script is not None:
            self._script.restore_callbacks(self._state.get(ATTRIBUTES))
        self._restore_best_weights()

    def after_train_end(self) -> None:
        """Restores what `on_train_begin` has reset, such as `EarlyStopping.best_epoch`.

        With that state, `on_train_end` would have changed a finished run's final weights again.
        tfdist's own callbacks are left alone, since that hook readies them for the next `fit`.
        """
        if not (self.is_over and self._has_final_weights):
            return
        others = [callback for callback in fit_callbacks() if not _is_from_tfdist(callback)]
        self._restore_states(others)
        self._restore_best_weights()

    def _restore_states(self, callbacks: Sequence[keras.callbacks.Callback]) -> None:
        # Copy the state, since a callback may modify it.
        states = copy.deepcopy(self._about["callbacks"])
        callback_states.restore(callbacks, states, self._excluded_ids)

    def _restore_best_weights(self) -> None:
        for number, stopping in enumerate(callbacks_of(keras.callbacks.EarlyStopping)):
            if not stopping.restore_best_weights or id(stopping) in self._excluded_ids:
                continue
            weights = []
            for index in itertools.count():
                key = f"best{number}.{index}"
                if key not in self._state:
                    break
                weights.append(self._state[key])
            if weights:
                stopping.best_weights = weights

    def before_first_epoch(self, script: ScriptState) -> None:
        """Restores the state of the script and of the input, after all `on_train_begin` hooks."""
        self._script = script
        if self._checkpoint is not None:
            script.load_variables(self._checkpoint, may_lack=self._allows_changes)
            self._checkpoint = None
        script.restore_callbacks(self._state.get(ATTRIBUTES))
        if self.position.step:
            self._values += self._runner.state.snapshot(script.variables)
        if self.is_over and not self._has_final_weights:
            # The run may have been preempted before `EarlyStopping` restored its best weights.
            self.restore_callbacks()
        for ramp in callbacks_of(BatchSizeRamp):
            ramp._prepare_epoch(self.position.epoch)  # it may have begun before the load
        self._restore_torch_input()
        self._shuffles.restore_epoch(self._counts)
        self._check_shuffles()

    def before_first_step(self) -> None:
        """Skips consumed batches, and undoes the repeated `on_epoch_begin` of a partial epoch."""
        # Skipping may draw random numbers, so it comes first. A `DataLoader` undoes its own draws,
        # and then reads ahead, so it needs the restored generators.
        is_loader = running_fit().epochs.torch_input.is_loader
        drawn = None
        if not is_loader and self._order.skip(
            self._start, self._about, checks=not self._allows_changes
        ):
            drawn = random_state()
        if self._about["place"]["step"]:
            are_built = not keras_behavior().builds_metrics_in_first_step
            self._restore(has_metrics=are_built and bool(self.position.step))
            self._restore_torch_input()
        if is_loader:
            self._order.skip_batches(self._start, self._about, checks=not self._allows_changes)
        if drawn is not None:
            set_random_state(drawn)

        for swap in ema_swaps():
            if swap._ema_weights_in_model:  # an elastic job can save during validation
                swap.on_test_end()
        if self._start == self.position:
            self._shuffles.restore_step(self._counts if self.position.step else {})
            self._check_shuffles()
            self._values = []  # the step would copy each variable whose value is held
        else:
            # The replayed step may modify the values that the features have loaded.
            self._state = copy.deepcopy(self._state)

    def after_first_step(self, logs: dict[str, float] | None) -> None:
        if self.position.step and keras_behavior().builds_metrics_in_first_step:
            restore_metrics(self._model, self._state["metrics"], self._runner.group, adds=True)
            if logs is not None:
                logs.update(metric_results(self._model))

    def undo_replay(self) -> None:
        """Undoes a replayed step; called after all callbacks have seen the first step."""
        if self._start != self.position:
            self._restore(has_metrics=True)
            self._shuffles.restore_step(self._counts)
            self._check_shuffles()

    def _check_shuffles(self) -> None:
        """Raises on all ranks if any has lost the order of its pass. This is a collective."""
        if not self.position.read or self.is_over or self._allows_changes:
            return
        has_lost = int(self._shuffles.has_lost_pass)
        if int(self._runner.group.barrier(lambda: "check the order of the data", has_lost)):
            raise CheckpointError(
                "The checkpoint is from within a pass over the data, whose order cannot be "
                f"repeated, since {self._shuffles.cause}. In a new run, give that a dataset of its "
                f"own. {ALLOW}",
                epoch=self.position.epoch,
                batches_read=self.position.read,
            )

    def _restore_torch_input(self) -> None:
        running_fit().epochs.torch_input.set_state(self._about.get("torch"), self._start.read)

    def _restore(self, *, has_metrics: bool) -> None:
        # Reshard first, or values that a callback has assigned would replace the shards.
        outside = self._script.variables if self._script else []
        self._runner.weights.reshard([*training_variables(self._model), *outside])
        with restoring(self._model):
            self._runner.state.restore(self._values)
        self._runner.state.load_features(self._model, self._state)
        self.restore_callbacks()
        if has_metrics:
            restore_metrics(self._model, self._state["metrics"], self._runner.group)


def choose_checkpoint(
    checkpoints: Iterator[tuple[str, Checkpoint]],
    order: InputOrder,
    directory: str,
    *,
    allows_changes: bool,
) -> tuple[str, Checkpoint] | None:
    """Returns the newest checkpoint whose pass over the data this job can continue, if any exists.

    This is a collective: every rank must call it.
    """
    first_reason = ""
    for name, checkpoint in checkpoints:
        is_checked = checkpoint.about["format"] in READABLE_FORMATS and not allows_changes
        reads_on = is_checked and not is_over(checkpoint.about)
        reason = order.why_not_repeatable(checkpoint.about) if reads_on else ""
        if not reason:
            if first_reason and runner_of(running_fit().model.distribute_strategy).group.rank == 0:
                notice(
                    _log,
                    "%s. An earlier checkpoint is used, so that no sample is repeated or missed.",
                    first_reason,
                )
            return name, checkpoint
        first_reason = (
            first_reason
            or f"{name} is from within a pass, whose order cannot be repeated: {reason}"
        )
    if first_reason:
        raise CheckpointError(
            f"{first_reason}. No checkpoint between two passes exists. If the script or the job "
            f"has changed, undo that for the rest of this pass. {ALLOW}",
            directory=directory,
        )
    return None


def check_other_disks(storage: Storage, group: ProcessGroup) -> None:
    """Raises if another rank finds a checkpoint in the folder in which rank 0 has found none.

    This is a collective: every rank must call it.
    """
    found = None
    if group.rank and not storage.is_remote:
        with contextlib.suppress(StorageError):  # only rank 0 needs access
            for name in committed(storage.names())[-1:]:
                storage.check_readable([name])  # a network file system may list a deleted file
                found = name, socket.gethostname()
    everywhere = list(filter(None, all_gather_json(group, found, "look for checkpoints")))
    if everywhere:
        hosts = dict(everywhere)
        name = committed(hosts)[-1]
        raise CheckpointError(
            "Rank 0 finds no checkpoint, but another rank has one on its own disk. To resume, copy "
            "that host's directory to rank 0's host, or to shared storage, which you then pass as "
            "`directory`. To start over, delete it or use another directory.",
            directory=str(storage.location),
            host=hosts[name],
            checkpoint=name,
        )


def is_over(about: About) -> bool:
    """Returns whether a checkpoint leaves the running `fit` nothing to train."""
    return _is_stopped(about) or about["place"]["epoch"] >= running_fit().arguments["epochs"]


def _is_from_tfdist(callback: keras.callbacks.Callback) -> bool:
    return any(cls.__module__.startswith("tfdist.") for cls in type(callback).__mro__)


def _is_stopped(about: About) -> bool:
    return bool(about.get("stopped")) and bool(callbacks_of(keras.callbacks.EarlyStopping))


def best_weights(group: ProcessGroup, excluded_ids: Container[int]) -> dict[str, Shard]:
    """Returns the weights that each `EarlyStopping` would restore, by checkpoint key.

    The result is empty unless all ranks have them. This is a collective: every rank must call it.
    """
    shards = {}
    for number, stopping in enumerate(callbacks_of(keras.callbacks.EarlyStopping)):
        if id(stopping) in excluded_ids:
            continue
        for index, weight in enumerate(stopping.best_weights or ()):
            shards[f"best{number}.{index}"] = Shard.whole(np.asarray(weight))

    counts = group.all_gather_stacked(np.array([len(shards)]), "save the best weights")
    if (counts == len(shards)).all():
        return shards
    return {}


def callbacks_of(kind: type) -> list[keras.callbacks.Callback]:
    """Returns the callbacks of the running `fit` that are of a class."""
    return [callback for callback in fit_callbacks() if isinstance(callback, kind)]


def describe_resume(
    position: TrainingPosition,
    epochs: int,
    file: str,
    changed: Sequence[str],
    is_stopped: bool = False,
) -> str:
    """Returns the log line of a resumed run: its position, its file, and any changed settings.

    Example:
        >>> line = describe_resume(TrainingPosition(3, 0, 0, 0), 3, "epoch-3.tfdist", [])
        >>> print(line)  # doctest: +NORMALIZE_WHITESPACE
        3 of 3 epochs are done, according to epoch-3.tfdist.
        Raise `epochs` to continue, or use another directory to start over.
    """
    if is_stopped:
        line = (
            f"EarlyStopping had ended training after {position.epoch} of {epochs} epochs, "
            f"according to {file}. "
        )
        line += "To continue, remove that callback; to start over, use another directory."
    elif (position.epoch, position.step) > (epochs, 0):
        line = f"The weights of {file} are loaded, although they are from beyond epoch {epochs}."
    elif position.epoch == epochs:
        line = f"{position.epoch} of {epochs} epochs are done, according to {file}. "
        line += "Raise `epochs` to continue, or use another directory to start over."
    else:
        within = f", after step {position.step}" if position.step else ""
        line = f"Training resumes in epoch {position.epoch + 1} of {epochs}{within}, from {file}."
    if changed:
        line += f" Since that checkpoint, the script has changed: {'; '.join(changed)}."
    return line


def describe_rate(changed: Sequence[str], optimizer: keras.optimizers.Optimizer) -> str:
    """Returns a sentence on which learning rate applies, if the script has changed it."""
    if not any(change.startswith("optimizer.") and "learning_rate" in change for change in changed):
        return ""
    if has_rate_variable(optimizer):
        return " The checkpoint's learning rate is kept; use a LearningRateScheduler to change it."
    return " The new learning rate schedule is used, from the checkpoint's step on."
