"""A stage as two functions: forward, and backward from what forward has kept."""

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.variables import first_copy, unwrap, variable_path
from tfdist.pipeline.cut import Cut
from tfdist.pipeline.layers.keras_versions import call_with_weights
from tfdist.pipeline.layers.masks import attach_mask, mask_of

# What may stand between a weight and its use without being worth keeping.
_VIEWS = ("Cast", "Identity")


class CompiledStage:
    """Runs a part of a model forward and, at any later time, backward, with weights that are arguments.

    ```
    forward(x, W)         -> y, kept            activations, dropout's mask: not the weights
    backward(dy, kept, W) -> dx, dW             W may be others than those of the forward pass
    ```

    Both come out of one traced graph, which is cut where the backward part begins, so that nothing is computed twice. With
    `recompute`, what is kept are the inputs and what random and stateful operations gave; the rest is computed again.
    """

    def __init__(self, cut: Cut, stage: int, device: str, recompute: bool = False) -> None:
        self.device, self._part, model = device, cut.parts[stage], cut.parts[stage].model
        self.variables = [first_copy(unwrap(variable)) for variable in model.trainable_variables]
        others = [first_copy(unwrap(variable)) for variable in model.non_trainable_variables]
        self.statistics = [variable for variable in others if variable.dtype.is_floating]
        self._model, self._wants_input_gradients, self._recompute = model, stage > 0, recompute
        self._input_specs, self._output_specs = ([cut.specs[i] for i in ends] for ends in (self._part.takes, self._part.gives))
        self._trace()

    def forward(self, inputs: Sequence[Any], weights: Sequence[Any]) -> tuple[list[Any], Any, list[Any]]:
        """The outputs, the sum of the layers' own losses, such as regularisation, and what the backward pass needs."""
        with tf.device(self.device):
            found = list(self._forward(*inputs, *weights))
        ends = len(self._output_specs)
        return found[:ends], found[ends], found[ends + 1 : ends + 1 + self._num_kept]

    def backward(
        self, gradients: Sequence[Any], kept: Sequence[Any], weights: Sequence[Any], share: Any
    ) -> tuple[list[Any], list[Any]]:
        """The gradients of the inputs and of the variables, None for those that have none.

        Outputs that are whole numbers are left out of `gradients`; `share` is how much of the layers' own losses counts.
        """
        with tf.device(self.device):
            found = iter(self._backward(*gradients, share, *kept, *weights))
        made = [next(found) if has else None for has in self._has_gradient]
        count = len(self._input_specs)
        return made[:count], made[count:]

    def _trace(self) -> None:
        weights = [tf.TensorSpec(variable.shape, variable.dtype) for variable in self.variables]
        # Whole numbers have no gradient.
        gradients = [spec for spec in self._output_specs if spec.dtype.is_floating]
        specs = [*self._input_specs, *weights, *gradients, tf.TensorSpec([], tf.float32)]
        notes: dict[str, Any] = {}
        graph = tf.compat.v1.wrap_function(lambda *given: self._both(notes, *given), specs)
        self._check_uses(graph)
        tensors = [tensor for tensor in graph.inputs if tensor.dtype != tf.resource]
        inputs, weights, gradients = _split(tensors, len(self._input_specs), len(self.variables))
        operations = graph.graph.get_operations()
        forward, backward = operations[: notes["operations"]], operations[notes["operations"] :]
        input_names, forward_names = {tensor.name for tensor in inputs}, {operation.name for operation in forward}

        def is_kept(tensor: Any) -> bool:
            if self._recompute:  # what could not be computed again from others
                return tensor.name in input_names or tensor.op.op_def.is_stateful
            return tensor.op.name in forward_names and tensor.op.type != "Const"

        kept = _needed(backward, {tensor.name for tensor in (*weights, *gradients)}, is_kept)
        self._num_kept = len(kept)
        updates = [operation for operation in forward if operation.type.startswith("Assign")]
        self._has_gradient = [each is not None for each in notes["made"]]
        self._forward = _as_one(graph.prune([*inputs, *weights], [*notes["outputs"], notes["loss"], *kept, *updates]))
        made = [each for each in notes["made"] if each is not None]
        self._backward = _as_one(graph.prune([*gradients, *kept, *weights], made))

    def _both(self, notes: dict[str, Any], *given: Any) -> Any:
        """The forward and the backward pass in one graph."""
        inputs, weights, gradients = _split(given, len(self._input_specs), len(self.variables))
        with tf.device(self.device):
            outputs, losses = self._call(inputs, weights)
            loss = tf.add_n([tf.cast(each, tf.float32) for each in losses] or [tf.zeros([])])
            notes["operations"] = len(tf.compat.v1.get_default_graph().get_operations())
            wanted = [*(inputs if self._wants_input_gradients else []), *weights]
            ends = [each for each in outputs if each.dtype.is_floating]
            made = tf.gradients([*ends, loss], wanted, grad_ys=gradients) if wanted else []
        made = [None if each is None else tf.convert_to_tensor(each) for each in made]
        if self._wants_input_gradients:  # the stage before goes back through all that it has made
            made[: len(inputs)] = [_or_zero(each, to) for each, to in zip(made, inputs, strict=False)]
        else:
            made[:0] = [None] * len(inputs)
        for place, variable in enumerate(self.variables, len(inputs)):
            if not variable.trainable:  # Keras may list it as trainable, but a tape does not watch it
                made[place] = None
        notes |= {"outputs": outputs, "loss": loss, "made": made}
        return outputs

    def _call(self, inputs: list[tf.Tensor], weights: list[tf.Tensor]) -> tuple[list[tf.Tensor], list[tf.Tensor]]:
        """The outputs and the losses of the layers; masks are among inputs and outputs as tensors of their own."""
        part, tensors = self._part, dict(zip(self._part.takes, inputs, strict=True))
        for tensor, mask in part.masks.used.items():
            attach_mask(tensors[tensor], tensors[mask])
        outputs, losses = call_with_weights(self._model, [tensors[i] for i in part.uses], weights)
        tensors.update(zip(part.makes, outputs, strict=True))
        return [*outputs, *(mask_of(tensors[i]) for i in part.masks.made.values())], losses

    def _check_uses(self, graph: Any) -> None:
        captured = {id(external): internal for external, internal in graph.graph.captures}
        for variable, kept in zip(self._model.trainable_variables, self.variables, strict=True):
            handle = captured.get(id(kept.handle))
            if handle is not None and handle.consumers():
                raise ValueError(
                    "A layer of a pipeline must take its weights from its own attributes, since each pass is given other ones. "
                    f"Received: {variable_path(variable)!r}, which {handle.consumers()[0].name!r} reads by itself."
                )


