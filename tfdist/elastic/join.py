"""Where a `fit` is, for those who join it."""

from typing import Any

from tfdist._compat.calls import within
from tfdist._compat.keras_version import keras
from tfdist._compat.layers import finalize_layers
from tfdist._compat.variables import training_variables_of
from tfdist.integration.fit.loop import clear_resume_epoch, fit_callbacks, running_fit, skip_to
from tfdist.state import callback_states
from tfdist.state.position import TrainingPosition
from tfdist.state.random_states import random_state, set_random_state
from tfdist.state.training_state import build_optimizer
from tfdist.step.runner import runner_of


class JoinCallback(keras.callbacks.Callback):
    """Tells guests where a `fit` is; on a guest, joins the others there.

    ```
    guest     builds the model, and does a step alone, which traces it       the others train
    all       a step ends; the guest gets variables, and the place
    guest     reads the data up to there                                     the others wait
    all       the next step
    ```
    """

    def __init__(self, elasticity: Any) -> None:
        super().__init__()
        self._elasticity = elasticity
        self._call: Any = None
        self._epoch = self._batch = self._validated = 0
        self._stage = ""
        self._told: Any = None
        self._values: Any = None

    @property
    def has_just_joined(self) -> bool:
        """Whether this is a guest that has joined the others, and has not begun a step with them."""
        return self._told is not None

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        self._call = running_fit()

    def enter(self) -> None:
        """Joins the others, if this is a guest; called when all callbacks know that training begins."""
        if not self._elasticity.is_joining or self._elasticity.skips:
            return
        random = random_state()
        with self.model.distribute_strategy.scope():
            build_optimizer(self.model)
        self._call.epochs.try_step(self.model)
        runner_of(self.model.distribute_strategy).sync.join(self.model)
        self._elasticity.enter()
        set_random_state(random)  # by which the others have shuffled, if they do so when an epoch ends
        self._go_on(self._place(), self._told["validated"])

    def _go_on(self, place: TrainingPosition, validated: int) -> None:
        """Begins at a place, with data that are shuffled as often as they were for the others."""
        self._call.epochs.go_on(self.model, place)
        self._elasticity.replay_iterations(self._call.arguments.get("validation_data"), validated)

    def _times_validated(self) -> int:
        return self._elasticity.iteration_count(self._call.arguments.get("validation_data"))

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        self._epoch, self._stage = epoch, "epoch begins"
        self._validated = self._times_validated()  # before this epoch's data, which may be of the same shuffle

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        self._batch, self._stage = batch, "step"
        if self._told is not None:
            skip_to(self._place())
            # By these, callbacks see that they need not save or measure now: the others have done so.
            callback_states.restore_numbers(fit_callbacks(), self._told["numbers"])

    def arrive(self) -> None:
        """Begins the first step of a guest; called when all callbacks know that it begins."""
        if self._told is not None:
            # They have changed again what they had changed on the others.
            self._take_over()
            callback_states.restore_numbers(fit_callbacks(), self._told["numbers"])
            self._told = self._values = None

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        self._stage = "epoch is over" if batch + 1 == self.params.get("steps") else "between steps"

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        self._stage = "epoch is over"

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        ended = TrainingPosition(self._epoch + 1, 0, self._call.epochs.iterators_made(), 0)
        self._elasticity.settle((ended, self._times_validated()), self._go_on)
        clear_resume_epoch(self.model)
        self._elasticity.end_fit()

    def variables(self) -> list[Any]:
        """Those that a guest gets."""
        return [*training_variables_of(self.model), *runner_of(self.model.distribute_strategy).sync.variables()]

    def tell(self) -> dict[str, Any]:
        """What a guest must know besides."""
        place = self._call.epochs.place_within(self._epoch, self._batch)
        callbacks = fit_callbacks()
        states = {"callbacks": callback_states.collect(callbacks), "numbers": callback_states.collect_numbers(callbacks)}
        return {**states, "place": place._asdict(), "validated": self._validated, "random": random_state()}

    def save(self) -> bool:
        """Lets callbacks write a checkpoint of where training is; returns whether one did."""
        place = self._place_now()
        with within(self._call):
            savers = [callback for callback in fit_callbacks() if hasattr(callback, "save_now")]
            return place is not None and any([callback.save_now(place) for callback in savers])

    def _place_now(self) -> TrainingPosition | None:
        """Where another start could go on; None between two steps, where the last checkpoint has to do."""
        epochs = self._call.epochs
        if self._stage == "step":
            return epochs.place_within(self._epoch, self._batch)
        if self._stage == "between steps":
            return None
        is_over = self._stage == "epoch is over"
        return epochs.place_between(self._epoch + is_over, has_begun=not is_over)

    def hear(self, told: dict[str, Any]) -> None:
        """Keeps that, on a guest, until the step begins at which it joins."""
        self._told, self._values = told, self._elasticity.state.snapshot()
        self._take_over()
        self._elasticity.traced += finalize_layers(self.model)

    def _place(self) -> TrainingPosition:
        return TrainingPosition(**self._told["place"]) if self._told else TrainingPosition(0, 0, 0, 0)

    def _take_over(self) -> None:
        self._elasticity.state.restore(self._values)
        callback_states.restore(fit_callbacks(), self._told["callbacks"])
        set_random_state(self._told["random"])


class AfterAll(keras.callbacks.Callback):
    """The last of the callbacks, by which a guest joins; `admission` is the first of them."""

    def __init__(self, admission: JoinCallback) -> None:
        super().__init__()
        self._admission = admission

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        self._admission.enter()

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        self._admission.arrive()
