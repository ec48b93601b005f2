"""Relates a `fit` to the other calls of `fit` in its script, and to their checkpoints."""

from __future__ import annotations

import dataclasses
import os
import weakref
from collections.abc import Callable, Sequence
from typing import SupportsFloat

from tfdist._compat.calls import Call
from tfdist.callbacks._parts.weight_changes import has_changed, weight_checksums, WeightChecksums
from tfdist.cluster.settings import changes
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_file import About
from tfdist.state.checkpoint_reader import from_chief
from tfdist.step.runner import runner_of

ANOTHER_FIT = (
    "An earlier `fit` of this process has used these checkpoints, and {}. Give each `fit` a "
    "directory of its own. To continue from the checkpoint anyway, pass allow_changes=True."
)


@dataclasses.dataclass
class Fit:
    """A `fit` of this process that has loaded or written a run's checkpoints."""

    model: Callable[[], object]
    optimizer: Callable[[], object]
    settings: dict[str, object]
    initial_epoch: int
    epochs: int
    # The `epoch_range` of each call that has finished before this one, in the same run.
    finished_before: list[list[int]] = dataclasses.field(default_factory=list)
    has_finished: bool = False
    # Where the call has ended. Until then, where it has begun if it has loaded no checkpoint.
    handover_epoch: int | None = None
    # The constant learning rates with which this process's first call in the run has begun.
    first_rates: list[float] = dataclasses.field(default_factory=list)
    # Those with which this call has begun, or the interrupted call that it retries.
    initial_rates: list[float] = dataclasses.field(default_factory=list)
    # Those with which this call has finished or failed.
    final_rates: Sequence[SupportsFloat] = ()
    final_weights: WeightChecksums = dataclasses.field(default_factory=dict)

    @property
    def epoch_range(self) -> list[int]:
        """What a restarted script knows this call by. It is a list, as after reading JSON."""
        return [self.initial_epoch, self.epochs]


# The last one for each directory and run. In one process, a change cannot come from an edit of the
# script, so it shows another `fit`.
_earlier_fits: dict[tuple[str, str], Fit] = {}


