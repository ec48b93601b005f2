"""Checks that a checkpoint belongs to the running `fit`, and was trained on the same data."""

from __future__ import annotations

import dataclasses
import math
import os
import secrets
import shlex
import weakref
from collections.abc import Callable, Iterable

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import current_learning_rate, has_rate_variable
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.variables import optimizers_of
from tfdist.callbacks._parts.weight_changes import has_changed, weight_checksums, WeightChecksums
from tfdist.cluster.settings import changes
from tfdist.data.checks.summary import difference, has_arrays, Part, summarize, summarize_validation
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.errors import CheckpointError
from tfdist.integration.fit.loop import fit_callbacks
from tfdist.integration.fit.ramped_input import array_batch_size
from tfdist.state import job_seeds
from tfdist.state.checkpoint_file import About
from tfdist.state.checkpoint_reader import from_chief
from tfdist.step.runner import runner_of

_ANOTHER_FIT = (
    "An earlier `fit` of this process has used these checkpoints, and {}. Give each `fit` a "
    "directory of its own. To continue from the checkpoint anyway, pass allow_changes=True."
)
_VERSION = f"{tf.__version__} {getattr(keras, '__version__', '')}"
_MODEL_SETTINGS = ("layers", "loss", "loss_weights")
_FIT_SETTINGS = ("class_weight", "shuffle")
_CALLBACKS = "callbacks that steer training"
# All ranks need them, but the weights of a finished run do not depend on them.
_OBSERVERS = ("CheckpointAndResume", "NoiseScaleMonitor", "TerminateOnNaN")


@dataclasses.dataclass
class _Fit:
    """A `fit` of this process that has loaded or written a run's checkpoints."""

    model: Callable[[], object]
    optimizer: Callable[[], object]
    settings: dict[str, object]
    initial_epoch: int
    epochs: int
    # The `epoch_range` of each call that has finished before this one, in the same run.
    finished_before: list[list[int]] = dataclasses.field(default_factory=list)
    has_finished: bool = False
    final_rates: list[float] = dataclasses.field(default_factory=list)
    final_weights: WeightChecksums = dataclasses.field(default_factory=dict)

    @property
    def epoch_range(self) -> list[int]:
        """What a restarted script knows this call by. It is a list, as after reading JSON."""
        return [self.initial_epoch, self.epochs]


# The last one for each directory and run. In one process, a change cannot come from an edit of the
# script, so it shows another `fit`.
_earlier_fits: dict[tuple[str, str], _Fit] = {}


