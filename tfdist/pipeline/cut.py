"""Cuts a Keras model into stages, and finds the tensors and masks that pass between them."""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.graph import mask_of
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.graph import Edge, Graph, graph_of, ids_of, LayerCall
from tfdist.pipeline.layers.group import LayerGroup, state_of
from tfdist.pipeline.layers.tracing import spec_of, trace
from tfdist.spmd.loss_reductions import classify_tensors, CONSTANT, SAMPLES, TensorKind


class Part(NamedTuple):
    """One stage.

    Tensors are identified by index: the model's inputs first, then each layer's outputs in order,
    then masks.
    """

    model: LayerGroup
    inputs: list[int]  # the inputs of `model`
    outputs: list[int]  # its outputs, for later stages or the loss
    carries: list[int]  # passed through from earlier stages to later ones
    masks_used: dict[int, int]  # tensor -> the mask to attach to it before the stage
    masks_made: dict[int, int]  # mask -> the tensor that it is attached to after the stage

    @property
    def inputs_and_masks(self) -> list[int]:
        """Its inputs, followed by their masks."""
        return [*self.inputs, *dict.fromkeys(self.masks_used.values())]

    @property
    def outputs_and_masks(self) -> list[int]:
        """Its outputs, followed by the masks that it creates."""
        return [*self.outputs, *self.masks_made]


class Cut(NamedTuple):
    """A model that is cut into stages."""

    parts: list[Part]
    inputs: list[int]
    outputs: list[int]
    specs: dict[int, tf.TensorSpec]  # of the tensors that enter or leave a stage
    output_masks: dict[int, int]  # output -> the mask that the loss and metrics get with it
    kinds: dict[int, TensorKind]  # how tensors depend on the samples; empty without losses

    def crossing(self, stage: int) -> list[int]:
        """Returns the tensors that a stage passes to the next."""
        return [*self.parts[stage].carries, *self.parts[stage].outputs_and_masks]


def cut(
    model: keras.Model, starts: Sequence[int], *, inline: bool = False, may_tie: bool = False
) -> Cut:
    """Cuts a model into stages that share its layers.

    `starts` holds the index of each stage's first call in `graph_of(model)`.
    """
    calls, inputs, outputs = graph_of(model, inline=inline)
    stage_of = [bisect.bisect_right(starts, index) - 1 for index in range(len(calls))]
    _check(calls, stage_of, may_tie)
    tensors = [*inputs, *(tensor for call in calls for tensor in call.outputs)]
    number = {id(tensor): index for index, tensor in enumerate(tensors)}
    # An input is made before the first stage, and an output is used after the last one.
    made_in = [-1] * len(inputs)
    for call, stage in zip(calls, stage_of, strict=True):
        made_in += [stage] * len(call.outputs)

    used_in: list[set[int]] = [set() for _ in tensors]
    for taken, stage in zip(
        [*(call.inputs for call in calls), outputs], [*stage_of, len(starts)], strict=True
    ):
        for tensor in taken:
            used_in[number[id(tensor)]].add(stage)
    parts: list[Part] = []
    for stage in range(len(starts)):
        later = [index for index, used in enumerate(used_in) if max(used, default=-1) > stage]
        uses = [
            index for index, used in enumerate(used_in) if stage in used and made_in[index] < stage
        ]
        makes = [index for index in later if made_in[index] == stage]
        carries = [index for index in later if made_in[index] < stage]
        own = [
            call for call, call_stage in zip(calls, stage_of, strict=True) if call_stage == stage
        ]
        part = LayerGroup(
            Graph(own, [tensors[i] for i in uses], [tensors[i] for i in makes]),
            [earlier.model for earlier in parts],
        )
        parts.append(Part(part, uses, makes, carries, {}, {}))
    first = [number[id(tensor)] for tensor in inputs]
    last = [number[id(tensor)] for tensor in outputs]
    model_cut = Cut(parts, first, last, {i: spec_of(tensors[i].symbolic) for i in first}, {}, {})
    _add_specs_and_masks(model_cut, tensors)
    return model_cut


