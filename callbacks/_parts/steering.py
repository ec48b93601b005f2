"""What callbacks that change how a model is trained have in common."""

import inspect
from typing import Any

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.integration.fit.model_methods import patch_model_methods


class Steering(keras.callbacks.Callback):
    """A callback that must be on every rank, with the same arguments."""

    is_replicated = True  # a worker that joins receives its numbers

    steers = True

    def __init__(self) -> None:
        super().__init__()
        self._epoch = 0
        patch_model_methods()

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        self._epoch = epoch

    def get_config(self) -> dict[str, Any]:
        """The arguments that are kept under their names, or these after an underscore; ranks compare them."""
        kept = vars(self)
        names = {name: name if name in kept else f"_{name}" for name in inspect.signature(type(self)).parameters}
        return {name: kept[attribute] for name, attribute in names.items() if attribute in kept}

    def get_state(self) -> dict[str, Any]:
        """What a checkpoint keeps of this callback."""
        return {}

    def set_state(self, state: dict[str, Any]) -> None:
        """Goes on from what `get_state` returned."""

    def place_of_update(self, batch: int) -> float:
        """Where the next update is, in epochs: at the first of the batches whose gradients it adds up."""
        steps = self.params.get("steps")
        if not steps:
            raise ValueError(
                "What changes within an epoch needs the number of its steps, which this dataset does not tell. Give "
                f"fit(steps_per_epoch=...). Received: steps={steps}."
            )
        waiting, _ = batches_of_update(self.model.optimizer)
        return max(0.0, self._epoch + (batch - waiting) / steps)
