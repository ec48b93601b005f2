"""Saves and restores the state of metrics in the middle of an epoch."""

from __future__ import annotations

import numpy as np
import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.keras_version import keras
from tfdist._compat.models.metrics import metric_variables
from tfdist._compat.variables import copies, total_of, unwrap
from tfdist.comm.process_group import ProcessGroup


def metric_state(model: keras.Model, group: ProcessGroup) -> np.ndarray:
    """Returns all copies of the metrics' variables, flattened and stacked by rank.

    This is a collective: every rank must call it.
    """
    return group.all_gather_stacked(_values(model))


def restore_metrics(
    model: keras.Model, state: np.ndarray, group: ProcessGroup, *, adds: bool = False
) -> None:
    """Loads what `metric_state` returned.

    Keras 2 creates metrics only in the first step, so they are loaded after it: with `adds`, the
    saved state is added to what that step has counted. Keras 2 ignores state that was saved with
    another number of replicas.
    """
    values = _values(model)
    if state.shape != (group.size, len(values)):
        if not keras_behavior().builds_metrics_in_first_step:
            _restore_totals(_variables(model), state)
        return
    added = values if adds else np.zeros_like(values)
    offset = 0
    for variable in _variables(model):
        local = copies(variable)
        length = int(np.prod(variable.shape))
        parts = [
            slice(offset + length * index, offset + length * (index + 1))
            for index in range(len(local))
        ]
        for copy, part in zip(local, parts, strict=True):
            restored = state[group.rank, part] + added[part]
            copy.assign(restored.reshape(copy.shape).astype(copy.dtype.as_numpy_dtype))
        total = total_of(variable)
        if total is not None:
            before = np.sum([state[:, part].sum(0) for part in parts], 0).reshape(variable.shape)
            now = total.numpy() if adds else 0
            total.assign((before + now).astype(variable.dtype.as_numpy_dtype))
        offset += length * len(local)


def _restore_totals(variables: list[tf.Variable], state: np.ndarray) -> None:
    """Loads the state of another number of replicas, preserving each variable's total."""
    lengths = [int(np.prod(variable.shape)) for variable in variables]
    num_copies = state.shape[1] // max(1, sum(lengths))
    offset = 0
    for variable, length in zip(variables, lengths, strict=True):
        counted = state[:, offset : offset + length * num_copies].reshape(-1, length).sum(0)
        total = counted.reshape(variable.shape).astype(variable.dtype.as_numpy_dtype)
        if hasattr(variable, "distribute_total"):
            variable.distribute_total(total)
        else:
            variable.assign(total)
        offset += length * num_copies


def _variables(model: keras.Model) -> list[tf.Variable]:
    return [
        variable
        for variable in map(unwrap, metric_variables(model))
        if variable.dtype.is_floating or variable.dtype.is_integer
    ]


def _values(model: keras.Model) -> np.ndarray:
    parts = [
        copy.numpy().astype(np.float64).ravel()
        for variable in _variables(model)
        for copy in copies(variable)
    ]
    return np.concatenate(parts) if parts else np.zeros(0)
