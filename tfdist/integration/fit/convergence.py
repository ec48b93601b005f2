"""Names the settings with which a `fit` is known to converge badly, before its first step."""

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
from tfdist.comm.process_group import group_of
from tfdist.plans.large_batch import batch_norm_warning, lars_warning
from tfdist.step.batch_norm.choice import batch_norm_layers

_log = logging.getLogger(__name__)


def warn_of_known_failures(callbacks: keras.callbacks.CallbackList, first_epoch: int) -> None:
    """Judges a `fit` on rank 0, unless it continues earlier training."""
    model, params = callbacks.model, getattr(callbacks, "params", None) or {}
    steps = (params.get("steps") or 0) * (params.get("epochs", 0) - first_epoch)
    if not steps or group_of(model.distribute_strategy).rank:
        return
    optimizer = model.optimizer
    warnings = []
    if momenta := [layer.momentum for layer in batch_norm_layers(model)]:
        warnings.append(batch_norm_warning(steps, max(momenta)))
    inner = innermost(optimizer)
    if getattr(inner, "trust_coefficient", None) and has_rate_variable(optimizer):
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
