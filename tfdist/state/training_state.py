"""Everything that training goes on from, as arrays."""

from __future__ import annotations

from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.learning_rate import has_number_as_rate, rate_variable
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import variable_keys
from tfdist._compat.variables import first_copy, name_and_shape, optimizer_variables, optimizers_of, unwrap
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.placement import Owned, PER_RANK, placement_of, saved_by


def save_variables(model: Any, group: ProcessGroup) -> dict[str, np.ndarray]:
    """The values of a model's and its built optimizer's variables; all ranks must call it.

    They are the same on all ranks: "v0", "v1" ... for variables, "own3" with a row for each rank where each has its own;
    where there are several optimizers, "trained0" ... for what each was built with.
    """
    several = enumerate(optimizers_of(model)) if len(optimizers_of(model)) > 1 else ()
    arrays = {f"trained{number}": np.array(_trained_by(each, model), int) for number, each in several if hasattr(each, "build")}
    for index, variable in enumerate(training_variables(model)):
        ownership = placement_of(variable)
        arrays[f"{ownership.key}{index}"] = ownership.save(variable, group)
    return arrays


def is_finite(model: Any) -> bool:
    """Whether training can go on: no weight that is trained, nor what its optimizer keeps, is NaN or infinite."""
    constant = {id(unwrap(variable)) for variable in model.non_trainable_variables}
    variables = [first_copy(v) for v in training_variables(model) if id(v) not in constant and v.dtype.is_floating]
    return all(np.isfinite(variable.numpy().astype("float64")).all() for variable in variables)


def load_variables(model: Any, arrays: dict[str, np.ndarray], group: ProcessGroup, *, keeps_local_state: bool) -> None:
    """Gives variables the values that `save_variables` returned, on any number of ranks."""
    with model.distribute_strategy.scope():
        for number, optimizer in enumerate(optimizers_of(model)):
            places = arrays.get(f"trained{number}")
            weights = list(model.trainable_variables) if places is None else [model.weights[index] for index in places]
            for each in nested(optimizer) if weights else ():  # Keras 2's loss scale does not build the one inside it
                build(each, weights)
    for index, variable in enumerate(training_variables(model)):
        name, ownership = saved_by(arrays.keys(), index)
        saved = with_dtype(arrays[name], variable)
        if ownership is PER_RANK and not keeps_local_state:
            saved = saved.mean(0, keepdims=True)  # from now on ranks exchange in every step
        now = placement_of(variable)
        (now if isinstance(now, Owned) else ownership).restore(variable, saved, group)


def with_dtype(saved: np.ndarray, variable: tf.Variable) -> np.ndarray:
    """Gives raw bytes the variable's dtype: files up to 1.0.0 do not name the dtypes that NumPy lacks, such as bfloat16."""
    if saved.dtype.type is not np.void:
        return saved
    dtype = np.dtype(tf.as_dtype(variable.dtype).as_numpy_dtype)
    if saved.itemsize == tf.bfloat16.size:  # the only one of its size, whatever the variable is now
        return saved.view(tf.bfloat16.as_numpy_dtype).astype(dtype)
    if saved.itemsize != dtype.itemsize or not is_extension_dtype(dtype):
        raise ValueError(
            "The checkpoint holds this variable in an 8-bit or 4-bit dtype that it does not name: resume with the dtypes that "
            f"wrote it. Received: {name_and_shape(variable)} of {dtype}."
        )
    return saved.view(dtype)


def is_extension_dtype(dtype: np.dtype[np.generic]) -> bool:
    """Whether a package has added this dtype to NumPy, as bfloat16, float8 and int4 are; NumPy's files cannot name those."""
    return dtype.isbuiltin == 2


def signature(model: Any) -> list[str]:
    """What a checkpoint's variables must be those of."""
    names = [type(each).__name__ for optimizer in optimizers_of(model) for each in nested(optimizer)]
    return [*names, *(name_and_shape(unwrap(variable)) for variable in _keras_variables(model))]


def build_optimizer(model: Any, optimizer: keras.optimizers.Optimizer | None = None) -> None:
    """Lets the model's optimizer, or one inside it, make its variables; called in the strategy's scope."""
    if model.trainable_variables:  # else its first step makes them
        build(optimizer or model.optimizer, list(model.trainable_variables))


def training_variables(model: Any) -> list[Any]:
    """The TensorFlow variables of a model and its optimizers, without those of metrics."""
    found = [*map(unwrap, _keras_variables(model))]
    for optimizer in optimizers_of(model):
        found += variables_of_optimizer(optimizer)
    return list({id(variable): variable for variable in found}.values())


def variables_of_optimizer(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """With the learning rate and the loss scale, which Keras 2 does not count among them; on Keras 3 these come twice."""
    found = optimizer_variables(optimizer)
    found += [rate_variable(optimizer)] if has_number_as_rate(optimizer) else []
    found += [optimizer.scale_variable, optimizer.good_steps] if hasattr(optimizer, "scale_variable") else []
    return found


def _trained_by(optimizer: Any, model: Any) -> list[int]:
    """The places among a model's weights of those that an optimizer was built with, in its order."""
    places = {optimizer._var_key(weight): index for index, weight in enumerate(model.weights)}
    if not places.keys() >= set(variable_keys(optimizer)):
        raise ValueError(
            "A checkpoint holds a model's weights, and this optimizer trains another variable: make it by `add_weight`, or keep "
            f"its layer in the model. Received: {type(optimizer).__name__} of {type(model).__name__}."
        )
    return [places[key] for key in variable_keys(optimizer)]


def _keras_variables(model: Any) -> list[Any]:
    if not KERAS_3:
        return list(model.weights)
    metrics = {id(variable) for variable in model.metrics_variables}
    # Those that are no weights are the states of random layers.
    return [variable for variable in model.variables if id(variable) not in metrics]
