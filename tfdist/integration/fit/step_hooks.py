"""What happens between the epochs of a `fit`, and between its steps if ranks step apart."""

import contextlib
from collections.abc import Iterator
from typing import Any

from tfdist._compat.calls import current_call
from tfdist.comm.process_group import is_ours
from tfdist.step.runner import runner_of


class BetweenSteps:
    """A part of what hands out steps: tells the strategy where a `fit` is."""

    def telling(self: Any, steps: Iterator[Any]) -> Iterator[Any]:
        """The steps of an epoch, of which the strategy hears when callbacks know that it begins.

        If ranks do not exchange in every step, it hears of each before and after, but not of its end if a callback ends the epoch.
        """
        model = self._fitted_model()
        if model is None:
            yield from steps
            return
        runner = runner_of(model.distribute_strategy)
        if is_ours(model.distribute_strategy) and not runner.sync.has_local_steps:
            runner.compare_weights(model)
        num_steps = runner.sync.begin_epoch(model)  # it may be this rank's own
        if num_steps is not None:
            self.set_steps(num_steps)
        for step in steps:
            runner.sync.begin_steps(model)
            yield step
            runner.sync.end_steps()

    @contextlib.contextmanager
    def catch_stop_iteration(self: Any) -> Iterator[None]:
        """As Keras's, which is around all steps of an epoch; metrics are read after it."""
        with super().catch_stop_iteration():  # type: ignore[misc]
            yield
        model = self._fitted_model()
        if model is not None:
            runner_of(model.distribute_strategy).sync.end_epoch()
            getattr(model, "tfdist_end_epoch", lambda: None)()  # a pipeline's

    def _fitted_model(self) -> Any:
        """The model that is trained; None in `evaluate` and `predict`."""
        call = current_call()
        return call.model if call is not None and call.method == "fit" and call.epochs is self else None
