"""Brings the script of a joining worker to the `fit` that the job is in."""

from __future__ import annotations

import abc
from collections.abc import Callable
from typing import cast

from tfdist._compat.keras_version import keras
from tfdist.comm.backends.membership import Membership
from tfdist.comm.serialization import dumps, loads
from tfdist.elastic.published import Published
from tfdist.state import job_seeds
from tfdist.state.seeds import get_seed_state, set_seed_state
from tfdist.step.components import Recovery


class ScriptProgress(Recovery, abc.ABC):
    """Publishes the job's seeds, settings and decisions, and adopts them on a joining worker.

    Attributes:
        skips_fit: Whether this joining worker skips the current `fit`, which the job has finished.
        num_retraces: How often step functions had to be traced again.
    """

    def __init__(self, members: Membership) -> None:
        self.members = members
        self._published = Published(members)
        self.skips_fit = False
        self.num_retraces = 0
        self._earlier_size = 0
        self._num_fits = 0
        self._num_shared = 0
        self._prepared = 0
        self._prepared_by_others = 0

    @property
    def is_joining(self) -> bool:
        return self.members.is_joining

    @property
    def earlier_size(self) -> int:
        return self._earlier_size

    @property
    @abc.abstractmethod
    def size(self) -> int:
        """The current number of ranks."""

    @abc.abstractmethod
    def join(self, model: keras.Model) -> None:
        """Joins the running job, and loads the job's variables into `model`."""

    def share(self, message: bytes) -> bytes:
        self._num_shared += 1
        return self._published.share(f"decision {self._num_shared}", message)

    def share_start(self) -> None:
        """Publishes the job's initial random seeds; a joining worker adopts them first."""
        if self.is_joining:
            set_seed_state(self._published.ask("start"))
        self._published.publish("start", get_seed_state())
        first_seeds = self._published.share("seeds", job_seeds.first_seeds().encode())
        if self.is_joining:  # it may become rank 0, and save them
            job_seeds.set_first_seeds(first_seeds.decode())
        self._earlier_size = int(self._published.share("first size", b"%d" % self.size))

    def compare_settings(self, settings: Callable[[], dict[str, object]]) -> None:
        compares = self.is_joining and not self.skips_fit
        self._published.publish_settings(
            f"settings of fit {self._num_fits}", settings(), compares=compares
        )

    def is_prepared(self) -> bool:
        self._prepared += 1
        return self._prepared <= self._prepared_by_others

    def share_fit_end(
        self,
        position: tuple[object, ...] = (),
        resume: Callable[..., None] = lambda *position: None,
    ) -> None:
        """Publishes the position at which a `fit` has ended.

        A joining worker that has skipped this `fit` instead fetches the job's position, and passes
        it to `resume`.
        """
        name = f"end of fit {self._num_fits}"
        if not self.skips_fit:
            message = dumps((position, get_seed_state(), self.size))
            self._published.publish(name, message, replaces=False)
            return
        position, seeds, self._earlier_size = cast(
            tuple[tuple[object, ...], bytes, int], loads(self._published.share(name, b""))
        )
        if position:
            resume(*position)
        set_seed_state(seeds)  # last, since a user may shuffle when an epoch ends

    def on_fit_ready(self, arguments: dict[str, object]) -> None:
        """Publishes the number and seeds of this `fit`.

        A joining worker first adopts the job's seeds. If the job has already finished this `fit`,
        the worker instead changes `arguments` so that no epoch runs.
        """
        self.share_fit_end()  # if an error has ended the previous one
        self._num_fits += 1
        self.end_fit()
        if self.is_joining:
            number, seeds = cast(tuple[int, bytes], loads(self._published.ask("fit")))
            self.skips_fit = number > self._num_fits
            if not self.skips_fit:
                set_seed_state(seeds)
        self._published.publish("fit", dumps((self._num_fits, get_seed_state())))
        if self.skips_fit:
            arguments["epochs"] = arguments.get("initial_epoch", 0)

    def end_fit(self) -> None:
        """Resets the count of prepared datasets."""
        self._prepared = 0
        self._prepared_by_others = 0
        self.skips_fit = False
