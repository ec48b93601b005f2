"""Migrates the checkpoints of pipelines whose frozen weights were trained.

Up to 1.0.0, a pipeline trained a plain clone of the model, which forgets what was frozen or
unfrozen inside a layer. Its files number the optimizer state by the clone's trainable weights, and
on Keras 2 they also list the weights in the clone's order.
"""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import logging
from collections.abc import Hashable, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import added_slots
from tfdist._compat.variables import saved_variables, unwrap, variable_like
from tfdist.comm.process_group import group_of
from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.placement import saved_by
from tfdist.state.plain_clone import plain_clone_of
from tfdist.state.training_state import (
    VARIABLE_KEY,
    variables_of_optimizer,
    with_dtype,
)

_log = logging.getLogger(__name__)
_PREFIX = "tfdist_weight"


def migrate_pipeline(checkpoint: Checkpoint, model: keras.Model) -> Checkpoint:
    """Renumbers a checkpoint of format 2 or 3 for the weights that are trainable now.

    Returns that of any other model as it is.
    """
    clone = plain_clone_of(model)
    about = checkpoint.about
    saved = checkpoint.arrays
    current = {id(variable): variable for variable in saved_variables(model)}
    if clone is None:
        return checkpoint
    values = {key: saved[saved_by(saved, index)[0]] for index, key in enumerate(clone.variables)}
    if any(values[key].shape != tuple(variable.shape) for key, variable in current.items()):
        return checkpoint

    def initial_state(weights: Sequence[int]) -> dict[Hashable, tf.Variable]:
        pairs = [(current[key], values[key]) for key in weights]
        # A new thread is outside the strategy's scope.
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            return pool.submit(_initial_state, model.optimizer, pairs, about["format"]).result()

    old_keys = [*clone.variables, *initial_state(clone.trainable)]
    initial = initial_state(list(map(id, model.trainable_variables)))
    count = sum(
        bool(VARIABLE_KEY.fullmatch(name)) and not name.startswith("last") for name in saved
    )
    # The script that saved it froze them in the clone.
    if count == len(current) + len(initial) != len(old_keys):
        return checkpoint
    classes = about["model"][: -len(current)]
    described = about["model"][-len(current) :]
    if count != len(old_keys) or len(described) != len(current):
        message = (
            "These checkpoints are from another model or optimizer; use another directory, or "
            "remove them."
        )
        raise CheckpointError(message, saved_variables=count, variables=len(old_keys))
    arrays = {
        name: array
        for name, array in saved.items()
        if not VARIABLE_KEY.fullmatch(name) and not _is_of_bucket(name)
    }
    positions = {key: position for position, key in enumerate(old_keys)}
    for index, key in enumerate([*current, *initial]):
        if key in positions:
            name, placement = saved_by(saved, positions[key])
            arrays[f"{placement.key}{index}"] = saved[name]
        else:
            arrays[f"v{index}"] = initial[key].numpy()
    if "last0" in saved:  # `EarlyStopping` has restored other weights.
        for index, weight in enumerate(model.weights):
            is_reordered = keras_behavior().orders_weights_by_trainable
            saved_index = positions[id(weight)] if is_reordered else index
            arrays[f"last{index}"] = saved[f"last{saved_index}"]
    if group_of(model.distribute_strategy).rank == 0:
        _log.warning(
            "This checkpoint is from a tfdist whose pipelines ignored `trainable` inside a "
            "layer, so it may have trained frozen weights. They resume with the saved values, "
            "and `trainable` applies from now on. Any compression residuals are reset."
        )
    return Checkpoint(
        {**about, "model": [*classes, *(described[positions[key]] for key in current)]}, arrays
    )


def _is_of_bucket(name: str) -> bool:
    """Returns whether an array is the compression state of a bucket, whose gradients changed."""
    return name.startswith("kept ") and not name.endswith("steps")


def _initial_state(
    optimizer: keras.optimizers.Optimizer,
    weights: Sequence[tuple[tf.Variable, np.ndarray]],
    version: int,
) -> dict[Hashable, tf.Variable]:
    """Returns, in order, the variables that a format saves of an optimizer for these weights.

    The keys do not depend on the order. Only its name shows which weight a slot belongs to, so a
    copy of the optimizer is built for weights with unique names.
    """
    with tf.device("CPU:0"):
        copy = _copy(optimizer)
        named = [_uniquely_named(*pair) for pair in weights]
        for inner in nested(copy):
            build(inner, named)
            averages = getattr(inner, "_model_variables_moving_average", None) or ()
            for average, weight in zip(averages, named, strict=False):
                # Keras 3 initializes a moving average only in the first step, which is over.
                if average is not None:
                    average.assign(weight)
    unsaved = added_slots(copy) if version == 2 else set()
    state: dict[Hashable, tf.Variable] = {}
    seen: collections.Counter[str] = collections.Counter()
    by_id = {id(variable): variable for variable in variables_of_optimizer(copy)}
    for key, variable in by_id.items():
        if key in unsaved:
            continue
        # Other names may have Keras's counters.
        name = variable.name if _PREFIX in variable.name else ""
        seen[name] += 1
        state[name, seen[name]] = variable
    return state


def _uniquely_named(weight: tf.Variable, saved: np.ndarray) -> tf.Variable:
    value = tf.cast(with_dtype(saved, unwrap(weight)), weight.dtype)
    return variable_like(weight, value, f"{_PREFIX}{id(weight)}")


def _copy(optimizer: keras.optimizers.Optimizer) -> keras.optimizers.Optimizer:
    with contextlib.ExitStack() as stack:
        for inner in nested(optimizer):
            stack.enter_context(
                keras.utils.custom_object_scope({type(inner).__name__: type(inner)})
            )
            for settings, name in (
                (vars(inner), "_learning_rate"),
                (vars(inner).get("_hyper", {}), "learning_rate"),
            ):
                # The user's schedule may have no config. Any schedule leads to the same variables,
                # so substitute a built-in one.
                if callable(settings.get(name)):
                    stack.callback(settings.update, {name: settings[name]})
                    settings[name] = keras.optimizers.schedules.CosineDecay(1.0, 1)
        try:
            return type(optimizer).from_config(optimizer.get_config())
        except (NotImplementedError, TypeError, ValueError) as error:
            message = (
                "Migrating this pipeline's checkpoint needs a copy of the optimizer: give it a "
                "complete `get_config`."
            )
            raise CheckpointError(message, optimizer=type(optimizer).__name__) from error
