"""Finds the variables that a traced step uses, although Keras does not list them."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import (
    copies,
    is_internal,
    is_variable,
    settings_of,
    training_variables_of,
    unwrap,
)
from tfdist.graph.writes import captured_variables
from tfdist.state.outside.paths import reachable
from tfdist.state.placement import placement_of
from tfdist.state.store import StateStore
from tfdist.step.global_batch.mesh import variable_of


def outside_variables(model: keras.Model, graph: tf.Graph, store: StateStore) -> list[tf.Variable]:
    """Returns the script's variables that a graph uses, besides a model's and its optimizers'.

    Shards are left out, also those of other models: they differ by rank.
    """
    handles = {id(one): one for one in captured_variables(graph).values() if not is_internal(one)}
    listed = training_variables_of(model) + settings_of(model)
    buffers = [copy for variable in listed for copy in copies(variable)]
    for variable in (*listed, *store.variables):
        buffers += placement_of(variable).other_buffers()
    for buffer in buffers:
        handles.pop(id(buffer._handle), None)

    found = {}
    for key, handle in list(handles.items()):
        if (distributed := variable_of(handle)) is not None:
            found[id(distributed)] = distributed
            del handles[key]
    # No handle leads back to a variable that predates the strategy.
    for _, value in reachable({"model": model}) if handles else ():
        if is_variable(value):
            plain = unwrap(value)
            if handles.pop(id(copies(plain)[0]._handle), None) is not None:
                found[id(plain)] = plain
            if not handles:
                break
    return list(found.values())
