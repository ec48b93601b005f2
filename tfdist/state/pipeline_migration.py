"""Migrates the checkpoints of pipelines whose frozen weights were trained.

Up to 1.0.0, a pipeline trained a plain clone of the model, which forgets what was frozen or unfrozen inside a layer. Its files
number the optimizer state by the clone's trainable weights, and on Keras 2 they also list the weights in the clone's order.
"""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import logging
import weakref
from collections.abc import Hashable, Iterator, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import added_slots
from tfdist._compat.variables import variable_path
from tfdist.comm.process_group import group_of
from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.placement import saved_by
from tfdist.state.training_state import saved_variables, VARIABLE_KEY, variables_of_optimizer

_log = logging.getLogger(__name__)
_as_cloned: weakref.WeakKeyDictionary[keras.Model, tuple[list[tf.Variable], list[tf.Variable]]] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def recording_variables(clone: keras.Model) -> Iterator[None]:
    """Remembers the variables of a plain clone and the trainable ones among them, if the block freezes or unfreezes any."""
    variables, trainable = saved_variables(clone), list(clone.trainable_variables)
    yield
    is_complete = set(map(id, variables)) == set(map(id, saved_variables(clone)))  # else 1.0.0 could not copy the model
    if is_complete and list(map(id, trainable)) != list(map(id, clone.trainable_variables)):
        _as_cloned[clone] = variables, trainable


def migrate_pipeline(checkpoint: Checkpoint, model: keras.Model) -> Checkpoint:
    """Renumbers a checkpoint of format 2 or 3 for the weights that are trainable now; returns that of any other model as it is."""
    recorded = next((_as_cloned[layer] for layer in model.layers if layer in _as_cloned), None)
    if recorded is None:
        return checkpoint
    (variables, trainable), about, current = recorded, checkpoint.about, saved_variables(model)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:  # a new thread is outside the strategy's scope
        old_keys = [*map(id, variables), *pool.submit(_initial_state, model.optimizer, trainable, about["format"]).result()]
        initial = pool.submit(_initial_state, model.optimizer, model.trainable_variables, about["format"]).result()
    arrays = {name: array for name, array in checkpoint.arrays.items() if not VARIABLE_KEY.fullmatch(name)}
    classes, described = about["model"][: -len(variables)], about["model"][-len(variables) :]
    final = [name for name in checkpoint.arrays if name.startswith("last")]  # the weights that `EarlyStopping` has restored
    count = len(checkpoint.arrays) - len(arrays) - len(final)
    if count == len(current) + len(initial) != len(old_keys):  # the script also froze them in the clone
        return checkpoint
    if count != len(old_keys) or len(described) != len(current):
        message = "These checkpoints are from another model or optimizer; use another directory, or remove them."
        raise CheckpointError(message, saved_variables=count, variables=len(old_keys))
    positions = {key: position for position, key in enumerate(old_keys)}
    for index, key in enumerate([*map(id, current), *initial]):
        if key in positions:
            name, placement = saved_by(checkpoint.arrays, positions[key])
            arrays[f"{placement.key}{index}"] = checkpoint.arrays[name]
        else:
            arrays[f"v{index}"] = initial[key].numpy()
    for index, weight in enumerate(model.weights if final else ()):
        arrays[f"last{index}"] = checkpoint.arrays[f"last{index if KERAS_3 else positions[id(weight)]}"]
    if group_of(model.distribute_strategy).rank == 0:
        _log.warning(
            "This checkpoint is from a tfdist whose pipelines ignored `trainable` inside a layer, so it may have trained frozen "
            "weights. They resume with the saved values, and `trainable` applies from now on."
        )
    return Checkpoint({**about, "model": [*classes, *(described[positions[id(each)]] for each in current)]}, arrays)


def _initial_state(
    optimizer: keras.optimizers.Optimizer, weights: Sequence[tf.Variable], version: int
) -> dict[Hashable, tf.Variable]:
    """The variables that a format saves of such an optimizer for these weights, in order, by keys that do not depend on the order.

    Only its name tells which weight a slot belongs to, so a copy of the optimizer is built for weights with unique names.
    """
    variable_class = keras.Variable if KERAS_3 else tf.Variable
    with tf.device("CPU:0"):
        copy = _copy(optimizer)
        names = [f"w{id(each)}_{variable_path(each).replace('/', '_')}" for each in weights]
        named = [variable_class(tf.zeros(w.shape, w.dtype), dtype=w.dtype, name=n) for w, n in zip(weights, names, strict=True)]
        for each in nested(copy):
            build(each, named)
    unsaved = added_slots(copy) if version == 2 else set()
    state: dict[Hashable, tf.Variable] = {}
    seen: collections.Counter[str] = collections.Counter()
    for variable in {id(each): each for each in variables_of_optimizer(copy) if id(each) not in unsaved}.values():
        name = variable.name if any(each in variable.name for each in names) else ""  # other names may have Keras's counters
        seen[name] += 1
        state[name, seen[name]] = variable
    return state


def _copy(optimizer: keras.optimizers.Optimizer) -> keras.optimizers.Optimizer:
    parts = [part for each in nested(optimizer) for part in (each, getattr(each, "_learning_rate", None))]
    try:
        with keras.utils.custom_object_scope({type(part).__name__: type(part) for part in parts}):
            return type(optimizer).from_config(optimizer.get_config())
    except (NotImplementedError, TypeError, ValueError) as error:
        message = "Migrating this pipeline's checkpoint needs a copy of the optimizer: give it and its schedule a `get_config`."
        raise CheckpointError(message, optimizer=type(optimizer).__name__) from error
