"""Checks that a checkpoint belongs to the running `fit`, and was trained on the same data."""

from __future__ import annotations

import math
import os
import secrets
import shlex
from collections.abc import Iterable

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.variables import first_copy, optimizers_of, read_copy
from tfdist.callbacks._parts.fit_sequence import ANOTHER_FIT, Fit, FitSequence, id_of, place_of
from tfdist.cluster.settings import changes
from tfdist.data.checks.summary import difference, has_arrays, Part, summarize, summarize_validation
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.errors import CheckpointError
from tfdist.integration.fit.loop import fit_callbacks
from tfdist.integration.fit.ramped_input import array_batch_size
from tfdist.state import job_seeds
from tfdist.state.checkpoint_file import About
from tfdist.step.runner import runner_of

_VERSION = f"{tf.__version__} {getattr(keras, '__version__', '')}"
_MODEL_SETTINGS = ("layers", "loss", "loss_weights")
_FIT_SETTINGS = ("class_weight", "shuffle")
_CALLBACKS = "callbacks that steer training"
# All ranks need them, but the weights of a finished run do not depend on them.
_OBSERVERS = ("CheckpointAndResume", "NoiseScaleMonitor", "TerminateOnNaN")


class RunIdentity:
    """Identifies a training run by a random id, a summary of its data, and its seeds.

    A `fit` that resumes from a checkpoint keeps the id of that checkpoint's run.

    Attributes:
        fits: How this `fit` relates to the script's other calls.
    """

    def __init__(
        self, call: Call, directory: str, settings: dict[str, object], batch_size: int | None
    ) -> None:
        self._call = call
        self._batch_size = batch_size
        self._replicas = runner_of(call.model.distribute_strategy).group.global_world.num_replicas
        self._settings = settings
        self.fits = FitSequence(call, directory, settings)
        self._directory = directory
        self._id = secrets.token_hex(6)
        self._rates = _constant_rates(call.model)  # the script's, since nothing is loaded yet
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
            **self.fits.describe(),
            "replicas": self._replicas,
            "learning_rates": {
                **self.fits.rates_of_script,
                "saved": _constant_rates(self._call.model),
            },
        }

    def check(self, about: About, *, is_over: bool) -> None:
        """Raises `CheckpointError` unless a checkpoint is this run's.

        Args:
            about: The checkpoint's metadata.
            is_over: Whether it leaves nothing to train.
        """
        earlier = self.fits.earlier(about)
        differing = self._difference_of_data(about)
        if differing and earlier is not None:
            message = ANOTHER_FIT.format("had other data")
            raise CheckpointError(message, directory=self._directory, difference=differing)
        if differing:
            raise CheckpointError(
                "These checkpoints are from a run on other data. For a new run, use another "
                f"directory. {seeds_advice(self._directory, about)} To continue on the changed "
                "data, pass allow_changes=True.",
                directory=self._directory,
                difference=differing,
            )
        self.fits.check(about, is_over=is_over)
        self._check_within_epochs(about)
        if is_over:
            self._check_same_training(about, compares_model=earlier is None)
        elif not self.fits.needs_no_checkpoint:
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

    def _check_within_epochs(self, about: About) -> None:
        epochs = int(self._call.arguments["epochs"])
        if place_of(about) > (epochs, 0):
            raise CheckpointError(
                "These checkpoints have been trained for more than `epochs`. Raise `epochs`, or "
                "use another directory for a shorter run. To load their weights anyway, pass "
                "allow_changes=True.",
                directory=self._directory,
                epochs=epochs,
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
        saved = about.get("script", self._settings)
        then, now = (
            _selected(settings, names if compares_model else ())
            for settings in (saved, self._settings)
        )
        saved_size = declared_batch_size(about["order"]) if "order" in about else self._batch_size
        then["fit"] = _fit_settings(saved, saved_size, has_same_size=has_same_size)
        now["fit"] = _fit_settings(self._settings, self._batch_size, has_same_size=has_same_size)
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

    def _check_rates(self, about: About, earlier: Fit | None) -> None:
        """Raises if the script has set a constant learning rate that loading would replace."""
        stored = about.get("run", {}).get("learning_rates")
        if not stored or not self._has_same_size(about):
            return
        if earlier is None:
            # The restarted script may skip the calls before that which wrote the checkpoint.
            accepted = [stored.get("first", []), stored.get("script", [])]
        elif earlier.optimizer() is self._call.model.optimizer:
            accepted = [list(map(float, earlier.final_rates))]
        else:
            return  # the settings of a new optimizer are compared
        accepted.append(stored.get("saved", []))
        if any(len(rates) != len(self._rates) for rates in accepted):
            return
        for rate, before, *others in zip(self._rates, *accepted, strict=True):
            if not any(math.isclose(rate, other, rel_tol=1e-6) for other in (before, *others)):
                raise CheckpointError(
                    "The script has changed its learning rate, but training would resume with the "
                    "checkpoint's. To change the rate of this run, undo that and add a "
                    "LearningRateScheduler; for a new run, use another directory. To continue "
                    "with the checkpoint's rate, as when the script draws its rate without a seed, "
                    "pass allow_changes=True.",
                    directory=self._directory,
                    changes=changes({"learning_rate": before}, {"learning_rate": rate}),
                )

    def begin(self, about: About | None) -> None:
        """Continues the run of a checkpoint, or begins a new one. This is a collective."""
        if about is not None:
            self._id = id_of(about)
            job_seeds.note_resumption()
        self._id = self.fits.begin(self._id, about, self._rates)

    def finish(self, finished_epochs: int) -> None:
        self.note_final_rates()
        self.fits.finish(finished_epochs)

    def note_final_rates(self) -> None:
        """Notes the rates with which this `fit` ends, also by an error."""
        # They stay tensors, since a GPU may still be waiting for a rank that has failed.
        self.fits.note_final_rates(_rate_tensors(self._call.model))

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
    return list(map(float, _rate_tensors(model)))


def _rate_tensors(model: keras.Model) -> list[tf.Tensor]:
    """Returns the learning rates that are variables, and so are replaced by a checkpoint's."""
    optimizers = [leaf for optimizer in optimizers_of(model) for leaf in leaves(optimizer)]
    variables = [rate_variable(one) for one in optimizers if has_rate_variable(one)]
    return [read_copy(first_copy(variable)) for variable in variables]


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
