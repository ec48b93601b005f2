"""The reducer state of gradient compression, for each model."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.reducers.reducer_state import is_local, ReducerState
from tfdist.comm.serialization import dumps, loads
from tfdist.state.checkpoint_file import Shard
from tfdist.state.placement import PARTIAL, REPLICATED

RESIDUAL_PREFIX = f"kept {PARTIAL.key} "
_LOCAL_ROWS = f"{RESIDUAL_PREFIX}local"
_LOCAL_LENGTHS = "local reducer state bytes"


class _ResidualInfo(Record):
    """The compression residuals that are kept with a variable."""

    reducer_state = Field[ReducerState](factory=ReducerState)


class CompressionState:
    """Finds the reducer state of a step, and saves it in checkpoints.

    Attributes:
        loaded_residuals: The names of the residuals that checkpoints have held.
    """

    has_local_state = False

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._by_model: weakref.WeakKeyDictionary[keras.Model, ReducerState] = (
            weakref.WeakKeyDictionary()
        )
        self._default = ReducerState()
        self.loaded_residuals: set[str] = set()

    def of_model(self, model: keras.Model) -> ReducerState:
        return self._by_model.setdefault(model, ReducerState())

    def keep_only(self, model: keras.Model) -> None:
        """Forgets the state of other models, whose steps must be traced again."""
        self._by_model = weakref.WeakKeyDictionary({model: self.of_model(model)})

    def current(self, variable: tf.Variable | None = None) -> ReducerState:
        """Returns the reducer state of the model whose Keras method is running.

        A custom training loop has no such model. Its state is kept with `variable`, the first
        variable whose gradient is reduced.
        """
        call = current_call()
        if call:
            return self.of_model(call.model)
        if variable is None:
            return self._default
        return _ResidualInfo(variable).reducer_state

    def state_dict(self, model: keras.Model) -> dict[str, Shard]:
        """Returns a model's compression state by checkpoint key; residuals are stacked by rank."""
        state = {}
        local = {}
        for name, (variable, is_residual) in self.of_model(model).variables.items():
            if is_local(name):
                local[name] = variable.numpy()
            elif is_residual:
                state[RESIDUAL_PREFIX + name] = Shard.row(
                    PARTIAL.read_local(variable), self._group.rank, self._group.size
                )
            else:
                state[f"kept {REPLICATED.key} {name}"] = Shard.whole(
                    REPLICATED.read_local(variable)
                )
        # Names and shapes differ by rank, so each rank's row is one serialized dictionary.
        if self._group.compresses:
            data = dumps(local) if local else b""
            lengths = self._group.all_gather_stacked(
                np.array([len(data)]), "save residuals"
            ).ravel()
            if lengths.any():
                row = np.frombuffer(data.ljust(lengths.max()), np.uint8)
                state |= {
                    _LOCAL_ROWS: Shard.row(row, self._group.rank, self._group.size),
                    _LOCAL_LENGTHS: Shard.whole(lengths),
                }
        return state

    def load_state_dict(self, model: keras.Model, state: Mapping[str, np.ndarray]) -> None:
        """Loads what `state_dict` has saved.

        `StateStore` has already summed the saved residuals that this rank takes over.
        """
        values = {
            key.split(" ", 2)[2]: saved
            for key, saved in state.items()
            if key.startswith("kept ") and key != _LOCAL_ROWS
        }
        lengths = state.get(_LOCAL_LENGTHS, np.empty(0))
        # If the number of ranks has changed, the per-rank values start at zero.
        if len(lengths) == self._group.size and lengths[self._group.rank]:
            values |= cast(
                dict[str, np.ndarray],
                loads(state[_LOCAL_ROWS][: lengths[self._group.rank]].tobytes()),
            )
        self.loaded_residuals |= {
            key.removeprefix(RESIDUAL_PREFIX) for key in state if key.startswith(RESIDUAL_PREFIX)
        }
        self.of_model(model).restore(values)
