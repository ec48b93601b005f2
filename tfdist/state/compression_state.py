"""The reducer state of gradient compression, for each model."""

from __future__ import annotations

import weakref
from collections.abc import Mapping

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.state.placement import PARTIAL, REPLICATED


class CompressionState:
    """Finds the reducer state of a step, and saves it in checkpoints."""

    has_local_state = False

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._by_model: weakref.WeakKeyDictionary[keras.Model, ReducerState] = weakref.WeakKeyDictionary()
        self._default = ReducerState()

    def current(self, variable: tf.Variable | None = None) -> ReducerState:
        """The state of the running model; in a custom training loop, that of the first variable whose gradient is reduced."""
        call = current_call()
        if call:
            return self._by_model.setdefault(call.model, ReducerState())
        return self._default if variable is None else vars(variable).setdefault("tfdist_reducer_state", ReducerState())

    def state_dict(self, model: keras.Model) -> dict[str, np.ndarray]:
        """Arrays by name; residuals are stacked by rank. All ranks must call it."""
        variables = self._by_model.setdefault(model, ReducerState()).variables
        found = {name: (PARTIAL if is_residual else REPLICATED, value) for name, (value, is_residual) in variables.items()}
        return {f"kept {kind.key} {name}": kind.save(value, self._group) for name, (kind, value) in found.items()}

    def load_state_dict(self, model: keras.Model, state: Mapping[str, np.ndarray]) -> None:
        """Loads what `state_dict` returned, on any number of ranks."""
        values = {}
        for key in (key for key in state if key.startswith("kept ")):
            _, kind, name = key.split(" ", 2)
            saved = state[key]
            values[name] = saved[self._group.rank :: self._group.size].sum(0).astype(saved.dtype) if kind == PARTIAL.key else saved
        self._by_model.setdefault(model, ReducerState()).restore(values)
