"""The residuals of compression and DGC when ranks leave and join."""

from __future__ import annotations

import functools
import logging
import math
import weakref
from collections.abc import Callable
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, read_copy, training_variables_of
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.membership import Membership
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.serialization import dumps, loads
from tfdist.state.placement import PARTIAL, placement_of
from tfdist.state.store import assign
from tfdist.step.runner import StepRunner

_log = logging.getLogger(__name__)
# Each variable's device and its value, or its shape if it is a residual; and loaded values whose
# variables do not exist yet.
_Shared = tuple[dict[str, tuple[str, np.ndarray | list[int]]], dict[str, np.ndarray]]


class Residuals:
    """Manages the residuals: the parts of gradients that a rank has computed but not yet sent.

    Residuals may be lost, but are never applied twice. A rank that repeats a step gets back its
    residuals from before that step. The residuals of a lost rank are lost with it, and a joining
    worker starts with none.

    A rank that receives a step's outcome from other ranks drops its residuals, since it has already
    sent a part of them in that step.
    """

    def __init__(self, runner: StepRunner, members: Membership, control: ControlPlane) -> None:
        self._group = runner.group
        self._compression = runner.compression_state
        self._mesh = members.mesh
        self._control = control
        self._model: Callable[[], keras.Model | None] = lambda: None
        self._ranks: list[int] = []
        if not members.is_joining:
            self.reconfigure()

    def track(self, model: keras.Model) -> None:
        """Notes the model that is trained."""
        self._model = weakref.ref(model)

    def reconfigure(self) -> bool:
        """Adapts to the ranks of the process group; returns whether steps must be traced again."""
        reducer = self._group.elastic_reducer
        topology = self._group.global_world.topology
        # A job that is back on one host keeps compressing, or its residuals would never be sent.
        compresses = reducer is not None and (reducer.is_connected or topology.num_hosts > 1)
        own = np.array([[self._mesh.rank, compresses]], np.int64)
        ranks, votes = self._control.all_gather_array(own).T.tolist()
        lost = sorted(set(self._ranks) - set(ranks))
        self._ranks = ranks
        norm = self._norm() if lost and self._control.rank == 0 else 0.0
        if norm:
            message = (
                "The residuals of rank %s (unsent gradients) are lost. This rank's residuals "
                "have norm %.3g."
            )
            _log.warning(message, ", ".join(map(str, lost)), norm)
        if reducer is not None and any(votes):
            reducer.connect(self._mesh, ranks, topology)
        return any(votes)

    def snapshot(self) -> Callable[[], None]:
        """Returns a function that restores the state of compression.

        The state of DGC is among the optimizer's variables.
        """
        state = self._state()
        variables = dict(state.variables)
        saved = dict(state._saved)
        values = [(kept.value, read_copy(first_copy(kept.value))) for kept in variables.values()]

        def restore() -> None:
            # The next trace creates them again.
            for name in state.variables.keys() - variables.keys():
                del state.variables[name]
                self._group.has_constants = True
            state._saved.update(saved)
            for variable, value in values:
                assign(variable, value)

        return restore

    def admit(self, model: keras.Model, *, is_joining: bool) -> None:
        """Gives the workers that have joined the state of compression; called on all ranks."""
        self.track(model)
        self._compression.keep_only(model)
        self.share(0, receives=is_joining)

    def catch_up(self, root: int) -> None:
        """Takes the state of compression from `root`, and drops this rank's residuals.

        Call it after a step that `root` has finished and this rank has not. The ranks that have
        finished the step call `share` instead.
        """
        norm = self._norm()
        if norm:
            _log.warning(
                "Rank %d has missed the end of a step, and drops its residuals, of norm %.3g.",
                self._mesh.rank,
                norm,
            )
        self.share(root, receives=True)

    def share(self, root: int, *, receives: bool = False) -> None:
        """Broadcasts what compression keeps equal on all ranks, such as PowerSGD's directions.

        Receivers zero their residuals. This is a collective: every rank must call it.
        """
        state = self._state()
        message = self._control.broadcast_bytes(
            dumps(self._shared(state)) if self._control.rank == root else b"", root
        )
        if not receives:
            return
        variables, saved = cast(_Shared, loads(message))
        state._saved.clear()
        for name, (device, shape_or_value) in variables.items():
            is_residual = isinstance(shape_or_value, list)
            create = tf.zeros if is_residual else tf.constant
            initializer = functools.partial(create, shape_or_value)
            state.variable(name, initializer, is_residual=is_residual, device=device)
            if not isinstance(shape_or_value, list):
                saved[name] = shape_or_value
        state.restore(saved)
        for variable in self._of_optimizers():
            assign(variable, tf.zeros(variable.shape, variable.dtype))

    def _shared(self, state: ReducerState) -> _Shared:
        variables: dict[str, tuple[str, np.ndarray | list[int]]] = {}
        for name, kept in state.variables.items():
            if kept.is_residual:
                variables[name] = kept.value.device, list(kept.value.shape)
            else:
                variables[name] = kept.value.device, np.asarray(kept.value.numpy())
        return variables, {
            name: value
            for name, value in state._saved.items()
            if name not in self._compression.loaded_residuals
        }

    def _state(self) -> ReducerState:
        model = self._model()
        return ReducerState() if model is None else self._compression.of_model(model)

    def _of_optimizers(self) -> list[tf.Variable]:
        model = self._model()
        if model is None:
            return []
        variables = training_variables_of(model)
        return [variable for variable in variables if placement_of(variable) is PARTIAL]

    def _norm(self) -> float:
        """Estimates the residuals' norm, including DGC's momentum and what PowerSGD sent last."""
        residuals = [kept.value for kept in self._state().variables.values() if kept.is_residual]
        residuals += self._of_optimizers()
        norms = [float(tf.norm(read_copy(first_copy(residual)))) for residual in residuals]
        return math.hypot(*norms)
