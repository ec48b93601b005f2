"""What compressed sums keep, for each model."""

import weakref
from collections.abc import Mapping
from typing import Any

import numpy as np

from tfdist._compat.calls import current_call
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.state.placement import PARTIAL, REPLICATED


class CompressionState:
    """Finds what compressors keep of the sums of a step, and saves it with the model."""

    has_local_state = False

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._by_model: weakref.WeakKeyDictionary[Any, ReducerState] = weakref.WeakKeyDictionary()
        self.outside = ReducerState()

    def current(self, variable: Any = None) -> ReducerState:
        """That of the model which runs; outside of Keras's methods, that of the first variable whose gradient is summed."""
        call = current_call()
        if call:
            return self._by_model.setdefault(call.model, ReducerState())
        return self.outside if variable is None else vars(variable).setdefault("tfdist_reducer_state", ReducerState())

    def state_dict(self, model: Any) -> dict[str, np.ndarray]:
        """Arrays by name, with a row for each rank where each has its own; all ranks must call it."""
        variables = self._by_model.setdefault(model, ReducerState()).variables
        found = {name: (PARTIAL if is_rest else REPLICATED, value) for name, (value, is_rest) in variables.items()}
        return {f"kept {kind.key} {name}": kind.save(value, self._group) for name, (kind, value) in found.items()}

    def load_state_dict(self, model: Any, state: Mapping[str, np.ndarray]) -> None:
        """Goes on from what `state_dict` returned, on whatever number of ranks."""
        values = {}
        for key in (key for key in state if key.startswith("kept ")):
            _, kind, name = key.split(" ", 2)
            saved = state[key]
            values[name] = saved[self._group.rank :: self._group.size].sum(0).astype(saved.dtype) if kind == PARTIAL.key else saved
        self._by_model.setdefault(model, ReducerState()).restore(values)
