"""Uniform access to Keras variables, TensorFlow variables and their per-device copies."""

from __future__ import annotations

import re

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.xla.scopes import outside_xla


def unwrap(variable: tf.Variable) -> tf.Variable:
    """The TensorFlow variable of a Keras 3 variable; any other is returned as it is."""
    return variable.value if KERAS_3 and isinstance(variable, keras.Variable) else variable


def first_copy(variable: tf.Variable) -> tf.Variable:
    """The copy of a variable on this process's first device."""
    return copies(variable)[0]


def copies(variable: tf.Variable) -> list[tf.Variable]:
    """The copies of a variable on this process's devices."""
    return list(variable.values) if hasattr(variable, "values") else [variable]


def local_buffers(variable: tf.Variable) -> list[tf.Variable]:
    """What to change elementwise: the copies, or this rank's shard of a sharded variable.

    All ranks must call it.
    """
    placement = getattr(variable, "tfdist_placement", None)
    return (
        placement.buffers(variable)
        if placement is not None and placement.is_sharded
        else copies(variable)
    )


def total_of(variable: tf.Variable) -> tf.Variable | None:
    """The sum over all ranks of a metric variable; None for any other variable."""
    return getattr(variable, "tfdist_total", None)


def all_copies(variable: tf.Variable) -> list[tf.Variable]:
    total = total_of(variable)
    return copies(variable) if total is None else [*copies(variable), total]


def fill(copy: tf.Variable, value: object) -> None:
    """Assigns one copy a value that may have another number of rows; TensorFlow frees the old
    buffer.
    """
    value = tf.convert_to_tensor(value, copy.dtype)
    if not tf.executing_eagerly():
        value = hide_batch_size(value)
    with outside_xla():  # it cannot change the shape of a variable
        tf.raw_ops.AssignVariableOp(resource=copy.handle, value=value)


def hide_batch_size(tensor: tf.Tensor) -> tf.Tensor:
    """The same tensor, with a first dimension that is statically unknown."""
    return tf.raw_ops.PlaceholderWithDefault(input=tensor, shape=[None, *tensor.shape[1:]])


def model_variables(model: keras.Model) -> list[tf.Variable]:
    """The variables that a model has created so far."""
    if not KERAS_3 and not model.built:  # Keras 2 would raise for a Sequential model
        return []
    # Keras 2 counts lookup tables too.
    return [variable for variable in model.variables if hasattr(variable, "dtype")]


def all_variables(model: keras.Model) -> list[tf.Variable]:
    """The TensorFlow variables of a model and its optimizer."""
    return [
        *map(unwrap, model_variables(model)),
        *optimizer_variables(getattr(model, "optimizer", None)),
    ]


def training_variables_of(model: keras.Model) -> list[tf.Variable]:
    """The TensorFlow variables of a model and all its optimizers."""
    return all_variables(model) + [
        variable for each in extra_optimizers(model) for variable in optimizer_variables(each)
    ]


def optimizers_of(model: keras.Model) -> list[keras.optimizers.Optimizer]:
    """All optimizers of a model, the compiled one first."""
    return [model.optimizer, *extra_optimizers(model)]


def extra_optimizers(model: keras.Model) -> list[keras.optimizers.Optimizer]:
    """The optimizers among a model's attributes other than the compiled one, such as the two of a
    GAN.
    """
    given = vars(model).values()
    groups = [
        each.values()
        if isinstance(each, dict)
        else each
        if isinstance(each, list | tuple)
        else [each]
        for each in given
    ]
    found = {
        id(each): each
        for group in groups
        for each in group
        if isinstance(each, keras.optimizers.Optimizer)
    }
    return [each for each in found.values() if each is not getattr(model, "optimizer", None)]


def optimizer_variables(optimizer: keras.optimizers.Optimizer | None) -> list[tf.Variable]:
    """The TensorFlow variables that an optimizer has created so far."""
    found = getattr(optimizer, "variables", None) or []
    return [unwrap(variable) for variable in (found() if callable(found) else found)]


def upstream_ops(value: object) -> set[tf.Operation]:
    """The graph operations that a value depends on, back to variables, inputs and gradients; none
    outside of graphs.
    """
    new = {
        part.op
        for part in tf.nest.flatten(value, expand_composites=True)
        if tf.is_symbolic_tensor(part)
    }
    found = set()
    while new:
        found |= new
        new = {
            tensor.op for op in new if "gradient_tape/" not in op.name for tensor in op.inputs
        } - found
    return found


def depends_on_samples(value: object) -> bool:
    """Whether a value of a graph depends on samples or gradients, and not only on variables,
    constants and noise.
    """
    ops = upstream_ops(value)
    is_given = any(op.type == "Placeholder" and op.outputs[0].dtype != tf.resource for op in ops)
    return is_given or any("GetNext" in op.type or "gradient_tape/" in op.name for op in ops)


def variable_path(variable: tf.Variable) -> str:
    """The name of a variable with those of its layers, such as "dense/kernel"."""
    return str(variable.name if isinstance(variable, tf.Variable) else variable.path).partition(
        ":"
    )[0]


def name_and_shape(variable: tf.Variable) -> str:
    """A description such as "kernel (3, 4)", equal in all processes: without the counters that
    Keras appends to names.
    """
    return (
        re.sub(r"_\d+", "", variable_path(variable).rpartition("/")[2])
        + f" {tuple(variable.shape)}"
    )


def read_copy(copy: tf.Variable) -> tf.Tensor:
    """Reads one device's copy by a raw operation, in a third of the time of `read_value`."""
    return tf.raw_ops.ReadVariableOp(resource=copy.handle, dtype=copy.dtype)


def read_number(variable: tf.Variable) -> float:
    """Reads a scalar variable, fast enough for callbacks to do so before each step."""
    return float(read_copy(first_copy(unwrap(variable))).numpy())


def write_number(variable: tf.Variable, value: float) -> None:
    """Assigns all copies of a scalar variable, also by raw operations."""
    for copy in copies(unwrap(variable)):
        tf.raw_ops.AssignVariableOp(resource=copy.handle, value=tf.constant(value, copy.dtype))


def finalize_layers(model: keras.Model) -> bool:
    """Recomputes the constants of `Normalization` layers.

    Returns whether there are any, since traced graphs hold the old ones.
    """
    found = [
        layer for layer in model._flatten_layers() if isinstance(layer, keras.layers.Normalization)
    ]
    for layer in found:
        layer.finalize_state()
    return bool(found)
