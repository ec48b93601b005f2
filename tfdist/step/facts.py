"""Collects what `mode.decide` needs to know of a Keras method and its model."""

from __future__ import annotations

from tfdist._compat.calls import Call
from tfdist._compat.model_code import has_custom_optimizer
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import extra_optimizers
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.spmd.rules.keras_layers import is_per_sample_model
from tfdist.step.mode import Caller, Facts
from tfdist.step.options import StepOptions


def facts_of(
    call: Call, options: StepOptions, caller: Caller, *, is_eager: bool, is_local_step: bool
) -> Facts:
    """Returns the facts of a step within a Keras method, for a job with several replicas."""
    return Facts(
        options,
        caller,
        is_per_sample_model=not options.pipelined and is_per_sample_model(call.model),
        has_custom_optimizer=_is_training(call) and has_custom_optimizer(call.model),
        is_eager=is_eager,
        is_local_step=is_local_step,
        has_per_rank_data=has_per_rank_data(call),
        trains_with_kfac=_trains_with_kfac(call),
    )


def has_per_rank_data(call: Call) -> bool:
    """Returns whether each rank has batches of its own, which may differ in shape."""
    data = call.arguments.get("x")
    return is_per_rank(data) or type(data).__name__ == "DatasetCreator"


def _is_training(call: Call) -> bool:
    return call.method in ("fit", "train_on_batch")


def _trains_with_kfac(call: Call) -> bool:
    if not _is_training(call):
        return False
    optimizers = [getattr(call.model, "optimizer", None), *extra_optimizers(call.model)]
    for optimizer in filter(None, optimizers):
        if any(getattr(inner, "sees_layers", False) for inner in nested(optimizer)):
            return True
    return False
