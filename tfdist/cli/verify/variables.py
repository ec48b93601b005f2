"""Finds a script's weights and optimizer state, and reads them."""

from __future__ import annotations

import collections
import contextlib
import inspect
from collections.abc import Mapping

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.locations import legacy_optimizer_classes
from tfdist._compat.optimizers.nested import inside
from tfdist._compat.patches import Patch
from tfdist._compat.variables import name_and_shape, optimizer_variables, unwrap, variable_path
from tfdist.cli.verify.comparison import Entry, Kind, Snapshot
from tfdist.cli.verify.hooks import Function, intercept


class Variables:
    """The weights and optimizers of the steps so far.

    A step may use optimizers and layers that no model refers to, so their creation is watched.

    Attributes:
        has_half_precision: Whether a layer computes in 16 bits.
    """

    def __init__(self) -> None:
        self.has_half_precision = False
        self._optimizers: list[keras.optimizers.Optimizer] = []
        self._layer_weights: list[tf.Variable] = []
        self._slots: list[tuple[tf.Variable, tf.Variable, str]] = []  # slot, weight, slot name
        self._weights: dict[str, tf.Variable] = {}
        self._keys: dict[int, str] = {}  # by the id of a weight's TensorFlow variable
        self._name_counts = collections.Counter[str]()

    def install(self, patch: Patch) -> None:
        """Starts to watch the creation of weights, optimizers and slots."""
        intercept(patch, keras.layers.Layer, "add_weight", self._add_weight)
        intercept(patch, keras.optimizers.Optimizer, "__init__", self._create_optimizer)
        intercept(patch, keras.optimizers.Optimizer, "add_variable_from_reference", self._add_slot)
        for legacy in legacy_optimizer_classes():
            intercept(patch, legacy, "__init__", self._create_optimizer)
            intercept(patch, legacy, "add_slot", self._add_slot)

    @property
    def optimizers(self) -> list[keras.optimizers.Optimizer]:
        """The optimizers that no other one wraps, in the order of their creation."""
        wrapped: set[int] = set()
        for optimizer in self._optimizers:
            wrapped.update(map(id, inside(optimizer)))
        return [optimizer for optimizer in self._optimizers if id(optimizer) not in wrapped]

    def track(self, model: keras.Model | None) -> None:
        """Starts to track the weights of a model, or of all layers if `model` is None."""
        if model is None:
            self._track(self._layer_weights)
            return
        with contextlib.suppress(ValueError):  # Keras 2 raises it until the model is built
            self._track(model.weights)

    def track_optimized(self) -> None:
        """Adds the variables that any optimizer updates."""
        for optimizer in self.optimizers:
            self._track(getattr(optimizer, "_trainable_variables", []))
        self._track([weight for _, weight, _ in self._slots])

    def read_weights(self) -> Snapshot:
        """Returns the tracked weights. If they are sharded, every rank must call it."""
        snapshot = {}
        for key, weight in self._weights.items():
            name = variable_path(weight)
            value = _to_array(unwrap(weight))
            if weight.trainable:
                snapshot[key] = Entry(name, Kind.TRAINABLE, value, group="weights")
            else:
                snapshot[key] = Entry(name, Kind.NON_TRAINABLE, value)
        return snapshot

    def read_optimizer(self, optimizer: keras.optimizers.Optimizer, number: int) -> Snapshot:
        """Returns an optimizer's state, which must not be sharded; nothing if it is unbuilt."""
        if not getattr(optimizer, "built", True):
            return {}
        slots = {id(unwrap(slot)): (weight, name) for slot, weight, name in self._slots}
        label = f"optimizer {number} ({type(optimizer).__name__})"
        learning_rate = _learning_rate(optimizer)
        counts = collections.Counter[str]()
        snapshot = {}
        for variable in optimizer_variables(optimizer):
            value = _to_array(variable)
            if id(variable) in slots:
                weight, slot_name = slots[id(variable)]
                weight_key = self._keys.get(id(unwrap(weight)), "")
                group = f"optimizer {number} {slot_name}"
                key = f"{group} {weight_key}"
                name = f"{slot_name} of {variable_path(weight)} in {label}"
                kind = Kind.AVERAGE if slot_name == "average" else Kind.SLOT
                entry = Entry(name, kind, value, group, weight_key, learning_rate)
            else:
                key = f"optimizer {number} {name_and_shape(variable)}"
                name = variable_path(variable).rpartition("/")[2]
                entry = Entry(f"{name} of {label}", Kind.OPTIMIZER, value)
            snapshot[_numbered(key, counts)] = entry
        return snapshot

    def load_weights(self, snapshot: Snapshot) -> None:
        """Assigns the floating-point weights of a snapshot."""
        for key, weight in self._weights.items():
            variable = unwrap(weight)
            if key in snapshot and variable.dtype.is_floating:
                variable.assign(snapshot[key].value.astype(variable.dtype.as_numpy_dtype))

    def _track(self, weights: list[tf.Variable]) -> None:
        for weight in weights:
            variable = unwrap(weight)
            # Keras 2 counts lookup tables and the sums of metrics as weights.
            if not isinstance(variable, tf.Variable) or _is_metric_state(variable):
                continue
            if id(variable) not in self._keys:
                key = _numbered(name_and_shape(weight), self._name_counts)
                self._keys[id(variable)] = key
                self._weights[key] = weight

    def _add_weight(
        self, original: Function, layer: keras.layers.Layer, /, *args: object, **kwargs: object
    ) -> object:
        weight = original(layer, *args, **kwargs)
        self._layer_weights.append(weight)
        if layer.compute_dtype in ("float16", "bfloat16"):
            self.has_half_precision = True
        return weight

    def _create_optimizer(self, original: Function, /, *args: object, **kwargs: object) -> None:
        original(*args, **kwargs)
        self._optimizers.append(args[0])

    def _add_slot(self, original: Function, /, *args: object, **kwargs: object) -> object:
        slot = original(*args, **kwargs)
        # The parameters have the same order in all versions of Keras, but other names.
        bound = inspect.signature(original).bind(*args, **kwargs)
        bound.apply_defaults()
        _, weight, name, *_ = bound.args
        self._slots.append((slot, weight, name or "slot"))
        return slot


