"""The settings of a Keras call that must be equal on all ranks."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import model_variables, name_and_shape
from tfdist.integration.fit.timed_callbacks import owner_of

# These change training, so every rank must have them. Others, such as loggers, may be on one rank
# only.
_STEERING = ("EarlyStopping", "LearningRateScheduler", "ReduceLROnPlateau", "TerminateOnNaN")
_ARGUMENTS = (
    "batch_size",
    "epochs",
    "initial_epoch",
    "steps_per_epoch",
    "steps",
    "validation_steps",
    "validation_freq",
    "shuffle",
    "class_weight",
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
    """Returns the settings that must stay the same when a script resumes from a checkpoint.

    They are the `call_settings` without the variables, `epochs`, `initial_epoch`, and any settings
    that a callback chooses.
    """
    settings = call_settings(call)
    del settings["variables"]
    for name in ("epochs", "initial_epoch"):
        settings[call.method].pop(name, None)
    for callback in _callbacks(call):
        for part, names in getattr(callback, "chosen_settings", {}).items():
            settings[part] = _without(settings[part], names)
    return settings


def _without(config: object, names: Collection[str]) -> object:
    if isinstance(config, list):
        return [_without(value, names) for value in config]
    if not isinstance(config, Mapping):
        return config
    return {name: _without(value, names) for name, value in config.items() if name not in names}


def lasting_settings(call: Call) -> dict[str, Any]:
    """Returns the `script_settings` that a joining worker must share with the running job.

    The worker has skipped the job's earlier calls, which may have built models and changed learning
    rates, so what depends on those is left out. A numeric learning rate is sent to the worker with
    the variables.
    """
    settings = script_settings(call)
    del settings["num_trainable_variables"]
    settings["layers"] = [layer for layer in settings["layers"] if layer["class"] != "InputLayer"]
    settings["optimizer"] = _without_rates(settings["optimizer"])
    return settings


def _without_rates(config: object) -> object:
    """Returns nested settings without their constant learning rates."""
    if not isinstance(config, Mapping):
        return config
    return {
        name: _without_rates(value)
        for name, value in config.items()
        if name != "learning_rate" or isinstance(value, Mapping)
    }


def _arguments(call: Call) -> dict[str, object]:
    arguments = call.arguments
    plain = {name: _describe(arguments[name]) for name in _ARGUMENTS if name in arguments}
    if call.method == "fit":
        plain["validation"] = (
            bool(arguments.get("validation_split")) or arguments.get("validation_data") is not None
        )
    plain["callbacks that steer training"] = [
        _describe(callback)
        for callback in _callbacks(call)
        if type(callback).__name__ in _STEERING or getattr(callback, "steers", False)
    ]
    return plain


def _callbacks(call: Call) -> Sequence[keras.callbacks.Callback]:
    """Returns the script's callbacks, without the helpers that were added for them."""
    callbacks = call.arguments.get("callbacks")
    callbacks = getattr(callbacks, "callbacks", callbacks) or []
    if not isinstance(callbacks, list | tuple):
        callbacks = [callbacks]
    return [callback for callback in callbacks if owner_of(callback) is callback]


def _layers(model: keras.Model) -> list[dict[str, object]]:
    """Returns the layer configs from the model's config, or else from the layers themselves."""
    config = _config(model)
    if "layers" in config:
        return [{"class": layer["class_name"], **layer["config"]} for layer in config["layers"]]
    return [
        {"class": type(layer).__name__, **_config(layer)} for layer in getattr(model, "layers", [])
    ]


def _config(value: keras.layers.Layer) -> dict[str, Any]:
    try:
        return _plain(value.get_config())
    except Exception:  # user code, which may never have been called
        return {}


def _plain(value: object) -> Any:
    """Converts a config to plain values, without the names that Keras numbers by creation order."""
    if value is None or isinstance(value, str | int | float):  # most are, and this test is fast
        return value
    if isinstance(value, Mapping):
        class_name = str(value.get("class_name"))
        if class_name.endswith("Policy"):
            # A dtype policy has only a name.
            return " ".join(map(str, value["config"].values()))
        if "lambda" in (class_name.strip("_"), value.get("function_type")):
            # A lambda's code holds the script's path, which may differ by host. On Keras 2 this is
            # the entire config of a layer.
            return {"function": "a lambda"} if "function_type" in value else "a lambda"
        return {str(key): _plain(inner) for key, inner in value.items() if key not in _NUMBERED}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    return _describe(value)


def _describe(value: object) -> object:
    if isinstance(value, Mapping):
        return {str(key): _describe(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_describe(inner) for inner in value]
    if value is None or isinstance(value, str | int | float | bool):
        return value
    # Keras 2's learning rates, and tables of preprocessing layers.
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    if hasattr(value, "get_config"):
        return {"class": type(value).__name__, **_config(value)}
    return getattr(value, "__qualname__", type(value).__name__)
