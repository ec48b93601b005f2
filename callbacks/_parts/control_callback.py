"""The base class of callbacks that control training."""

from __future__ import annotations

import inspect
from typing import Any

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.arguments import check_known
from tfdist.errors import UnsupportedError
from tfdist.integration.fit.loop import first_epoch
from tfdist.integration.fit.model_methods import patch_model_methods
from tfdist.step.runner import runner_of


class ControlCallback(keras.callbacks.Callback):
    """A callback that affects training, and so must run on every rank with the same arguments."""

    is_replicated = True  # a joining worker receives its scalar attributes
    steers = True
    _counts_updates = False
    _last_optimizer: keras.optimizers.Optimizer | None = None

    def __init__(self) -> None:
        super().__init__()
        self._epoch = 0
        patch_model_methods()

    def _set_unit(self, unit: str) -> None:
        check_known("unit", unit, ("epoch", "step"))
        self._counts_updates = unit == "step"

    def _check_unit(self) -> None:
        if self._counts_updates and runner_of(self.model.distribute_strategy).sync.has_client_data:
            raise UnsupportedError(
                "Each federated client counts its updates from 0. Give the schedule in epochs, "
                "which are rounds, with StepDecay or keras.callbacks.LearningRateScheduler.",
                unit="step",
            )

    def _continues_last_fit(self) -> bool:
        """Returns whether a `fit` begins at the next epoch, and with the same optimizer."""
        if self._last_optimizer not in (None, self.model.optimizer):
            return False
        return current_call() is not None and first_epoch() == self._epoch + 1

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        self._epoch = epoch
        self._last_optimizer = getattr(self.model, "optimizer", None)

    def get_config(self) -> dict[str, object]:
        """Returns the constructor's arguments, which the ranks compare.

        An argument `x` is read from the attribute `x` or `_x`, and left out if neither exists.
        """
        attributes = vars(self)
        config = {}
        for name in inspect.signature(type(self)).parameters:
            if name in attributes:
                config[name] = attributes[name]
            elif f"_{name}" in attributes:
                config[name] = attributes[f"_{name}"]
        if self._counts_updates:  # the default is left out, as in older checkpoints
            config["unit"] = "step"
        return config

    def get_state(self) -> dict[str, object]:
        """Returns the state to save in a checkpoint."""
        return {}

    def set_state(self, state: dict[str, Any]) -> None:
        """Restores the result of `get_state`."""

    def place_of_update(self, batch: int) -> float:
        """Returns the position, in epochs, of the first batch of the update that `batch` is in.

        For example, 2.5 is the middle of the third epoch. Batches whose gradients are accumulated
        into one update get the same position.
        """
        steps = self.params.get("steps")
        if not steps:
            raise UnsupportedError(
                "A schedule in epochs needs the length of the data, which is unknown. Give it in "
                'updates, as in LearningRateWarmup(500, unit="step"), or declare the number of '
                "batches with `dataset.apply(tf.data.experimental.assert_cardinality(...))`; "
                "with BatchSizeRamp, that of the samples, before `rampable`. Endless data needs "
                "`steps_per_epoch`.",
                steps=steps,
            )
        accumulated, _ = batches_of_update(self.model.optimizer)
        return max(0.0, self._epoch + (batch - accumulated) / steps)
