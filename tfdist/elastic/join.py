"""The callback by which a worker joins a running `fit`."""

from __future__ import annotations

import functools
import math
from typing import Any, cast

from tfdist._compat.calls import Call, within
from tfdist._compat.keras_version import keras
from tfdist._compat.models.resuming import clear_resume_epoch
from tfdist._compat.older_keras import last_step
from tfdist._compat.variables import finalize_layers
from tfdist.data.elastic.elastic_input import as_iterated
from tfdist.data.randomness.iteration_count import iteration_count, replay_iterations
from tfdist.elastic.script_progress import ScriptProgress
from tfdist.integration.fit.loop import fit_callbacks, running_fit, skip_to
from tfdist.state import callback_attributes, callback_states
from tfdist.state.outside.captures import captures_of
from tfdist.state.position import TrainingPosition
from tfdist.state.random_states import random_state, set_random_state
from tfdist.state.store import Snapshot
from tfdist.state.training_state import build_optimizer
from tfdist.step.runner import runner_of


class JoinCallback(keras.callbacks.Callback):
    """Tracks the training position, and moves a joining worker to the job's position.

    It is the first callback in the list.

    ```
    worker    builds the model, and runs one step alone to trace it          the job trains
    all       a step ends; the worker receives variables and the position
    worker    reads the data up to that position                             the job waits
    all       the next step
    ```
    """

    _call: Call

    def __init__(self, recovery: ScriptProgress) -> None:
        super().__init__()
        self._recovery = recovery
        self._epoch = 0
        self._batch = 0
        self._validated = 0
        self._stage = ""
        self._received: dict[str, Any] = {}
        self._values: Snapshot = []

    @property
    def has_just_joined(self) -> bool:
        return bool(self._received)

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        self._call = running_fit()
        captures_of(self.model).watches_eager_steps = True

    def join(self, logs: object = None) -> None:
        """Joins the running job, if this process is a joining worker.

        It is called after `on_train_begin` of all callbacks.
        """
        callback_attributes.begin(fit_callbacks())
        if not self._recovery.is_joining or self._recovery.skips_fit:
            return
        random = random_state()
        with self.model.distribute_strategy.scope():
            build_optimizer(self.model)
        self._call.epochs.try_step(self.model)
        self._call.epochs.torch_input.end_pass()
        self._recovery.join(self.model)
        set_random_state(random)  # the job may have shuffled with it at the end of each epoch
        self._resume(self._received["position"], self._received["validated"])

    def _resume(self, position: TrainingPosition, validated: int) -> None:
        """Resumes at a position, with the data reshuffled as often as in the running job."""
        self._call.epochs.resume_at(self.model, position)
        replay_iterations(self._validation_data, validated)  # those of callbacks

    @functools.cached_property
    def _validation_data(self) -> object:
        return as_iterated(
            self._call.arguments.get("validation_data"),
            runner_of(self.model.distribute_strategy).group.global_world,
        )

    def _times_validated(self) -> int:
        return iteration_count(self._validation_data)

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._epoch = epoch
        self._stage = "epoch begins"
        # The training data may share a shuffle with the validation data, so count before this epoch
        # reads any.
        self._validated = self._times_validated()

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        self._batch = batch
        self._stage = "step"
        if self._received:
            position = self._received["position"]
            self._call.epochs.torch_input.set_state(self._received["torch"], position.read)
            skip_to(position)
            # These counters tell callbacks not to save or measure now, as the job already has.
            callback_states.restore_replicated(fit_callbacks(), self._received["replicated"])

    def begin_first_step(self, batch: int, logs: object = None) -> None:
        """Starts the first step of a worker that has joined, after all `on_train_batch_begin`."""
        if self._received:
            # Callbacks have just repeated changes that the received state already had.
            self._apply_received()
            # A loader has its generators already, and may have read ahead with them since.
            if not self._call.epochs.torch_input.is_loader:
                set_random_state(self._received["random"])
            callback_states.restore_replicated(fit_callbacks(), self._received["replicated"])
            self._received = {}
            self._values = []

    def on_train_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        # A federated round is not over when this rank's data is.
        has_client_data = runner_of(self.model.distribute_strategy).sync.has_client_data
        steps = None if has_client_data else self.params.get("steps")
        next_step = last_step(batch, self.model) + 1
        self._stage = "epoch is over" if next_step >= (steps or math.inf) else "between steps"

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._stage = "epoch is over"

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        ended = TrainingPosition(self._epoch + 1, 0, self._call.epochs.iterators_made(), 0)
        self._recovery.share_fit_end((ended, self._times_validated()), self._resume)
        clear_resume_epoch(self.model)
        self._recovery.end_fit()

    def job_state(self) -> dict[str, object]:
        """Returns what a joining worker receives besides variables."""
        position = self._call.epochs.position_within_epoch(self._epoch, self._batch)
        callbacks = fit_callbacks()
        states = {
            "callbacks": callback_states.collect(callbacks),
            "replicated": callback_states.collect_replicated(callbacks),
        }
        callback_states.check_serializable([*states["callbacks"], *states["replicated"]])
        attributes, left_out = callback_attributes.collect(callbacks)
        return {
            **states,
            "attributes": attributes,
            "left_out": left_out,
            "position": position,
            "validated": self._validated,
            "random": random_state(),
            "torch": self._call.epochs.torch_input.get_state(),
        }

    def why_incomplete(self, state: dict[str, object]) -> str:
        """Explains what a `job_state` lacks that this worker's callbacks need; "" if nothing."""
        left_out = cast(list[callback_attributes.LeftOut], state["left_out"])
        return callback_attributes.why_incomplete(fit_callbacks(), left_out)

    def save(self) -> bool:
        """Asks the callbacks for a checkpoint of the current position.

        Returns whether one was written.
        """
        position = self._current_position()
        if position is None:
            return False
        with within(self._call):
            savers = [callback for callback in fit_callbacks() if hasattr(callback, "save_now")]
            have_saved = [callback.save_now(position) for callback in savers]
        return any(have_saved)

    def _current_position(self) -> TrainingPosition | None:
        """Returns where a restart could resume; None between steps, where nothing can be saved."""
        epochs = self._call.epochs
        if runner_of(self.model.distribute_strategy).sync.is_asynchronous:
            return None  # ranks are at different batches
        if self._stage == "step":
            return epochs.position_within_epoch(self._epoch, self._batch)
        if self._stage == "between steps":
            return None
        if self._stage == "epoch is over":
            return epochs.position_between_epochs(self._epoch + 1, has_begun=False)
        return epochs.position_between_epochs(self._epoch, has_begun=True)

    def load_job_state(self, state: dict[str, Any]) -> None:
        """Applies the job's state, and keeps it until the first step starts."""
        self._received = state
        self._values = runner_of(self.model.distribute_strategy).state.snapshot()
        self._apply_received()
        set_random_state(state["random"])
        self._recovery.num_retraces += finalize_layers(self.model)

    def _apply_received(self) -> None:
        runner_of(self.model.distribute_strategy).state.restore(self._values)
        callback_states.restore(fit_callbacks(), self._received["callbacks"])
        callback_attributes.restore(fit_callbacks(), self._received["attributes"])
