"""Cuts a Keras model into stages, and finds the tensors and masks that pass between them."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, unwrap
from tfdist.comm.process_group import group_of
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.graph import layer_calls, LayerCall, model_ends
from tfdist.pipeline.layers.keras_versions import accept_masks, call_with_weights, mask_of


class Part(NamedTuple):
    """One stage. Tensors are identified by index: the model's inputs first, then each layer's outputs in order, then masks."""

    model: keras.Model
    uses: list[int]  # the inputs of `model`
    makes: list[int]  # its outputs, for later stages or the loss
    carries: list[int]  # passed through from earlier stages to later ones
    masks_used: dict[int, int]  # tensor -> the mask to attach to it before the stage
    masks_made: dict[int, int]  # mask -> the tensor that it is attached to after the stage

    @property
    def takes(self) -> list[int]:
        """Its inputs, followed by their masks."""
        return [*self.uses, *dict.fromkeys(self.masks_used.values())]

    @property
    def gives(self) -> list[int]:
        """Its outputs, followed by the masks that it creates."""
        return [*self.makes, *self.masks_made]


class Cut(NamedTuple):
    """A model that is cut into stages."""

    parts: list[Part]
    inputs: list[int]
    outputs: list[int]
    specs: list[tf.TensorSpec]  # of all tensors

    def crossing(self, stage: int) -> list[int]:
        """The tensors that a stage passes to the next."""
        return [*self.parts[stage].carries, *self.parts[stage].gives]


def cut(model: keras.Model, starts: Sequence[int]) -> Cut:
    """Cuts a model into stages that share its layers; `starts` has each stage's first index in `layer_calls`."""
    calls = layer_calls(model)
    stage_of = [bisect.bisect_right(starts, index) - 1 for index in range(len(calls))]
    _check(calls, stage_of)
    inputs, outputs = model_ends(model)
    tensors = [*inputs, *(tensor for call in calls for tensor in call.outputs)]
    number = {id(tensor): index for index, tensor in enumerate(tensors)}
    # An input is made before the first stage, and an output is used after the last one.
    made_in = [-1] * len(inputs) + [stage for call, stage in zip(calls, stage_of, strict=True) for _ in call.outputs]
    used_in: list[set[int]] = [set() for _ in tensors]
    for taken, stage in zip([*(call.inputs for call in calls), outputs], [*stage_of, len(starts)], strict=True):
        for tensor in taken:
            used_in[number[id(tensor)]].add(stage)
    parts = []
    for stage in range(len(starts)):
        later = [index for index, used in enumerate(used_in) if max(used, default=-1) > stage]
        uses = [index for index, used in enumerate(used_in) if stage in used and made_in[index] < stage]
        makes = [index for index in later if made_in[index] == stage]
        carries = [index for index in later if made_in[index] < stage]
        part = keras.Model([tensors[i] for i in uses], [tensors[i] for i in makes])
        accept_masks(part)
        parts.append(Part(part, uses, makes, carries, {}, {}))
    first, last = ([number[id(tensor)] for tensor in ends] for ends in (inputs, outputs))
    found = Cut(parts, first, last, list(map(spec_of, tensors)))
    _add_masks(found)
    return found


def _add_masks(found: Cut) -> None:
    """Adds the masks that cross stages, by tracing a forward pass.

    The symbolic graph does not tell: KerasHub's layers, for one, attach masks only inside `call`.
    """

    def forward(*given: tf.Tensor) -> None:
        tensors = dict(zip(found.inputs, given, strict=True))
        origins: dict[int, tuple[Part, int, tf.Tensor]] = {}  # by the mask's id; holding the mask keeps that unique
        numbers: dict[int, int] = {}
        for part in found.parts:
            for i in part.uses:
                if (mask := mask_of(tensors[i])) is None:
                    continue
                if id(mask) not in numbers:
                    numbers[id(mask)] = len(found.specs)
                    found.specs.append(_spec_of_mask(mask))
                    maker, tensor, _ = origins[id(mask)]
                    maker.masks_made[numbers[id(mask)]] = tensor
                part.masks_used[i] = numbers[id(mask)]
            weights = [first_copy(unwrap(variable)).read_value() for variable in part.model.trainable_variables]
            outputs, _ = call_with_weights(part.model, [tensors[i] for i in part.uses], weights)
            tensors.update(zip(part.makes, outputs, strict=True))
            for i in (*part.makes, *part.uses):  # a layer may attach one to its input
                if (mask := mask_of(tensors[i])) is not None:
                    origins.setdefault(id(mask), (part, i, mask))
        # Keras divides a masked loss by the unmasked positions of the whole batch, which a micro-batch does not know.
        for number, output in enumerate(tensors[i] for i in found.outputs):
            if mask_of(output) is not None:
                raise UnsupportedError(
                    "A mask does not reach the loss of a pipeline: padding would be trained on. End the model with a layer "
                    "whose `compute_mask` returns None, and give padding a `sample_weight` of 0.",
                    masked_output=number,
                    shape=tuple(output.shape),
                )

    # In training, layers may update variables or all-reduce, which needs a replica. The graph is never run.
    strategy = tf.distribute.get_strategy()
    with tf.distribute.ReplicaContext(strategy, group_of(strategy).world.first_replica):
        tf.compat.v1.wrap_function(forward, [found.specs[i] for i in found.inputs])
    for stage, part in enumerate(found.parts):
        needed = {mask for later in found.parts[stage + 1 :] for mask in later.masks_used.values()}
        part.carries.extend(mask for earlier in found.parts[:stage] for mask in earlier.masks_made if mask in needed)


def _spec_of_mask(mask: tf.Tensor) -> tf.TensorSpec:
    if not isinstance(mask, tf.Tensor) or not mask.shape.rank:
        message = "Only dense masks of known rank can cross stages: give `balance` as a list that keeps this one in a stage."
        raise UnsupportedError(message, mask=str(mask))
    return spec_of(mask)


def spec_of(tensor: keras.KerasTensor | tf.Tensor) -> tf.TensorSpec:
    """The spec of a tensor, for any batch size."""
    return tf.TensorSpec([None, *tensor.shape[1:]], tf.as_dtype(tensor.dtype))


def _check(calls: Sequence[LayerCall], stage_of: Sequence[int]) -> None:
    stages: dict[int, int] = {}
    for call, stage in zip(calls, stage_of, strict=True):
        if stages.setdefault(id(call.layer), stage) != stage:
            message = "A layer that is called twice must be in one stage, where its weights are: give `balance` as a list."
            raise UnsupportedError(message, layer=call.layer.name, stages=(stages[id(call.layer)], stage))
        if type(call.layer).__name__ == "AddLoss":  # of Keras 2; it leads to no output, so no stage would run it
            raise UnsupportedError(
                "A pipeline cannot run `model.add_loss`: call `self.add_loss` in a layer.", add_loss=call.layer.name
            )
        if getattr(call.layer, "stateful", False) and hasattr(call.layer, "reset_states"):
            raise UnsupportedError(
                "Batches overlap in a pipeline, so no layer can be stateful.", layer=call.layer.name, stateful=True
            )