def _or_zero(gradient: Any, to: Any) -> Any:
    return tf.zeros_like(to) if gradient is None and to.dtype.is_floating else gradient


def _as_one(part: Any) -> Any:
    """The function as one operation, which begins when all that it takes is there.

    TensorFlow would put its operations between the others, where some run before weights are read that others of them take. It
    forgets then that an update comes after that reading.
    """
    return tf.function(part, autograph=False, experimental_attributes={"_noinline": True})


def _needed(operations: Sequence[Any], given: set[str], is_kept: Callable[[Any], bool]) -> list[Any]:
    """The tensors, each once, that operations come down to: those that are to be kept. What is given is not among them."""
    found: dict[str, Any] = {}
    waiting, seen = list(operations), set(operations)
    while waiting:
        for tensor in waiting.pop().inputs:
            if tensor.name in given or tensor.name in found or tensor.dtype == tf.resource or _is_weight(tensor, given):
                continue
            if is_kept(tensor):
                found[tensor.name] = tensor
            elif tensor.op not in seen:
                seen.add(tensor.op)
                waiting.append(tensor.op)
    return list(found.values())


def _is_weight(tensor: Any, given: set[str]) -> bool:
    return tensor.op.type in _VIEWS and (tensor.op.inputs[0].name in given or _is_weight(tensor.op.inputs[0], given))


def _split(tensors: Sequence[Any], first: int, second: int) -> tuple[list[Any], list[Any], list[Any]]:
    return list(tensors[:first]), list(tensors[first : first + second]), list(tensors[first + second :])
