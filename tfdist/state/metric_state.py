"""What metrics have counted of an epoch that is not over."""

from typing import Any

import numpy as np

from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import copies, total_of, unwrap


def metric_state(model: Any, group: Any) -> np.ndarray:
    """The values of all copies of the metrics' variables, a row for each rank; all ranks must call it."""
    return group.all_gather_stacked(_values(model))


def restore_metrics(model: Any, state: np.ndarray, group: Any) -> None:
    """Gives metrics their values back.

    Keras 2 makes metrics in the first step: there it is added to what they have counted in it; but they are left alone if the state
    is that of other replicas.
    """
    values = _values(model)
    if state.shape != (group.size, len(values)):
        if KERAS_3:
            _restore_totals(_variables(model), state)
        return
    added = values if not KERAS_3 else np.zeros_like(values)
    place = 0
    for variable in _variables(model):
        mine, length = copies(variable), int(np.prod(variable.shape))
        parts = [slice(place + length * index, place + length * (index + 1)) for index in range(len(mine))]
        for copy, part in zip(mine, parts, strict=True):
            copy.assign((state[group.rank, part] + added[part]).reshape(copy.shape).astype(copy.dtype.as_numpy_dtype))
        total = total_of(variable)
        if total is not None:
            before = np.sum([state[:, part].sum(0) for part in parts], 0).reshape(variable.shape)
            now = total.numpy() if not KERAS_3 else 0
            total.assign((before + now).astype(variable.dtype.as_numpy_dtype))
        place += length * len(mine)


def _restore_totals(variables: list[Any], state: np.ndarray) -> None:
    """The same from other replicas: together, those that are here have counted as much."""
    lengths = [int(np.prod(variable.shape)) for variable in variables]
    num_copies, place = state.shape[1] // max(1, sum(lengths)), 0
    for variable, length in zip(variables, lengths, strict=True):
        counted = state[:, place : place + length * num_copies].reshape(-1, length).sum(0)
        total = counted.reshape(variable.shape).astype(variable.dtype.as_numpy_dtype)
        variable.distribute_total(total) if hasattr(variable, "distribute_total") else variable.assign(total)
        place += length * num_copies


def metrics_now(model: Any) -> dict[str, float]:
    if KERAS_3:
        return {name: float(value) for name, value in model.get_metrics_result().items() if np.ndim(value) == 0}
    return {metric.name: float(metric.result()) for metric in model.metrics}


def _variables(model: Any) -> list[Any]:
    found = model.metrics_variables if KERAS_3 else [variable for metric in model.metrics for variable in metric.variables]
    return [variable for variable in map(unwrap, found) if variable.dtype.is_floating or variable.dtype.is_integer]


def _values(model: Any) -> np.ndarray:
    parts = [copy.numpy().astype(np.float64).ravel() for variable in _variables(model) for copy in copies(variable)]
    return np.concatenate(parts) if parts else np.zeros(0)
