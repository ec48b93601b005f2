"""Tells whether a checkpoint belongs to the running `fit`, and not to another or to other data."""

from __future__ import annotations

import dataclasses
import functools
import os
import secrets
import shlex
import weakref
from collections.abc import Callable

from tfdist._compat.calls import Call
from tfdist.cluster.settings import changes
from tfdist.data.checks.summary import difference, Part, summarize
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.errors import CheckpointError
from tfdist.state import job_seeds
from tfdist.state.checkpoint_file import About
from tfdist.step.runner import runner_of

_ANOTHER_FIT = (
    "Another `fit` of this process has used these checkpoints, and {}. Give each `fit` a directory "
    "of its own. To continue that run on purpose, pass allow_changes=True."
)


@dataclasses.dataclass
class _Fit:
    """A `fit` of this process that has loaded or written a run's checkpoints."""

    model: Callable[[], object]
    optimizer: Callable[[], object]
    settings: dict[str, object]
    epochs: int
    has_finished: bool = False


# The last one for each directory and run. In one process, a change cannot come from an edit of the
# script, so it shows another `fit`.
_earlier_fits: dict[tuple[str, str], _Fit] = {}


class RunIdentity:
    """The run of a `fit`: a random id, which resuming keeps, with its data and its seeds."""

    def __init__(self, call: Call, directory: str, settings: dict[str, object]) -> None:
        self._call = call
        self._directory = directory
        self._id = secrets.token_hex(6)
        model = call.model
        self._fit = _Fit(
            weakref.ref(model), weakref.ref(model.optimizer), settings, call.arguments["epochs"]
        )

    def describe(self) -> About:
        """Returns what a checkpoint stores."""
        return {"id": self._id, "data": self._data, "seeds": job_seeds.first_seeds()}

    def check(self, about: About, *, is_over: bool) -> None:
        """Raises `CheckpointError` unless a checkpoint is this run's.

        Args:
            about: The checkpoint's metadata.
            is_over: Whether it leaves nothing to train.
        """
        saved = about.get("run", {}).get("data")
        if saved is not None and self._data is not None:
            if differing := difference(saved, self._data, in_order=bool(about["place"]["read"])):
                raise CheckpointError(
                    "These checkpoints are from a run on other data. For a new run, use another "
                    f"directory. {seeds_advice(self._directory, about)} To continue on the changed "
                    "data, pass allow_changes=True.",
                    directory=self._directory,
                    difference=differing,
                )

        earlier = _earlier_fits.get(self._key(_id_of(about)))
        if earlier is None:
            return
        model = self._call.model
        is_same_model = earlier.model() is model and earlier.optimizer() is model.optimizer
        changed = [] if is_same_model else changes(earlier.settings, self._fit.settings)
        if changed:
            message = _ANOTHER_FIT.format("had other settings")
            raise CheckpointError(message, directory=self._directory, changes=changed)
        is_next_part = is_same_model and self._fit.epochs > earlier.epochs
        if is_over and earlier.has_finished and not is_next_part:
            message = _ANOTHER_FIT.format("has finished, so this one would train nothing")
            raise CheckpointError(message, directory=self._directory)

    def begin(self, about: About | None) -> None:
        """Continues the run of a checkpoint, or begins a new one."""
        if about is not None:
            self._id = _id_of(about)
        _earlier_fits[self._key(self._id)] = self._fit

    def finish(self) -> None:
        self._fit.has_finished = True

    def _key(self, run: str) -> tuple[str, str]:
        return os.path.realpath(self._directory), run

    @functools.cached_property
    def _data(self) -> list[Part] | None:
        """The summary; None for a rank's own data, which depends on the number of ranks."""
        arguments = self._call.arguments
        sync = runner_of(self._call.model.distribute_strategy).sync
        if is_per_rank(arguments.get("x")) or sync.has_client_data:
            return None
        return summarize(arguments)


def seeds_advice(directory: str, about: About) -> str:
    """Says how a script gets the random numbers of the run that has written a checkpoint."""
    if not about.get("run", {}).get("seeds") or os.environ.get(job_seeds.VARIABLE) == directory:
        return "A split or shuffle that draws from a generator of its own needs a seed."
    return (
        "If the script splits or shuffles its data without a seed, start it with "
        f"{job_seeds.VARIABLE}={shlex.quote(directory)} in its environment, which repeats the "
        "random numbers of that run."
    )


def _id_of(about: About) -> str:
    """Returns the id of a run; before format 6, runs had none."""
    return str(about.get("run", {}).get("id", "0"))
