"""A Keras model as stages, and what goes from one to the next."""

import bisect
from collections.abc import Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.pipeline.layers.graph import layer_calls, LayerCall, model_ends
from tfdist.pipeline.layers.masks import accept_masks
from tfdist.pipeline.masks import find_masks, StageMasks


class Part(NamedTuple):
    """One stage.

    Tensors are named by whole numbers: those of the model's inputs first, and so on in the order of layers.
    """

    model: Any
    uses: list[int]  # what the model takes
    makes: list[int]  # what it gives to later stages, or as an output of all
    carries: list[int]  # what earlier stages have made for later ones
    masks: StageMasks

    @property
    def takes(self) -> list[int]:
        """What it uses, then the masks of that."""
        return [*self.uses, *dict.fromkeys(self.masks.used.values())]

    @property
    def gives(self) -> list[int]:
        """What it makes, then the masks that it makes."""
        return [*self.makes, *self.masks.made]


class Cut(NamedTuple):
    """A model in parts."""

    parts: list[Part]
    inputs: list[int]
    outputs: list[int]
    specs: list[tf.TensorSpec]  # of all tensors

    def crossing(self, stage: int) -> list[int]:
        """What a stage hands to the next one."""
        return [*self.parts[stage].carries, *self.parts[stage].gives]


def cut(model: Any, starts: Sequence[int]) -> Cut:
    """Cuts a model into parts that share its layers.

    The first layer of each stage is given by its place in the order of `layer_calls`.
    """
    calls = layer_calls(model)
    stage_of = [bisect.bisect_right(starts, place) - 1 for place in range(len(calls))]
    _check(calls, stage_of)
    inputs, outputs = model_ends(model)
    tensors = [*inputs, *(tensor for call in calls for tensor in call.outputs)]
    number = {id(tensor): place for place, tensor in enumerate(tensors)}
    # An input is made before the first stage, and an output is used after the last one.
    made_in = [-1] * len(inputs) + [stage for call, stage in zip(calls, stage_of, strict=True) for _ in call.outputs]
    used_in: list[set[int]] = [set() for _ in tensors]
    for taken, stage in zip([*(call.inputs for call in calls), outputs], [*stage_of, len(starts)], strict=True):
        for tensor in taken:
            used_in[number[id(tensor)]].add(stage)
    parts = []
    for stage in range(len(starts)):
        later = [place for place, used in enumerate(used_in) if max(used, default=-1) > stage]
        uses = [place for place, used in enumerate(used_in) if stage in used and made_in[place] < stage]
        makes = [place for place in later if made_in[place] == stage]
        carries = [place for place in later if made_in[place] < stage]
        part = keras.Model([tensors[i] for i in uses], [tensors[i] for i in makes])
        accept_masks(part)
        parts.append(Part(part, uses, makes, carries, StageMasks({}, {})))
    first, last = ([number[id(tensor)] for tensor in ends] for ends in (inputs, outputs))
    return _with_masks(Cut(parts, first, last, list(map(spec_of, tensors))))


def _with_masks(found: Cut) -> Cut:
    """The same cut, with masks among the tensors that stages hand on."""
    masks, specs = find_masks(
        [(part.model, part.uses, part.makes) for part in found.parts], found.inputs, found.outputs, found.specs
    )
    parts = []
    for stage, part in enumerate(found.parts):
        needed = {mask for later in masks[stage + 1 :] for mask in later.used.values()}
        carried = [mask for earlier in masks[:stage] for mask in earlier.made if mask in needed]
        parts.append(part._replace(carries=[*part.carries, *carried], masks=masks[stage]))
    return found._replace(parts=parts, specs=[*found.specs, *specs])


def spec_of(tensor: Any) -> tf.TensorSpec:
    """What a symbolic tensor of Keras becomes, for any number of rows."""
    return tf.TensorSpec([None, *tensor.shape[1:]], tf.as_dtype(tensor.dtype))


def _check(calls: Sequence[LayerCall], stage_of: Sequence[int]) -> None:
    stages: dict[int, int] = {}
    for call, stage in zip(calls, stage_of, strict=True):
        if stages.setdefault(id(call.layer), stage) != stage:
            raise ValueError(
                "A layer that is called twice must be in one stage, since its weights are on one device. Received: "
                f"{call.layer.name!r} in the stages {stages[id(call.layer)]} and {stage}; give `balance` as a list."
            )
        if type(call.layer).__name__ == "AddLoss":  # of Keras 2; it leads to no output, so no stage would run it
            raise ValueError(
                "A pipeline counts the losses that layers add, but not a tensor that was given to `model.add_loss`: call "
                f"`self.add_loss` in a layer. Received: {call.layer.name!r}."
            )
        if getattr(call.layer, "stateful", False) and hasattr(call.layer, "reset_states"):
            raise ValueError(
                "A layer that keeps a state from batch to batch cannot be in a pipeline, where batches overlap. Received: "
                f"{call.layer.name!r} with stateful=True."
            )
