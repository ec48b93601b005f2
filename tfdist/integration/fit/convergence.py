"""Warns, before the first step, of settings with which a `fit` is known to converge badly."""

from __future__ import annotations

import logging

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist._compat.optimizers.learning_rate import (
    count_updates,
    current_learning_rate,
    has_rate_variable,
)
from tfdist._compat.optimizers.nested import innermost
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import group_of
from tfdist.plans.large_batch import batch_norm_warning, lars_warning
from tfdist.step.batch_norm.choice import batch_norm_layers

_log = logging.getLogger(__name__)


def warn_of_known_failures(callbacks: keras.callbacks.CallbackList, first_epoch: int) -> None:
    """Logs on rank 0 if a batch normalization's momentum or LARS's settings do not suit a `fit`.

    Nothing is logged if the optimizer has already made updates, or the number of steps is unknown.
    """
    model, params = callbacks.model, getattr(callbacks, "params", None) or {}
    steps = (params.get("steps") or 0) * (params.get("epochs", 0) - first_epoch)
    if not steps or group_of(model.distribute_strategy).rank:
        return
    optimizer = model.optimizer
    warnings = []
    lagging = [
        layer.momentum
        for layer in batch_norm_layers(model)
        if batch_norm_warning(steps, layer.momentum) and _has_initial_averages(layer, model)
    ]
    if lagging:
        warnings.append(batch_norm_warning(steps, max(lagging)))
    inner = innermost(optimizer)
    is_lars = getattr(inner, "trust_coefficient", None) and hasattr(inner, "momentum")
    if is_lars and has_rate_variable(optimizer):
        linear = [
            one.scale for one in callbacks.callbacks if getattr(one, "is_linear_scaling", False)
        ]
        warnings.append(
            lars_warning(
                steps // batches_of_update(optimizer)[1],
                current_learning_rate(optimizer),
                inner.momentum,
                inner.trust_coefficient,
                max(linear, default=1.0),
            )
        )
    if any(warnings) and not (optimizer and count_updates(optimizer)):
        for warning in filter(None, warnings):
            _log.warning("%s", warning)


def _has_initial_averages(layer: keras.layers.BatchNormalization, model: keras.Model) -> bool:
    """Returns whether a layer's moving mean is still all zeros, unlike in a pretrained layer."""
    if not layer.built:
        return True
    # Only rank 0 is here, and reading the distributed variable would reduce it over all ranks.
    copies = model.distribute_strategy.experimental_local_results(unwrap(layer.moving_mean))
    return not copies[0].numpy().any()