def read_outputs(outputs: Mapping[str, object]) -> Snapshot:
    """Returns the floating-point results of a step.

    Other results, such as an argmax, are left out, since rounding may flip them.
    """
    snapshot = {}
    for name, structure in outputs.items():
        parts = tf.nest.flatten(structure)
        for index, part in enumerate(parts):
            value = _to_array(part)
            if np.issubdtype(value.dtype, np.inexact):
                label = str(name) if len(parts) == 1 else f"{name}[{index}]"
                snapshot[label] = Entry(label, Kind.OUTPUT, value)
    return snapshot


def _to_array(value: object) -> np.ndarray:
    array = np.asarray(value.numpy() if hasattr(value, "numpy") else value)
    if array.dtype.name == "bfloat16":  # NumPy does not count it as a float
        return array.astype(np.float32)
    return array


def _numbered(name: str, counts: collections.Counter[str]) -> str:
    counts[name] += 1
    return f"{name} #{counts[name]}"


def _is_metric_state(variable: tf.Variable) -> bool:
    is_on_read = variable.synchronization == tf.VariableSynchronization.ON_READ
    return is_on_read and variable.aggregation == tf.VariableAggregation.SUM


def _learning_rate(optimizer: keras.optimizers.Optimizer) -> float:
    rate = getattr(optimizer, "learning_rate", 0.0)
    # Keras 2's legacy optimizers return the schedule or function itself.
    if isinstance(rate, keras.optimizers.schedules.LearningRateSchedule):
        rate = rate(optimizer.iterations)
    elif callable(rate):
        rate = rate()
    return float(_to_array(rate))