class FitSequence:
    """The running `fit`, and the earlier calls of this process that have used checkpoints.

    Attributes:
        follows_own_fit: Whether the checkpoint is from the end of this process's previous `fit`.
        continues_own_model: Whether that `fit` has also trained the same model object.
        needs_no_checkpoint: Whether, in addition, `initial_epoch` is where that `fit` has ended.
            The script then continues by itself, as it would in plain Keras.
    """

    def __init__(self, call: Call, directory: str, settings: dict[str, object]) -> None:
        self.follows_own_fit = False
        self.continues_own_model = False
        self.needs_no_checkpoint = False
        self._call = call
        self._directory = directory
        self._earlier_phases: dict[str, int] = {}  # a joining worker does not know them
        self._fit = Fit(
            weakref.ref(call.model),
            weakref.ref(call.model.optimizer),
            settings,
            initial_epoch=int(call.arguments.get("initial_epoch") or 0),
            epochs=int(call.arguments["epochs"]),
        )

    @property
    def is_second_fit(self) -> bool:
        """Whether this call is the first of its run to continue a finished one's model."""
        return self.continues_own_model and len(self._fit.finished_before) == 1

    @property
    def rates_of_script(self) -> dict[str, list[float]]:
        """The rates with which a restart may begin; a joining worker does not know them."""
        return {"first": self._fit.first_rates, "script": self._fit.initial_rates}

    def describe(self) -> About:
        """Returns what a checkpoint stores among the facts of its run."""
        return {
            "finished_fits": self._fit.finished_before,
            "earlier_phases": self._earlier_phases,
        }

    def earlier(self, about: About) -> Fit | None:
        """Returns the last call of this process in the checkpoint's run; None after a restart."""
        return _earlier_fits.get(self._key(id_of(about)))

    def compare_with_earlier_fit(self, about: About) -> None:
        """Sets the public attributes for a checkpoint. This is a collective."""
        earlier = self.earlier(about)
        place = place_of(about)
        follows = continues = starts_there = False
        if earlier is not None and place <= (earlier.epochs, 0):
            is_at_handover = place == (earlier.handover_epoch, 0)
            follows = earlier.has_finished or is_at_handover
            continues = follows and earlier.model() is self._call.model
            starts_there = is_at_handover and place[0] == self._fit.initial_epoch < self._fit.epochs
        # A worker that has joined the previous `fit` has no record of it.
        self.follows_own_fit, self.continues_own_model, self.needs_no_checkpoint = from_chief(
            self._group(), lambda: (follows, continues, continues and starts_there)
        )

    def check(self, about: About, *, is_over: bool) -> None:
        """Raises `CheckpointError` if a checkpoint belongs to another call of the script."""
        earlier = self.earlier(about)
        if earlier is not None:
            self._check_continues(earlier, is_over=is_over)
        else:
            self._check_not_of_later_fit(about)
            self._check_earlier_phases(about)

    def _check_continues(self, earlier: Fit, *, is_over: bool) -> None:
        model = self._call.model
        optimizer = model.optimizer
        is_same_model = earlier.model() is model and earlier.optimizer() is optimizer
        changed = [] if is_same_model else changes(earlier.settings, self._fit.settings)
        if changed:
            message = ANOTHER_FIT.format("had other settings")
            raise CheckpointError(message, directory=self._directory, changes=changed)
        is_next_part = is_same_model and self._fit.epochs > earlier.epochs
        if is_over and earlier.has_finished and not is_next_part:
            message = ANOTHER_FIT.format("has finished, so this one would train nothing")
            raise CheckpointError(message, directory=self._directory)

    def _check_not_of_later_fit(self, about: About) -> None:
        """Raises if a restarted script would take a later call's weights for this call's result."""
        if self._fit.epoch_range not in about.get("run", {}).get("finished_fits", ()):
            return
        remedy = "Skip this call and the code that uses its result."
        # A call that has stopped early would go on to train the later call's epochs.
        if place_of(about) >= (self._fit.epochs, 0):
            remedy += (
                " Or pass allow_changes=True, if the script does not evaluate, save or change the "
                "model between its calls, and none of them stops early."
            )
        raise CheckpointError(
            "This `fit` has finished before, and a later `fit` of the script has replaced its "
            f"checkpoints, so it would end with the wrong weights. {remedy} In a new run, give "
            "each `fit` a directory of its own.",
            directory=self._directory,
            initial_epoch=self._fit.initial_epoch,
            epochs=self._fit.epochs,
        )

    def _check_earlier_phases(self, about: About) -> None:
        """Raises if the model has now been trained otherwise before this run began."""
        saved = about.get("run", {}).get("earlier_phases")
        now = self._phases_before(id_of(about))
        if saved and now.items() - saved.items():
            raise CheckpointError(
                "An earlier `fit` of this model has started over or has other `epochs` than when "
                "these checkpoints were saved, and they would replace its result. To train from "
                "that result, delete them or use another directory. To continue from them anyway, "
                "pass allow_changes=True.",
                directory=self._directory,
                earlier_epochs_then=list(saved.values()),
                earlier_epochs_now=list(now.values()),
            )

    def _phases_before(self, own_id: str) -> dict[str, int]:
        """Returns the `epochs` of the other runs that have trained this model, by their ids."""
        return {
            run: fit.epochs
            for (_, run), fit in _earlier_fits.items()
            if run != own_id and fit.has_finished and fit.model() is self._call.model
        }

    def may_be_of_later_fit(self, about: About) -> bool:
        """Returns whether the checkpoint was written after a `fit` like this one had finished.

        Before format 6, only its position can show that.
        """
        finished = about.get("run", {}).get("finished_fits")
        if finished is None:
            return place_of(about) > (self._fit.epochs, 0)
        return self._fit.epoch_range in finished

    def check_weights(self, about: About) -> None:
        """Raises if loading a checkpoint would undo a change of the model since its last `fit`.

        This is a collective: every rank must call it.
        """
        if self.needs_no_checkpoint or not self.continues_own_model:
            return
        earlier = self.earlier(about)
        before = earlier.final_weights if earlier is not None else {}
        if has_changed(before, self._call.model, self._group()):
            raise CheckpointError(
                "The model's weights have changed since the previous `fit` in this directory, and "
                "its checkpoint would replace them. To train the changed weights, give this `fit` "
                "a directory of its own. To discard the change, pass allow_changes=True.",
                directory=self._directory,
            )

    def begin(self, own_id: str, about: About | None, rates: list[float]) -> str:
        """Adds this call to a run, and returns that run's id. This is a collective.

        Args:
            own_id: The id that this rank proposes; rank 0's is taken.
            about: The metadata of the checkpoint that the call continues, if any.
            rates: The constant learning rates that the script has set.
        """
        saved_phases = about.get("run", {}).get("earlier_phases", {}) if about else {}
        phases = self._phases_before(own_id) or saved_phases
        # In an elastic job, any rank may come to write these.
        run_id, self._earlier_phases = from_chief(self._group(), lambda: (own_id, phases))
        earlier = _earlier_fits.get(self._key(run_id))
        self._fit.first_rates = self._fit.initial_rates = rates
        if earlier is not None:
            self._fit.first_rates = earlier.first_rates
            if not earlier.has_finished and not self.needs_no_checkpoint:
                self._fit.initial_rates = earlier.initial_rates
            finished = [earlier.epoch_range] if earlier.has_finished else []
            self._fit.finished_before = earlier.finished_before + finished
            if self.needs_no_checkpoint:
                # If this call fails before it saves, the next one must not undo a change either.
                self._fit.handover_epoch = self._fit.initial_epoch
                self._fit.final_weights = earlier.final_weights
        _earlier_fits[self._key(run_id)] = self._fit
        return run_id

    def note_final_weights(self) -> None:
        """Notes the weights with which this `fit` ends. This is a collective."""
        self._fit.final_weights = weight_checksums(self._call.model, self._group())

    def note_final_rates(self, rates: Sequence[SupportsFloat]) -> None:
        self._fit.final_rates = rates

    def finish(self, finished_epochs: int) -> None:
        self._fit.has_finished = True
        self._fit.handover_epoch = finished_epochs

    def _group(self) -> ProcessGroup:
        return runner_of(self._call.model.distribute_strategy).group

    def _key(self, run: str) -> tuple[str, str]:
        return os.path.realpath(self._directory), run


def place_of(about: About) -> tuple[int, int]:
    """Returns the epoch and the step at which a checkpoint resumes."""
    return about["place"]["epoch"], about["place"]["step"]


def id_of(about: About) -> str:
    """Returns the id of a run; before format 6, runs had none."""
    return str(about.get("run", {}).get("id", "0"))
