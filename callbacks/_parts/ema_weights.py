"""Keeps the values that Keras overwrites when a `fit` with `use_ema=True` ends.

A resumed run needs these values to continue training. EMA is the exponential moving average of the
weights.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable

from tfdist._compat.keras_version import keras
from tfdist._compat.locations import ema_swap_classes
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import group_of
from tfdist.integration.fit.loop import fit_callbacks
from tfdist.state.checkpoint_file import Shard
from tfdist.state.placement import placement_of
from tfdist.state.training_state import shard_of, training_variables


class EmaWeights:
    """The trained weights, from the end of an epoch until the next one begins.

    Before `on_train_end`, Keras replaces the weights by their moving averages. `SwapEMAWeights`
    swaps the weights with the averages, and overwrites the averages' variables in the last epoch. A
    checkpoint holds the values from before these changes, and rerunning a finished `fit` makes the
    changes again.

    Attributes:
        shards: The values to save in place of the current ones, by checkpoint key.
    """

    def __init__(self, model: keras.Model) -> None:
        self._model = model
        self.shards: dict[str, Shard] = {}
        self._swaps = ema_swaps()
        for swap in self._swaps:
            finalize = swap._finalize_ema_values
            swap._finalize_ema_values = functools.partial(self._keep_averages, finalize)

    def keep_weights(self) -> None:
        """Holds the weights without a copy; every rank must call it, after all `on_epoch_end`."""
        if uses_ema(self._model):
            self.shards |= shards_by_key(self._model, self._model.trainable_weights)

    def close(self) -> None:
        """Removes the hook that this object has added to each `SwapEMAWeights` callback."""
        for swap in self._swaps:
            vars(swap).pop("_finalize_ema_values", None)

    def _keep_averages(self, finalize: Callable[[], None]) -> None:
        for inner in nested(self._model.optimizer):
            averages = getattr(inner, "_model_variables_moving_average", ())
            self.shards |= shards_by_key(self._model, averages)
        finalize()


def uses_ema(model: keras.Model) -> bool:
    """Returns whether the model's optimizer keeps moving averages of the weights."""
    return any(getattr(inner, "use_ema", False) for inner in nested(model.optimizer))


def ema_swaps() -> list[keras.callbacks.Callback]:
    """Returns the `SwapEMAWeights` callbacks of the running `fit`."""
    return [callback for callback in fit_callbacks() if isinstance(callback, ema_swap_classes())]


def shards_by_key(model: keras.Model, variables: Iterable[keras.Variable]) -> dict[str, Shard]:
    """Returns this rank's shards of some variables, by checkpoint key. Every rank must call it."""
    wanted = {id(unwrap(variable)) for variable in variables if variable is not None}
    shards = {}
    for index, variable in enumerate(training_variables(model)):
        if id(variable) in wanted:
            shard = shard_of(variable, group_of(model.distribute_strategy))
            key = f"{placement_of(variable).key}{index}"
            shards[key] = shard._replace(must_be_finite=variable.dtype.is_floating)
    return shards
