"""Collects what `mode.decide` needs to know of a Keras method and its model."""

from __future__ import annotations

from tfdist._compat.calls import Call
from tfdist._compat.model_code import has_custom_optimizer
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import extra_optimizers
from tfdist.data.datasets.per_rank import has_per_rank_data
from tfdist.spmd.rules.keras_layers import is_per_sample_model
from tfdist.step.batch_norm.choice import BatchNormChoice
from tfdist.step.mode import Caller, Facts
from tfdist.step.options import StepOptions


def facts_of(
    call: Call,
    options: StepOptions,
    caller: Caller,
    batch_norm: BatchNormChoice,
    *,
    is_eager: bool,
    is_local_step: bool,
) -> Facts:
    """Returns the facts of a step within a Keras method, for a job with several replicas."""
    return Facts(
        options,
        caller,
        is_per_sample_model=not options.pipelined and is_per_sample_model(call.model),
        has_custom_optimizer=is_training(call) and has_custom_optimizer(call.model),
        syncs_batch_norm=options.sync_batch_norm is True
        or (
            is_training(call)
            and batch_norm.applies_to(call.model)
            and batch_norm.synchronizes(call)
        ),
        is_eager=is_eager,
        is_local_step=is_local_step,
        has_per_rank_data=has_per_rank_data(call),
        trains_with_kfac=_trains_with_kfac(call),
    )


def is_training(call: Call) -> bool:
    """Returns whether a Keras method runs training steps."""
    return call.method in ("fit", "train_on_batch")


def _trains_with_kfac(call: Call) -> bool:
    if not is_training(call):
        return False
    optimizers = [getattr(call.model, "optimizer", None), *extra_optimizers(call.model)]
    for optimizer in filter(None, optimizers):
        if any(getattr(inner, "sees_layers", False) for inner in nested(optimizer)):
            return True
    return False