def _add_specs_and_masks(model_cut: Cut, edges: Sequence[Edge]) -> None:
    """Adds the specs, masks and kinds of what crosses stages, by tracing a forward pass.

    The symbolic graph does not show them reliably: KerasHub's layers attach masks only inside
    `call`, and a dtype policy may have changed.
    """
    tensors: dict[int, tf.Tensor] = {}
    # Keyed by the mask's id. Each entry holds its mask, so that the id is not reused.
    origins: dict[int, tuple[Part, int, tf.Tensor]] = {}
    numbers: dict[int, int] = {}

    def masks_of(used: list[int]) -> Iterator[tuple[int, int]]:
        for i in used:
            mask = mask_of(tensors[i])
            if mask is not None:
                number = numbers.setdefault(id(mask), len(edges) + len(numbers))
                maker, tensor, _ = origins[id(mask)]
                model_cut.specs[number] = _dense_spec(mask)
                maker.masks_made[number] = tensor
                yield i, number

    def forward(*inputs: tf.Tensor) -> None:
        tensors.update(zip(model_cut.inputs, inputs, strict=True))
        losses = []
        for part in model_cut.parts:
            part.masks_used.update(masks_of(part.inputs))
            weights = [
                first_copy(unwrap(variable)).read_value()
                for variable in part.model.trainable_variables
            ]
            outputs, added = part.model.call_with_weights(
                [tensors[i] for i in part.inputs], weights
            )
            losses.extend(added)
            for i, output in zip(part.outputs, outputs, strict=True):
                declared = spec_of(edges[i].symbolic).shape
                if isinstance(output, tf.Tensor) and output.shape.is_compatible_with(declared):
                    output.set_shape(declared)
                tensors[i] = output
                model_cut.specs[i] = _dense_spec(output)
            for i in (*part.outputs, *part.inputs):  # a layer may attach one to its input
                mask = mask_of(tensors[i])
                if mask is not None:
                    origins.setdefault(id(mask), (part, i, mask))
        model_cut.output_masks.update(masks_of(model_cut.outputs))
        if losses:
            _add_kinds(model_cut, tensors)

    trace(forward, [edges[i].symbolic for i in model_cut.inputs])
    for stage, part in enumerate(model_cut.parts):
        needed = set(model_cut.output_masks.values())
        for later in model_cut.parts[stage + 1 :]:
            needed.update(later.masks_used.values())
        for earlier in model_cut.parts[:stage]:
            part.carries.extend(mask for mask in earlier.masks_made if mask in needed)


def _add_kinds(model_cut: Cut, tensors: dict[int, tf.Tensor]) -> None:
    """Records how traced tensors depend on the samples, which a later stage cannot see."""
    input_kinds = {tensors[i].name: SAMPLES for i in model_cut.inputs}
    outputs = [tensors[i] for i in model_cut.outputs]
    kinds = classify_tensors(tf.compat.v1.get_default_graph(), input_kinds, outputs)
    for i, tensor in tensors.items():
        model_cut.kinds[i] = kinds[tensor.name] if tf.is_symbolic_tensor(tensor) else CONSTANT


def _dense_spec(tensor: tf.Tensor) -> tf.TensorSpec:
    if not isinstance(tensor, tf.Tensor) or tensor.shape.rank is None:
        message = (
            "Only dense tensors of known rank can cross stages: pass `balance` as a list that "
            "keeps this one in a stage."
        )
        raise UnsupportedError(message, tensor=str(tensor))
    return spec_of(tensor)


def inseparable(calls: Sequence[LayerCall], may_tie: bool) -> Iterator[tuple[int, int]]:
    """Yields the pairs of calls that must be in one stage.

    Two calls must stay together if they share state, such as statistics or seeds. So must two that
    share trainable weights, unless `may_tie` is set.
    """
    first: dict[int, int] = {}
    for index, call in enumerate(calls):
        variable_ids = list(map(id, state_of(call.layer)))
        if not may_tie:
            variable_ids.extend(ids_of([call.layer], "trainable_weights"))
        for variable in variable_ids:
            if first.setdefault(variable, index) != index:
                yield first[variable], index


def _check(calls: Sequence[LayerCall], stage_of: Sequence[int], may_tie: bool) -> None:
    for first, later in inseparable(calls, may_tie):
        if stage_of[first] != stage_of[later]:
            raise UnsupportedError(
                "Stages can share trainable weights only if they update together, with "
                'schedule="gpipe" or "1f1b", and never '
                "statistics or seeds. Change the schedule, or pass `balance` as a list that "
                "keeps both uses in one stage.",
                layer=calls[later].layer.name,
                stages=(stage_of[first], stage_of[later]),
            )
    for call in calls:
        # Keras 2's `AddLoss` layer leads to no output, so no stage would run it.
        if type(call.layer).__name__ == "AddLoss":
            raise UnsupportedError(
                "A pipeline cannot run `model.add_loss`: call `self.add_loss` in a layer.",
                add_loss=call.layer.name,
            )
        if getattr(call.layer, "stateful", False) and hasattr(call.layer, "reset_states"):
            raise UnsupportedError(
                "Batches overlap in a pipeline, so no layer can be stateful.",
                layer=call.layer.name,
                stateful=True,
            )
