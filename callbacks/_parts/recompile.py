"""Replaces the optimizer of a compiled model by LARS or DGC.

Wrappers around the optimizer, such as gradient accumulation, are kept.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import innermost, leaves
from tfdist.errors import UnsupportedError
from tfdist.optimizers.dgc import DGC
from tfdist.optimizers.lars import LARS

_OF_EVERY_OPTIMIZER = (
    "clipnorm clipvalue global_clipnorm use_ema ema_momentum ema_overwrite_frequency "
    "loss_scale_factor gradient_accumulation_steps".split()
)
_OF_SGD = ("learning_rate", "momentum", "nesterov", "weight_decay")
_DENSE_BELOW = 1024


def is_sgd(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether an optimizer is one of Keras's classes for SGD, of which Keras 2 has two."""
    return any(cls.__name__ == "SGD" for cls in type(optimizer).__mro__)


def use_lars(model: keras.Model) -> None:
    """Recompiles a model with LARS, unless it already uses LARS."""
    old = innermost(model.optimizer)
    if isinstance(old, LARS):
        return
    config = old.get_config()
    if config.get("weight_decay"):
        raise UnsupportedError(
            "The weight decay of LARS has another scale than this optimizer's. Compile with "
            "tfdist.optimizers.LARS(), whose `weight_decay` is 1e-4 by default.",
            weight_decay=config["weight_decay"],
        )
    _recompile(model, LARS, {name: config.get(name) for name in _OF_EVERY_OPTIMIZER})


def use_dgc(model: keras.Model) -> None:
    """Recompiles a model with DGC, unless it already uses DGC."""
    old = innermost(model.optimizer)
    if isinstance(old, DGC):
        return
    if not is_sgd(old):
        raise UnsupportedError(
            "DGC is momentum SGD: compile with the keras.optimizers.SGD that works at the small "
            "batch size.",
            optimizer=type(old).__name__,
        )
    config = old.get_config()
    settings = {name: config.get(name) for name in (*_OF_EVERY_OPTIMIZER, *_OF_SGD)}
    _recompile(model, DGC, {**settings, "dense_below": _DENSE_BELOW})
    # What `exclude_from_weight_decay` has set is in no config.
    for name, value in vars(old).items():
        if name.startswith("_exclude_from_weight_decay"):
            vars(innermost(model.optimizer))[name] = value


def _recompile(
    model: keras.Model, cls: Callable[..., LARS | DGC], settings: dict[str, object]
) -> None:
    arguments = model._compile_config.config
    try:
        inspect.signature(model.compile).bind(**arguments)
        can_replace = len(leaves(model.optimizer)) == 1
    except TypeError:
        can_replace = False
    if not can_replace:
        raise UnsupportedError(
            "LargeBatch cannot replace the optimizer of a model with a `compile` of its own, or "
            f"with several optimizers. Compile it with tfdist.optimizers.{cls.__name__}.",
            model=type(model).__name__,
        )
    serialize = keras.optimizers.serialize
    with model.distribute_strategy.scope():
        new = cls(**{name: value for name, value in settings.items() if value is not None})
        if innermost(model.optimizer) is not model.optimizer:
            old = serialize(innermost(model.optimizer))
            config = _replaced(model.optimizer.get_config(), old, serialize(new))
            new = type(model.optimizer).from_config(config)
        if "auto_scale_loss" in inspect.signature(model.compile).parameters:
            arguments = {**arguments, "auto_scale_loss": False}  # `new` has the old one's wrappers
        model.compile(**{**arguments, "optimizer": new})


def _replaced(config: object, old: object, new: object) -> object:
    if not isinstance(config, dict):
        return config
    if config == old:
        return new
    return {name: _replaced(value, old, new) for name, value in config.items()}
