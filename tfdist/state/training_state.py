"""Saves and loads the variables of a model and its optimizers as arrays."""

from __future__ import annotations

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import variable_keys
from tfdist._compat.variables import name_and_shape, optimizer_variables, optimizers_of, unwrap
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import CheckpointError, UnsupportedError
from tfdist.state.placement import Owned, PER_RANK, placement_of, saved_by


def save_variables(model: keras.Model, group: ProcessGroup) -> dict[str, np.ndarray]:
    """Gathers the variables of a model and its built optimizers on all ranks; all must call it.

    The keys are "v0", "v1" ... for replicated variables, "own3" or "each3" for arrays stacked by rank, and, with several
    optimizers, "trained0" ... for the weights that each was built with.
    """
    several = enumerate(optimizers_of(model)) if len(optimizers_of(model)) > 1 else ()
    arrays = {f"trained{number}": np.array(_trained_by(each, model), int) for number, each in several if hasattr(each, "build")}
    for index, variable in enumerate(training_variables(model)):
        placement = placement_of(variable)
        arrays[f"{placement.key}{index}"] = placement.save(variable, group)
    return arrays


def is_finite(model: keras.Model) -> bool:
    """Whether all trainable weights and all optimizer state are finite."""
    constant = {id(unwrap(variable)) for variable in model.non_trainable_variables}
    variables = [v for v in training_variables(model) if id(v) not in constant and v.dtype.is_floating]
    local = [placement_of(variable).read_local(variable) for variable in variables]
    return all(np.isfinite(values.numpy().astype("float64")).all() for values in local)


def load_variables(model: keras.Model, arrays: dict[str, np.ndarray], group: ProcessGroup, *, keeps_local_state: bool) -> None:
    """Loads what `save_variables` returned, on any number of ranks."""
    with model.distribute_strategy.scope():
        for number, optimizer in enumerate(optimizers_of(model)):
            indices = arrays.get(f"trained{number}")
            weights = list(model.trainable_variables) if indices is None else [model.weights[index] for index in indices]
            for each in nested(optimizer) if weights else ():  # Keras 2's loss scale does not build the one inside it
                build(each, weights)
    for index, variable in enumerate(training_variables(model)):
        name, placement = saved_by(arrays.keys(), index)
        saved = with_dtype(arrays[name], variable)
        if placement is PER_RANK and not keeps_local_state:
            saved = saved.mean(0, keepdims=True)  # from now on ranks exchange in every step
        now = placement_of(variable)
        (now if isinstance(now, Owned) else placement).restore(variable, saved, group)


def with_dtype(saved: np.ndarray, variable: tf.Variable) -> np.ndarray:
    """Gives raw bytes the variable's dtype: files up to 1.0.0 do not name the dtypes that NumPy lacks, such as bfloat16."""
    if saved.dtype.type is not np.void:
        return saved
    dtype = np.dtype(tf.as_dtype(variable.dtype).as_numpy_dtype)
    if saved.itemsize == tf.bfloat16.size:  # the only one of its size, whatever the variable is now
        return saved.view(tf.bfloat16.as_numpy_dtype).astype(dtype)
    if saved.itemsize != dtype.itemsize or not is_extension_dtype(dtype):
        raise CheckpointError(
            "The checkpoint holds this variable in an unnamed 8-bit or 4-bit dtype: resume with the dtypes that wrote it.",
            variable=name_and_shape(variable),
            dtype=dtype.name,
        )
    return saved.view(dtype)


def is_extension_dtype(dtype: np.dtype[np.generic]) -> bool:
    """Whether a package has added this dtype to NumPy, as bfloat16, float8 and int4 are; NumPy's files cannot name those."""
    return dtype.isbuiltin == 2


def signature(model: keras.Model) -> list[str]:
    """The optimizer classes, and the names and shapes of the variables, that a checkpoint must match."""
    names = [type(each).__name__ for optimizer in optimizers_of(model) for each in nested(optimizer)]
    return [*names, *(name_and_shape(unwrap(variable)) for variable in _keras_variables(model))]


def build_optimizer(model: keras.Model, optimizer: keras.optimizers.Optimizer | None = None) -> None:
    """Builds the model's optimizer, or one inside it; called in the strategy's scope."""
    if model.trainable_variables:  # else its first step builds it
        build(optimizer or model.optimizer, list(model.trainable_variables))


def training_variables(model: keras.Model) -> list[tf.Variable]:
    """The TensorFlow variables of a model and its optimizers, without those of metrics."""
    found = [*map(unwrap, _keras_variables(model))]
    for optimizer in optimizers_of(model):
        found += variables_of_optimizer(optimizer)
    return list({id(variable): variable for variable in found}.values())


def variables_of_optimizer(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """Its variables, with the learning rate and the loss scale, which Keras 2 does not list; on Keras 3 these come twice."""
    found = optimizer_variables(optimizer)
    found += [rate_variable(optimizer)] if has_rate_variable(optimizer) else []
    found += [optimizer.scale_variable, optimizer.good_steps] if hasattr(optimizer, "scale_variable") else []
    return found


def _trained_by(optimizer: keras.optimizers.Optimizer, model: keras.Model) -> list[int]:
    """The indices in `model.weights` of the weights that an optimizer was built with, in its order."""
    indices = {optimizer._var_key(weight): index for index, weight in enumerate(model.weights)}
    if not indices.keys() >= set(variable_keys(optimizer)):
        raise UnsupportedError(
            "Cannot save an optimizer that trains a variable outside the model: use `add_weight`, or keep its layer in the model.",
            optimizer=type(optimizer).__name__,
            model=type(model).__name__,
        )
    return [indices[key] for key in variable_keys(optimizer)]


def _keras_variables(model: keras.Model) -> list[keras.Variable]:
    if not KERAS_3:
        return list(model.weights)
    metrics = {id(variable) for variable in model.metrics_variables}
    return [variable for variable in model.variables if id(variable) not in metrics]  # with the seeds of random layers
