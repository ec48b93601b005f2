"""Copies a model onto the devices of its stages."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.compatibility import check_compatible, Feature
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.pipeline.cut import Cut, cut
from tfdist.pipeline.layers.cloning import move
from tfdist.pipeline.layers.copying import copy_on_devices
from tfdist.pipeline.layers.graph import graph_of
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.step.runner import runner_of
from tfdist.step.weights import stage_weights_of


def place_stages(
    model: keras.Model,
    starts: Sequence[int],
    devices: Sequence[str],
    owners: StageRanks | None,
    *,
    inline: bool,
    may_tie: bool,
) -> tuple[keras.Model, Cut, list[int]]:
    """Returns a copy of the model, its cut, and the number of layers of each stage.

    The copy keeps its nested models, so that saved weights do not depend on the cut.
    """
    weights = runner_of(tf.distribute.get_strategy()).weights
    check_compatible(weights.features, {Feature.LOCAL_PIPELINE: owners is None})
    check_compatible(weights.features, {Feature.SEVERAL_DEVICES: len(set(devices)) > 1})
    if len(starts) != len(devices):
        message = "All ranks of a pipeline need the same number of devices."
        raise InvalidArgumentError(message, stages_of_rank_0=len(starts), stages=len(devices))
    calls = graph_of(model, inline=inline).calls
    sizes = [end - start for start, end in itertools.pairwise([*starts, len(calls)])]
    # The stages of other ranks stay off this rank's devices, and so at first does a layer that
    # spans devices.
    own = range(len(devices)) if owners is None else owners.stages(len(devices))
    # With weight sharding, large variables are empty, and cannot be moved.
    is_sharded = Feature.WEIGHT_SHARDING in weights.features
    homes = []
    for k, device in enumerate(devices):
        home = device if k in own or is_sharded else "CPU:0"
        homes.extend([home] * sizes[k])

    device_of: dict[str, str] = {}
    for call, home in zip(calls, homes, strict=True):
        if device_of.setdefault(call.outer, home) != home:
            device_of[call.outer] = "CPU:0"
    # In the scope of a strategy with one replica a process, all variables would be on that
    # replica's device.
    copied = copy_on_devices(
        model, device_of, getattr(tf.distribute.get_strategy().extended, "placing_on", tf.device)
    )
    model_cut = cut(copied, starts, inline=inline, may_tie=may_tie)

    # The order is reversed so that a tied variable ends up on its first stage.
    first_use = {}
    for k in reversed(own):
        for variable in model_cut.parts[k].model.variables:
            first_use[id(variable)] = (variable, devices[k])
    for variable, device in first_use.values():
        if hasattr(variable, "assign"):  # Keras 2 lists lookup tables too
            move(variable, device)
    if owners is not None:
        for stage, part in enumerate(model_cut.parts):
            if not part.model.trainable_variables:
                message = (
                    "Each stage of a pipeline over ranks needs trainable weights: use fewer, or "
                    "pass `balance` as a list."
                )
                raise UnsupportedError(
                    message, stage=stage, layers=[layer.name for layer in part.model.layers]
                )
        owners.assign([part.model.variables for part in model_cut.parts])
        stage_weights_of(weights).on_pipeline_created(model, copied)
    return copied, model_cut, sizes
