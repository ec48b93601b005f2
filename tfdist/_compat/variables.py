"""Uniform access to Keras variables, TensorFlow variables and their per-device copies."""

from __future__ import annotations

import contextlib
import re
from typing import TypeVar

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import nested
from tfdist.attached import Field, Record
from tfdist.xla.scopes import outside_xla

_Variable = TypeVar("_Variable", bound="tf.Variable")


class _HandleInfo(Record):
    """The handle of a variable's copy."""

    is_internal = Field[bool](False)


def internal(variable: _Variable) -> _Variable:
    """Marks a variable as tfdist's own rather than the user's, and returns it.

    Such a variable is either saved by the feature that owns it, or meaningful only within this job.
    """
    for copy in copies(variable):
        _HandleInfo(copy._handle).is_internal = True
    return variable


def is_internal(handle: tf.Tensor) -> bool:
    """Returns whether a handle is that of an `internal` variable."""
    return _HandleInfo(handle).is_internal


def is_variable(value: object) -> bool:
    """Returns whether a value is a variable of TensorFlow or Keras that has its memory."""
    if KERAS_3 and isinstance(value, keras.Variable):
        return vars(value).get("_value") is not None
    return isinstance(value, tf.Variable)


def is_optimizer(value: object) -> bool:
    """Returns whether a value is an optimizer, including a legacy one of Keras 2."""
    if KERAS_3:
        return isinstance(value, keras.optimizers.Optimizer)
    return isinstance(value, keras.optimizers.Optimizer | keras.optimizers.legacy.Optimizer)


def unwrap(variable: tf.Variable) -> tf.Variable:
    """Returns the TensorFlow variable of a Keras 3 variable; any other is returned as it is."""
    return variable.value if KERAS_3 and isinstance(variable, keras.Variable) else variable


def first_copy(variable: tf.Variable) -> tf.Variable:
    """Returns the copy of a variable on this process's first device."""
    return copies(variable)[0]


def copies(variable: tf.Variable) -> list[tf.Variable]:
    """Returns the copies of a variable on this process's devices."""
    return list(variable.values) if hasattr(variable, "values") else [variable]


def local_buffers(variable: tf.Variable) -> list[tf.Variable]:
    """Returns the buffers to change elementwise: a variable's copies, or this rank's shard.

    All ranks must call it.
    """
    placement = getattr(variable, "tfdist_placement", None)
    if placement is not None and placement.is_sharded:
        return placement.buffers(variable)
    return copies(variable)


def total_of(variable: tf.Variable) -> tf.Variable | None:
    """Returns the sum over all ranks of a metric variable; None for any other variable."""
    return getattr(variable, "tfdist_total", None)


def all_copies(variable: tf.Variable) -> list[tf.Variable]:
    """Returns a variable's copies and, for a metric, its sum over all ranks."""
    total = total_of(variable)
    return copies(variable) if total is None else [*copies(variable), total]


def fill(copy: tf.Variable, value: object) -> None:
    """Assigns a value with any number of rows to one copy; TensorFlow frees the old buffer."""
    value = tf.convert_to_tensor(value, copy.dtype)
    if not tf.executing_eagerly():
        value = hide_batch_size(value)
    with outside_xla():  # it cannot change the shape of a variable
        tf.raw_ops.AssignVariableOp(resource=copy.handle, value=value)


def hide_batch_size(tensor: tf.Tensor) -> tf.Tensor:
    """Returns the tensor with a first dimension that is statically unknown."""
    return tf.raw_ops.PlaceholderWithDefault(input=tensor, shape=[None, *tensor.shape[1:]])


def model_variables(model: keras.Model) -> list[tf.Variable]:
    """Returns the variables that a model has created so far."""
    if not KERAS_3 and not model.built:  # Keras 2 would raise for a Sequential model
        return []
    # Keras 2 counts lookup tables too.
    return [variable for variable in model.variables if hasattr(variable, "dtype")]


def untracked_variables(model: keras.Model) -> list[tf.Variable]:
    """Returns the `tf.Variable`s in the attributes of layers, which Keras 3 does not list."""
    values = [vars(layer) for layer in model._flatten_layers()] if KERAS_3 else []
    found: dict[int, object] = {}
    while values:
        value = values.pop()
        if id(value) not in found:
            found[id(value)] = value
            if isinstance(value, dict | list | tuple):
                values += value.values() if isinstance(value, dict) else value
            elif isinstance(value, tf.Module):
                values += value.variables
    return [value for value in found.values() if isinstance(value, tf.Variable)]


def saved_variables(model: keras.Model) -> list[keras.Variable]:
    """Returns the variables of a model that a checkpoint holds, in its order."""
    if not KERAS_3:
        return list(model.weights)
    metrics = {id(variable) for variable in model.metrics_variables}
    # Unlike `weights`, `variables` includes the seeds of random layers.
    return [variable for variable in model.variables if id(variable) not in metrics]


