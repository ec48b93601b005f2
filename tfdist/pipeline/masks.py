"""The masks that cross from one stage to another."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, unwrap
from tfdist.comm.process_group import group_of
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.keras_versions import call_with_weights, mask_of


class StageMasks(NamedTuple):
    """The masks of one stage, numbered after the model's own tensors and sent like these."""

    used: dict[int, int]  # tensor -> the mask to attach to it before the stage
    made: dict[int, int]  # mask -> the tensor that it is attached to after the stage


def find_masks(
    stages: Sequence[tuple[keras.Model, list[int], list[int]]], inputs: list[int], outputs: list[int], specs: list[tf.TensorSpec]
) -> tuple[list[StageMasks], list[tf.TensorSpec]]:
    """Traces a forward pass through stages, each a model with the tensors that it uses and makes.

    The symbolic graph does not tell: KerasHub's layers, for one, attach masks only inside `call`.

    Returns:
        The masks of each stage, and the specs of all masks.
    """
    found, mask_specs = [StageMasks({}, {}) for _ in stages], list[tf.TensorSpec]()

    def forward(*given: tf.Tensor) -> None:
        tensors = dict(zip(inputs, given, strict=True))
        origins: dict[int, tuple[int, int, tf.Tensor]] = {}  # by the mask's id; holding the mask keeps that unique
        numbers: dict[int, int] = {}
        for k, (model, uses, makes) in enumerate(stages):
            for i in uses:
                if (mask := mask_of(tensors[i])) is None:
                    continue
                if id(mask) not in numbers:
                    numbers[id(mask)] = len(specs) + len(mask_specs)
                    mask_specs.append(_spec_of(mask))
                    stage, tensor, _ = origins[id(mask)]
                    found[stage].made[numbers[id(mask)]] = tensor
                found[k].used[i] = numbers[id(mask)]
            weights = [first_copy(unwrap(variable)).read_value() for variable in model.trainable_variables]
            tensors.update(zip(makes, call_with_weights(model, [tensors[i] for i in uses], weights)[0], strict=True))
            for i in (*makes, *uses):  # a layer may attach one to its input
                if (mask := mask_of(tensors[i])) is not None:
                    origins.setdefault(id(mask), (k, i, mask))
        _check_outputs([tensors[i] for i in outputs])

    # In training, layers may update variables or all-reduce, which needs a replica. The graph is never run.
    strategy = tf.distribute.get_strategy()
    with tf.distribute.ReplicaContext(strategy, group_of(strategy).world.first_replica):
        tf.compat.v1.wrap_function(forward, [specs[i] for i in inputs])
    return found, mask_specs


def _spec_of(mask: tf.Tensor) -> tf.TensorSpec:
    if not isinstance(mask, tf.Tensor) or not mask.shape.rank:
        message = "Only dense masks of known rank can cross stages: give `balance` as a list that keeps this one in a stage."
        raise UnsupportedError(message, mask=str(mask))
    return tf.TensorSpec([None, *mask.shape[1:]], mask.dtype)


def _check_outputs(outputs: list[tf.Tensor]) -> None:
    """Keras divides a masked loss by the unmasked positions of the whole batch, which a micro-batch does not know."""
    for number, output in enumerate(outputs):
        if mask_of(output) is not None:
            raise UnsupportedError(
                "A mask does not reach the loss of a pipeline: padding would be trained on. End the model with a layer whose "
                "`compute_mask` returns None, and give padding a `sample_weight` of 0.",
                masked_output=number,
                shape=tuple(output.shape),
            )