class RunIdentity:
    """Identifies a training run by a random id, a summary of its data, and its seeds.

    A `fit` that resumes from a checkpoint keeps the id of that checkpoint's run.

    Attributes:
        follows_own_fit: Whether the checkpoint is from the end of this process's previous `fit`.
        continues_own_model: Whether that `fit` has also trained the same model object.
    """

    def __init__(
        self, call: Call, directory: str, settings: dict[str, object], batch_size: int | None
    ) -> None:
        self._call = call
        self._batch_size = batch_size
        self._replicas = runner_of(call.model.distribute_strategy).group.global_world.num_replicas
        self._is_first_fit = False  # of this process in this run; unknown on a joining worker
        self.follows_own_fit = False
        self.continues_own_model = False
        self._earlier_phases: dict[str, int] = {}  # unknown on a joining worker
        self._directory = directory
        self._id = secrets.token_hex(6)
        model = call.model
        self._fit = _Fit(
            weakref.ref(model),
            weakref.ref(model.optimizer),
            settings,
            initial_epoch=int(call.arguments.get("initial_epoch") or 0),
            epochs=int(call.arguments["epochs"]),
        )
        self._rates = _constant_rates(model)  # the script's, since nothing is loaded yet
        # Now, since a `PyDataset` may choose other samples after each epoch.
        self._data = self._summarize()
        self._validation = self._summarize_validation()

    def describe(self) -> About:
        """Returns what a checkpoint stores."""
        return {
            "id": self._id,
            "data": self._data,
            "validation": self._validation,
            "seeds": job_seeds.first_seeds(),
            "versions": _VERSION,
            "is_first_fit": self._is_first_fit,
            "finished_fits": self._fit.finished_before,
            "earlier_phases": self._earlier_phases,
            "replicas": self._replicas,
            "learning_rates": {"script": self._rates, "saved": _constant_rates(self._call.model)},
        }

    def check(self, about: About, *, is_over: bool) -> None:
        """Raises `CheckpointError` unless a checkpoint is this run's.

        Args:
            about: The checkpoint's metadata.
            is_over: Whether it leaves nothing to train.
        """
        earlier = _earlier_fits.get(self._key(_id_of(about)))
        differing = self._difference_of_data(about)
        if differing and earlier is not None:
            message = _ANOTHER_FIT.format("had other data")
            raise CheckpointError(message, directory=self._directory, difference=differing)
        if differing:
            raise CheckpointError(
                "These checkpoints are from a run on other data. For a new run, use another "
                f"directory. {seeds_advice(self._directory, about)} To continue on the changed "
                "data, pass allow_changes=True.",
                directory=self._directory,
                difference=differing,
            )
        if earlier is not None:
            self._check_continues(earlier, is_over=is_over)
        else:
            self._check_not_of_later_fit(about)
            self._check_earlier_phases(about)
        self._check_within_epochs(about)
        if is_over:
            self._check_same_training(about, compares_model=earlier is None)
        else:
            self._check_rates(about, earlier)

    def _difference_of_data(self, about: About) -> str:
        run = about.get("run", {})
        saved = run.get("data")
        if saved is not None and self._data is not None:
            differing = difference(saved, self._data, in_order=bool(about["place"]["read"]))
            if differing or has_arrays(saved):
                return differing
        if run.get("validation") and self._validation:
            if differing := difference(run["validation"], self._validation, in_order=False):
                return f"in the validation data, {differing}"
        if job_seeds.has_other_draws(run.get("seeds", "")):
            return "the input cannot be compared, and NumPy has drawn other numbers before `fit`"
        return ""

    def _check_continues(self, earlier: _Fit, *, is_over: bool) -> None:
        model = self._call.model
        optimizer = model.optimizer
        is_same_model = earlier.model() is model and earlier.optimizer() is optimizer
        changed = [] if is_same_model else changes(earlier.settings, self._fit.settings)
        if changed:
            message = _ANOTHER_FIT.format("had other settings")
            raise CheckpointError(message, directory=self._directory, changes=changed)
        is_next_part = is_same_model and self._fit.epochs > earlier.epochs
        if is_over and earlier.has_finished and not is_next_part:
            message = _ANOTHER_FIT.format("has finished, so this one would train nothing")
            raise CheckpointError(message, directory=self._directory)

    def _check_not_of_later_fit(self, about: About) -> None:
        """Raises if a restarted script would take a later call's weights for this call's result."""
        if self._fit.epoch_range in about.get("run", {}).get("finished_fits", ()):
            raise CheckpointError(
                "This `fit` has finished before, and a later `fit` of the script has replaced its "
                "checkpoints, so it would end with the wrong weights. If the script does not "
                "evaluate, save or change the model between the two, pass allow_changes=True. "
                "Otherwise skip this call and the code that uses its result. In a new run, give "
                "each `fit` a directory of its own.",
                directory=self._directory,
                initial_epoch=self._fit.initial_epoch,
                epochs=self._fit.epochs,
            )

    def _check_earlier_phases(self, about: About) -> None:
        """Raises if the model has now been trained otherwise before this run began."""
        saved = about.get("run", {}).get("earlier_phases")
        now = self._phases_before(_id_of(about))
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

    def _check_within_epochs(self, about: About) -> None:
        if _place_of(about) > (self._fit.epochs, 0):
            raise CheckpointError(
                "These checkpoints have been trained for more than `epochs`. Raise `epochs`, or "
                "use another directory for a shorter run. To load their weights anyway, pass "
                "allow_changes=True.",
                directory=self._directory,
                epochs=self._fit.epochs,
                finished_epochs=about["place"]["epoch"],
            )

    def _check_same_training(self, about: About, *, compares_model: bool) -> None:
        """Raises if the checkpoint is from a finished run whose script had other settings.

        Nothing would be trained, so the old weights would look like the edited script's result.
        """
        if about.get("run", {}).get("versions") != _VERSION:
            return  # the configs of layers differ between versions
        has_same_size = self._has_same_size(about)
        names = (*_MODEL_SETTINGS, "optimizer") if has_same_size else _MODEL_SETTINGS
        saved = about.get("script", self._fit.settings)
        then, now = (
            _selected(settings, names if compares_model else ())
            for settings in (saved, self._fit.settings)
        )
        saved_size = declared_batch_size(about["order"]) if "order" in about else self._batch_size
        then["fit"] = _fit_settings(saved, saved_size, has_same_size=has_same_size)
        now["fit"] = _fit_settings(
            self._fit.settings, self._batch_size, has_same_size=has_same_size
        )
        if changed := changes(then, now):
            raise CheckpointError(
                "These checkpoints are from a finished run with other settings, so nothing would "
                "be trained with the present ones. To start over, delete them or use another "
                "directory. To load their weights anyway, pass allow_changes=True.",
                directory=self._directory,
                changes=changed,
            )

    def _has_same_size(self, about: About) -> bool:
        """Returns whether the job has the size of that which wrote a checkpoint.

        A script may scale its learning rate, batch size and schedules by that size.
        """
        return bool(
            about["ranks"] == runner_of(self._call.model.distribute_strategy).group.size
            and about["run"].get("replicas", self._replicas) == self._replicas
        )

    def _check_rates(self, about: About, earlier: _Fit | None) -> None:
        """Raises if the script has set a constant learning rate that loading would replace."""
        run = about.get("run", {})
        stored = run.get("learning_rates")
        if not stored or not self._has_same_size(about):
            return
        if earlier is None:
            # A later `fit` of a script begins with whatever rates the one before has left.
            expected = stored.get("script", []) if run.get("is_first_fit") else []
        else:
            is_same = earlier.optimizer() is self._call.model.optimizer
            expected = earlier.final_rates if is_same else []
        saved = stored.get("saved", [])
        if not len(self._rates) == len(expected) == len(saved):
            return
        for rate, before, kept in zip(self._rates, expected, saved, strict=True):
            if not any(math.isclose(rate, other, rel_tol=1e-6) for other in (before, kept)):
                raise CheckpointError(
                    "The script has changed its learning rate, but training would resume with the "
                    "checkpoint's. To change the rate of this run, undo that and add a "
                    "LearningRateScheduler; for a new run, use another directory. To continue "
                    "with the checkpoint's rate, as when the script draws its rate without a seed, "
                    "pass allow_changes=True.",
                    directory=self._directory,
                    changes=changes({"learning_rate": before}, {"learning_rate": rate}),
                )

    def may_be_of_later_fit(self, about: About) -> bool:
        """Returns whether the checkpoint was written after a `fit` like this one had finished.

        Before format 6, only its position can show that.
        """
        finished = about.get("run", {}).get("finished_fits")
        if finished is None:
            return _place_of(about) > (self._fit.epochs, 0)
        return self._fit.epoch_range in finished

    def check_weights(self, about: About) -> None:
        """Raises if loading a checkpoint would undo a change of the model since its last `fit`.

        This is a collective: every rank must call it.
        """
        if not self._compare_with_earlier_fit(about)[1]:
            return
        model = self._call.model
        earlier = _earlier_fits.get(self._key(_id_of(about)))
        before = earlier.final_weights if earlier is not None else {}
        if has_changed(before, model, runner_of(model.distribute_strategy).group):
            raise CheckpointError(
                "The model's weights have changed since the previous `fit` in this directory, and "
                "its checkpoint would replace them. To train the changed weights, give this `fit` "
                "a directory of its own. To discard the change, pass allow_changes=True.",
                directory=self._directory,
            )

    def begin(self, about: About | None) -> None:
        """Continues the run of a checkpoint, or begins a new one."""
        if about is not None:
            self._id = _id_of(about)
            job_seeds.note_resumption()
            self.follows_own_fit, self.continues_own_model = self._compare_with_earlier_fit(about)
            self._earlier_phases = about.get("run", {}).get("earlier_phases", {})
        self._earlier_phases = self._phases_before(self._id) or self._earlier_phases
        earlier = _earlier_fits.get(self._key(self._id))
        self._is_first_fit = earlier is None
        if earlier is not None:
            finished = [earlier.epoch_range] if earlier.has_finished else []
            self._fit.finished_before = earlier.finished_before + finished
        _earlier_fits[self._key(self._id)] = self._fit

    def _compare_with_earlier_fit(self, about: About) -> tuple[bool, bool]:
        """Returns `follows_own_fit` and `continues_own_model`. This is a collective."""
        earlier = _earlier_fits.get(self._key(_id_of(about)))
        follows = is_same_model = False
        if earlier is not None and earlier.has_finished:
            follows = _place_of(about) <= (earlier.epochs, 0)
            is_same_model = earlier.model() is self._call.model
        # A worker that has joined the previous `fit` has no record of it.
        group = runner_of(self._call.model.distribute_strategy).group
        follows, is_same_model = from_chief(group, lambda: (follows, is_same_model))
        return follows, follows and is_same_model

    def note_final_weights(self) -> None:
        """Notes the weights with which this `fit` ends. This is a collective."""
        model = self._call.model
        group = runner_of(model.distribute_strategy).group
        self._fit.final_weights = weight_checksums(model, group)

    def finish(self) -> None:
        self._fit.has_finished = True
        self._fit.final_rates = _constant_rates(self._call.model)

    def _key(self, run: str) -> tuple[str, str]:
        return os.path.realpath(self._directory), run

    def _summarize(self) -> list[Part] | None:
        """Returns a summary of the training data; None on a rank that cannot become rank 0.

        Per-rank data gives None too, since it depends on the number of ranks.
        """
        arguments = self._call.arguments
        runner = runner_of(self._call.model.distribute_strategy)
        is_own = is_per_rank(arguments.get("x")) or runner.sync.has_client_data
        if is_own or not runner.group.global_world.may_be_chief:
            return None
        return summarize(arguments)

    def _summarize_validation(self) -> list[Part]:
        """Returns a summary of the validation data, to detect that the data was split differently.

        It is empty if the summary of the training data has arrays, which show that already.
        """
        data = self._call.arguments.get("validation_data")
        world = runner_of(self._call.model.distribute_strategy).group.global_world
        if has_arrays(self._data or ()) or is_per_rank(data) or not world.may_be_chief:
            return []
        return summarize_validation(data)