def all_variables(model: keras.Model) -> list[tf.Variable]:
    """Returns the TensorFlow variables of a model and its optimizer."""
    return [
        *map(unwrap, model_variables(model)),
        *optimizer_variables(getattr(model, "optimizer", None)),
    ]


def training_variables_of(model: keras.Model) -> list[tf.Variable]:
    """Returns the TensorFlow variables of a model and all its optimizers."""
    variables = all_variables(model)
    for optimizer in extra_optimizers(model):
        variables.extend(optimizer_variables(optimizer))
    return variables


def settings_of(model: keras.Model) -> list[tf.Variable]:
    """Returns the variables in which Keras 2 keeps arguments, and counts steps."""
    names = ("_steps_per_execution", "_train_counter", "_test_counter", "_predict_counter")
    values = [vars(model).get(name) for name in names]
    is_compiled = getattr(model, "optimizer", None) is not None
    for optimizer in optimizers_of(model) if is_compiled else ():
        for inner in nested(optimizer):
            values += vars(inner).get("_hyper", {}).values()
    return [value for value in values if isinstance(value, tf.Variable)]


def optimizers_of(model: keras.Model) -> list[keras.optimizers.Optimizer]:
    """Returns all optimizers of a model, the compiled one first."""
    return [model.optimizer, *extra_optimizers(model)]


def extra_optimizers(model: keras.Model) -> list[keras.optimizers.Optimizer]:
    """Returns the optimizers in a model's attributes besides the compiled one, as in a GAN."""
    candidates: list[object] = []
    for attribute in vars(model).values():
        if isinstance(attribute, dict):
            candidates.extend(attribute.values())
        elif isinstance(attribute, list | tuple):
            candidates.extend(attribute)
        else:
            candidates.append(attribute)

    compiled = getattr(model, "optimizer", None)
    by_id = {}
    for candidate in candidates:
        if isinstance(candidate, keras.optimizers.Optimizer) and candidate is not compiled:
            by_id[id(candidate)] = candidate
    return list(by_id.values())


def optimizer_variables(optimizer: keras.optimizers.Optimizer | None) -> list[tf.Variable]:
    """Returns the TensorFlow variables that an optimizer has created so far."""
    attribute = getattr(optimizer, "variables", None) or []
    variables = attribute() if callable(attribute) else attribute  # a method in Keras 2
    return [unwrap(variable) for variable in variables]


def variable_path(variable: tf.Variable) -> str:
    """Returns the name of a variable with those of its layers, such as "dense/kernel"."""
    path = variable.name if isinstance(variable, tf.Variable) else variable.path
    return str(path).partition(":")[0]


def variable_like(weight: tf.Variable, value: tf.Tensor, name: str) -> tf.Variable:
    """Creates a variable for which an optimizer builds the same slots as for `weight`."""
    if not KERAS_3:
        return tf.Variable(value, name=name)
    with contextlib.ExitStack() as stack:
        for scope in variable_path(weight).split("/"):  # Muon chooses the slots by it
            stack.enter_context(keras.name_scope(scope))
        variable = keras.Variable(value, dtype=weight.dtype, name=name)
    variable.overwrite_with_gradient = weight.overwrite_with_gradient
    return variable


def name_and_shape(variable: tf.Variable) -> str:
    """Returns a description such as "kernel (3, 4)" that is equal in all processes."""
    name = variable_path(variable).rpartition("/")[2]
    # The counters that Keras appends to names may differ between processes.
    name = re.sub(r"_\d+", "", name)
    return f"{name} {tuple(variable.shape)}"


def read_copy(copy: tf.Variable) -> tf.Tensor:
    """Reads one device's copy by a raw operation, in a third of the time of `read_value`."""
    return tf.raw_ops.ReadVariableOp(resource=copy.handle, dtype=copy.dtype)


def read_number(variable: tf.Variable) -> float:
    """Reads a scalar variable, fast enough for callbacks to do so before each step."""
    return float(read_copy(first_copy(unwrap(variable))).numpy())


def scalar(value: float, dtype: tf.DType) -> tf.Tensor:
    """Converts a Python number to a scalar tensor, bypassing TensorFlow's cache of constants.

    Use it for a number that changes from step to step. TensorFlow would cache a tensor for each new
    value, on the GPU if there is one. Version 2.22 keeps up to 1,024 of them, but 2.19 keeps all.
    """
    return tf.constant(np.asarray(value, dtype.as_numpy_dtype))


def write_number(variable: tf.Variable, value: float) -> None:
    """Assigns all copies of a scalar variable, by raw operations for speed."""
    for copy in copies(unwrap(variable)):
        tf.raw_ops.AssignVariableOp(resource=copy.handle, value=scalar(value, copy.dtype))


def finalize_layers(model: keras.Model) -> bool:
    """Recomputes the constants of `Normalization` layers.

    Returns whether the model has such layers, since graphs that are already traced hold the old
    constants.
    """
    layers = [
        layer for layer in model._flatten_layers() if isinstance(layer, keras.layers.Normalization)
    ]
    for layer in layers:
        layer.finalize_state()
    return bool(layers)
