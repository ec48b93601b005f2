"""Variables of Keras, of TensorFlow, and their copies."""

import re
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3


def unwrap(variable: Any) -> tf.Variable:
    """The TensorFlow variable of a Keras 3 variable; any other is returned as it is."""
    return variable.value if KERAS_3 and isinstance(variable, keras.Variable) else variable


def first_copy(variable: Any) -> tf.Variable:
    """The copy of a variable on this process's first device."""
    return variable.values[0] if hasattr(variable, "values") else variable


def copies(variable: Any) -> list[tf.Variable]:
    """The copies of a variable on this process's devices."""
    return list(variable.values) if hasattr(variable, "values") else [variable]


def total_of(variable: Any) -> tf.Variable | None:
    """What all ranks together have counted in a variable of which each replica has its own copy; None of others."""
    return getattr(variable, "tfdist_total", None)


def all_copies(variable: Any) -> list[tf.Variable]:
    total = total_of(variable)
    return copies(variable) if total is None else [*copies(variable), total]


def fill(copy: Any, value: Any) -> None:
    """Gives one copy a value that may have another number of rows; TensorFlow frees the memory of what was there."""
    value = tf.convert_to_tensor(value, copy.dtype)
    if not tf.executing_eagerly():
        value = hide_batch_size(value)
    tf.raw_ops.AssignVariableOp(resource=copy.handle, value=value)


def hide_batch_size(tensor: Any) -> Any:
    """The same tensor, of which a graph does not know how many rows it has."""
    return tf.raw_ops.PlaceholderWithDefault(input=tensor, shape=[None, *tensor.shape[1:]])


def model_variables(model: Any) -> list[Any]:
    """Those that a model has by now."""
    if not KERAS_3 and not model.built:  # Keras 2 would raise, of a Sequential model
        return []
    return [variable for variable in model.variables if hasattr(variable, "dtype")]  # Keras 2 counts lookup tables too


def all_variables(model: Any) -> list[Any]:
    """The TensorFlow variables of a model and its optimizer."""
    return [*map(unwrap, model_variables(model)), *optimizer_variables(getattr(model, "optimizer", None))]


def training_variables_of(model: Any) -> list[Any]:
    """The same, and those of optimizers that a model of the user's has besides."""
    return all_variables(model) + [variable for each in more_optimizers(model) for variable in optimizer_variables(each)]


def optimizers_of(model: Any) -> list[Any]:
    """The one that a model was compiled with, then all others that it has."""
    return [model.optimizer, *more_optimizers(model)]


def more_optimizers(model: Any) -> list[Any]:
    """Those that a model of the user's has besides the one that it was compiled with, as the two of a GAN."""
    given = vars(model).values()
    groups = [each.values() if isinstance(each, dict) else each if isinstance(each, list | tuple) else [each] for each in given]
    found = {id(each): each for group in groups for each in group if isinstance(each, keras.optimizers.Optimizer)}
    return [each for each in found.values() if each is not getattr(model, "optimizer", None)]


def optimizer_variables(optimizer: Any) -> list[Any]:
    """The TensorFlow variables that an optimizer has made; it may be None."""
    made = getattr(optimizer, "variables", None) or []
    return [unwrap(variable) for variable in (made() if callable(made) else made)]


def ops_behind(value: Any) -> set[Any]:
    """The operations of a graph that a value is computed by, back to variables, inputs and gradients; none outside of graphs."""
    new, found = {part.op for part in tf.nest.flatten(value, expand_composites=True) if tf.is_symbolic_tensor(part)}, set()
    while new:
        found |= new
        new = {tensor.op for op in new if "gradient_tape/" not in op.name for tensor in op.inputs} - found
    return found


def depends_on_samples(value: Any) -> bool:
    """Whether a value of a graph is made of rows or gradients, and not of variables, constants and noise alone."""
    ops = ops_behind(value)
    is_given = any(op.type == "Placeholder" and op.outputs[0].dtype != tf.resource for op in ops)
    return is_given or any("GetNext" in op.type or "gradient_tape/" in op.name for op in ops)


def variable_path(variable: Any) -> str:
    """The name of a variable with those of its layers, such as "dense/kernel"."""
    return str(variable.name if isinstance(variable, tf.Variable) else variable.path).partition(":")[0]


def name_and_shape(variable: Any) -> str:
    """Such as "kernel (3, 4)", in any process: without the numbers that Keras puts into names by the order of their making."""
    return re.sub(r"_\d+", "", variable_path(variable).rpartition("/")[2]) + f" {tuple(variable.shape)}"


def read_number(variable: Any) -> float:
    """The number in a variable, read without a detour: callbacks do so before each step, where each 0.1 ms counts."""
    copy = first_copy(unwrap(variable))
    return float(tf.raw_ops.ReadVariableOp(resource=copy.handle, dtype=copy.dtype).numpy())


def write_number(variable: Any, value: float) -> None:
    """Gives all copies of a variable a number, in the same way."""
    for copy in copies(unwrap(variable)):
        tf.raw_ops.AssignVariableOp(resource=copy.handle, value=tf.constant(value, copy.dtype))