def seeds_advice(directory: str, about: About) -> str:
    """Says how a script gets the random numbers of the run that has written a checkpoint."""
    if not about.get("run", {}).get("seeds") or os.environ.get(job_seeds.VARIABLE) == directory:
        return "A split or shuffle that draws from a generator of its own needs a seed."
    return (
        "If the script splits or shuffles its data without a seed, start it with "
        f"{job_seeds.VARIABLE}={shlex.quote(directory)} in its environment, which repeats the "
        "random numbers of that run."
    )


def _constant_rates(model: keras.Model) -> list[float]:
    """Returns the learning rates that are variables, and so are replaced by a checkpoint's."""
    optimizers = [leaf for optimizer in optimizers_of(model) for leaf in leaves(optimizer)]
    return [current_learning_rate(one) for one in optimizers if has_rate_variable(one)]


def _fit_settings(script: About, batch_size: int | None, *, has_same_size: bool) -> About:
    """Returns the arguments of `fit` that decide the weights, from a script's settings."""
    arguments = script.get("fit", {})
    settings = _selected(arguments, _FIT_SETTINGS)
    if not has_same_size:
        return settings
    savers = [
        type(callback).__name__ for callback in fit_callbacks() if hasattr(callback, "save_now")
    ]
    return settings | {
        "batch_size": array_batch_size(None, batch_size, None),  # or Keras's default
        "steps_per_epoch": arguments.get("steps_per_epoch"),
        "callbacks": [
            callback
            for callback in arguments.get(_CALLBACKS, ())
            if (callback["class"] if isinstance(callback, dict) else callback)
            not in (*_OBSERVERS, *savers)
        ],
    }


def declared_batch_size(order: About) -> int | None:
    """Returns the batch size in a description of the input; of per-rank data, that of rank 0."""
    per_rank = order.get("per_rank")
    size: int | None = (per_rank[0] if per_rank else order)["batch_size"]
    return size


def _selected(settings: About, names: Iterable[str]) -> About:
    return {name: settings.get(name) for name in names}


def _place_of(about: About) -> tuple[int, int]:
    return about["place"]["epoch"], about["place"]["step"]


def _id_of(about: About) -> str:
    """Returns the id of a run; before format 6, runs had none."""
    return str(about.get("run", {}).get("id", "0"))
