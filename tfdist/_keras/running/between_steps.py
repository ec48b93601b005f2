"""What happens between the epochs of a `fit`, and between its steps if ranks step apart."""

import contextlib
from collections.abc import Iterator
from typing import Any

from tfdist._keras.running.calls import current_call


class BetweenSteps:
    """A part of what hands out steps: tells the strategy where a `fit` is."""

    def telling(self: Any, steps: Iterator[Any]) -> Iterator[Any]:
        """The steps of an epoch, of which the strategy hears when callbacks know that it begins.

        If ranks do not exchange in every step, it hears of each before and after, but not of its end if a callback ends the epoch.
        """
        model, apart = self._model_and_apart()
        if apart is None:
            if model is not None:
                getattr(model.distribute_strategy.extended, "compare_weights", lambda model: None)(model)
            yield from steps
            return
        num_steps = apart.begin_epoch(model)  # it may be this rank's own
        if num_steps is not None:
            self.set_steps(num_steps)
        for step in steps:
            apart.begin_steps(model)
            yield step
            apart.end_steps()

    @contextlib.contextmanager
    def catch_stop_iteration(self: Any) -> Iterator[None]:
        """As Keras's, which is around all steps of an epoch; metrics are read after it."""
        with super().catch_stop_iteration():  # type: ignore[misc]
            yield
        model, apart = self._model_and_apart()
        if apart is not None:
            apart.end_epoch()
        getattr(model, "tfdist_end_epoch", lambda: None)()  # a pipeline's

    def _model_and_apart(self) -> tuple[Any, Any]:
        """The model that is fitted, and what knows of ranks that step apart; None in `evaluate` and `predict`."""
        call = current_call()
        if call is None or call.method != "fit" or call.epochs is not self:
            return None, None
        return call.model, getattr(call.model.distribute_strategy.extended, "apart", None)
