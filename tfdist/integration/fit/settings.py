"""The settings of a Keras call that must be equal on all ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import model_variables, name_and_shape

# These change training, so every rank must have them. Others, such as loggers, may be on one rank
# only.
_STEERING = ("EarlyStopping", "LearningRateScheduler", "ReduceLROnPlateau", "TerminateOnNaN")
_ARGUMENTS = (
    *("batch_size", "epochs", "initial_epoch", "steps_per_epoch", "steps"),
    *("validation_steps", "validation_freq", "shuffle", "class_weight"),
)
_NUMBERED = (
    "name",
    "build_config",
    "shared_object_id",
    "inbound_nodes",
    "input_layers",
    "output_layers",
)
"""Config keys with names that Keras numbers in the order in which a process creates layers."""


def call_settings(call: Call) -> dict[str, Any]:
    """Describes a call's settings as plain, nested values."""
    model = call.model
    variables = model_variables(model)
    compiled = getattr(getattr(model, "_compile_config", None), "config", None) or {}
    return {
        call.method: _arguments(call),
        "optimizer": _describe(getattr(model, "optimizer", None)),
        **{
            name: _describe(compiled.get(name))
            for name in ("loss", "loss_weights", "metrics", "weighted_metrics")
        },
        "layers": _layers(model),
        "variables": [f"{name_and_shape(v)} {tf.as_dtype(v.dtype).name}" for v in variables],
        "num_trainable_variables": sum(bool(v.trainable) for v in variables),
    }


def script_settings(call: Call) -> dict[str, Any]:
    """The settings that a resumed script must repeat: all but its variables and the range of
    epochs.
    """
    settings = call_settings(call)
    del settings["variables"]
    for name in ("epochs", "initial_epoch"):
        settings[call.method].pop(name, None)
    return settings


def lasting_settings(call: Call) -> dict[str, Any]:
    """The script's settings that also hold for a joining worker, which skipped the calls that built
    models and changed rates.

    A numeric learning rate arrives with the variables.
    """
    settings = script_settings(call)
    del settings["num_trainable_variables"]
    settings["layers"] = [layer for layer in settings["layers"] if layer["class"] != "InputLayer"]
    settings["optimizer"] = _without_rates(settings["optimizer"])
    return settings


def _without_rates(config: object) -> object:
    if not isinstance(config, Mapping):
        return config
    is_rate = {
        name: name == "learning_rate" and not isinstance(value, Mapping)
        for name, value in config.items()
    }
    return {name: _without_rates(value) for name, value in config.items() if not is_rate[name]}


def _arguments(call: Call) -> dict[str, object]:
    given = call.arguments
    plain = {name: _describe(given[name]) for name in _ARGUMENTS if name in given}
    if call.method == "fit":
        plain["validation"] = (
            bool(given.get("validation_split")) or given.get("validation_data") is not None
        )
    callbacks = given.get("callbacks")
    callbacks = getattr(callbacks, "callbacks", callbacks) or []
    callbacks = callbacks if isinstance(callbacks, list | tuple) else [callbacks]
    plain["callbacks that steer training"] = [
        _describe(each)
        for each in callbacks
        if type(each).__name__ in _STEERING or getattr(each, "steers", False)
    ]
    return plain


def _layers(model: keras.Model) -> list[dict[str, object]]:
    """The configuration of the model, or of each layer where a subclassed model has none."""
    config = _config(model)
    if "layers" in config:
        return [
            {"class": layer["class_name"], **_plain(layer["config"])} for layer in config["layers"]
        ]
    return [
        {"class": type(layer).__name__, **_config(layer)} for layer in getattr(model, "layers", [])
    ]


def _config(thing: keras.layers.Layer) -> dict[str, Any]:
    try:
        return _plain(thing.get_config())
    except Exception:  # user code, which may never have been called
        return {}


def _plain(value: object) -> Any:
    """Nested plain values; names that Keras numbers by the order of creation are left out."""
    if isinstance(value, Mapping) and str(value.get("class_name")).endswith("Policy"):
        return " ".join(map(str, value["config"].values()))  # a dtype policy has only a name
    if isinstance(value, Mapping) and "lambda" in (
        str(value.get("class_name")).strip("_"),
        value.get("function_type"),
    ):
        # Its code holds the script's path, which may differ by host. On Keras 2 this is the whole
        # config of a layer.
        return {"function": "a lambda"} if "function_type" in value else "a lambda"
    if isinstance(value, Mapping):
        return {str(key): _plain(inner) for key, inner in value.items() if key not in _NUMBERED}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    return _describe(value)


def _describe(thing: object) -> object:
    if isinstance(thing, Mapping):
        return {str(key): _describe(inner) for key, inner in thing.items()}
    if isinstance(thing, list | tuple):
        return [_describe(inner) for inner in thing]
    if thing is None or isinstance(thing, str | int | float | bool):
        return thing
    # Keras 2's learning rates, and tables of preprocessing layers.
    if isinstance(thing, np.generic | np.ndarray):
        return thing.tolist()
    if hasattr(thing, "get_config"):
        return {"class": type(thing).__name__, **_config(thing)}
    return getattr(thing, "__qualname__", type(thing).__name__)
