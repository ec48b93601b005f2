"""Cuts a Keras model into stages, and finds the tensors that pass between them."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.graph import layer_calls, LayerCall, model_ends
from tfdist.pipeline.layers.keras_versions import accept_masks
from tfdist.pipeline.masks import find_masks, StageMasks


class Part(NamedTuple):
    """One stage. Tensors are identified by index: the model's inputs first, then the outputs of each layer in order."""

    model: keras.Model
    uses: list[int]  # the inputs of `model`
    makes: list[int]  # its outputs, for later stages or the loss
    carries: list[int]  # passed through from earlier stages to later ones
    masks: StageMasks

    @property
    def takes(self) -> list[int]:
        """Its inputs, followed by their masks."""
        return [*self.uses, *dict.fromkeys(self.masks.used.values())]

    @property
    def gives(self) -> list[int]:
        """Its outputs, followed by the masks that it creates."""
        return [*self.makes, *self.masks.made]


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
        parts.append(Part(part, uses, makes, carries, StageMasks({}, {})))
    first, last = ([number[id(tensor)] for tensor in ends] for ends in (inputs, outputs))
    return _with_masks(Cut(parts, first, last, list(map(spec_of, tensors))))


def _with_masks(found: Cut) -> Cut:
    masks, specs = find_masks(
        [(part.model, part.uses, part.makes) for part in found.parts], found.inputs, found.outputs, found.specs
    )
    parts = []
    for stage, part in enumerate(found.parts):
        needed = {mask for later in masks[stage + 1 :] for mask in later.used.values()}
        carried = [mask for earlier in masks[:stage] for mask in earlier.made if mask in needed]
        parts.append(part._replace(carries=[*part.carries, *carried], masks=masks[stage]))
    return found._replace(parts=parts, specs=[*found.specs, *specs])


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
