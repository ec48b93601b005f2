"""Steps of Keras 3 that are done again when a rank was lost in them."""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

from tfdist._compat.calls import current_call

_KINDS = ("train", "test", "predict")


def wrap_steps(model: Any, elasticity: Any) -> None:
    """Lets each of a model's step functions be repeated when a rank is lost in it."""
    for kind in _KINDS:
        function = getattr(model, f"{kind}_function", None)
        if function is not None and not isinstance(function, ReplayableStep):
            setattr(model, f"{kind}_function", ReplayableStep(model, kind, function, elasticity))


class ReplayableStep:
    """A model's `train_function`, or another one of `_KINDS`, for a batch that is held until the step is over."""

    def __init__(self, model: Any, kind: str, function: Callable[[Any], Any], elasticity: Any) -> None:
        self._model, self._kind, self._function, self._elasticity = model, kind, function, elasticity
        self._traced = elasticity.traced

    def __call__(self, given: Any) -> Any:
        # A list can be read again, and Keras runs it eagerly; Keras 3.15 would hand an iterator to a `tf.function`.
        batches = given if isinstance(given, list | tuple) else list(itertools.islice(given, 1))
        call = current_call()
        trains = self._kind == "train" and call is not None and call.method == "fit"
        return self._elasticity.repeat(lambda: self._step(batches), self._model, trains=trains)

    def _step(self, batches: Sequence[object]) -> object:
        if not batches:
            raise StopIteration
        return self._now()(batches)

    def _now(self) -> Callable[[Any], Any]:
        """Keras's function, made anew where the numbers of ranks are built into its graph."""
        if self._traced != self._elasticity.traced:
            self._traced = self._elasticity.traced
            getattr(self._model, f"make_{self._kind}_function")(force=True)
            self._function = getattr(self._model, f"{self._kind}_function")
            setattr(self._model, f"{self._kind}_function", self)
        return self._function
