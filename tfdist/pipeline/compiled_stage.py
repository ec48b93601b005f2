"""A stage compiled into a forward and a backward function."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

import tensorflow as tf

from tfdist._compat.models.calling import LayerLoss
from tfdist._compat.models.graph import attach_mask, mask_of
from tfdist._compat.models.losses import is_broadcast
from tfdist._compat.variables import first_copy, unwrap, variable_path
from tfdist.errors import UnsupportedError
from tfdist.graph.op_types import (
    CASTS,
)
from tfdist.pipeline.cut import Cut
from tfdist.pipeline.empty_microbatches import with_dummy_sample
from tfdist.spmd.loss_reductions import classify_tensors, CONSTANT, MEAN, SAMPLES, SUM
from tfdist.state.placement import is_sharded
from tfdist.step.factor_sums import Factors, LayerCalls

RunPass: TypeAlias = Callable[[Callable[[], list[tf.Tensor]]], list[tf.Tensor]]
"""Traces a pass into the current graph, as it is or compiled by XLA."""


class _Passes(NamedTuple):
    """The results of both passes in their common graph."""

    outputs: list[tf.Tensor]
    loss: tf.Tensor
    gradients: list[tf.Tensor | None]  # of the inputs, then of the weights
    num_forward_ops: int  # the graph's later operations are the backward pass


class CompiledStage:
    """A stage's forward and backward functions, which take the weights as arguments.

    The backward pass may run at any time after the forward pass.

    ```
    forward(x, W)           -> y, saved           activations and dropout masks, not the weights
    backward(dy, saved, W) -> dx, dW           W may differ from that of the forward pass
    ```

    Both functions are pruned from one traced graph, so that nothing is computed twice. With
    `recompute`, only the inputs and the results of random and stateful operations are saved, and
    the rest is recomputed.

    Attributes:
        inexact_layers: The names of the layers whose losses may change if a batch is split.
        is_sparse: For each variable, whether its gradient consists of the slices of lookups; None
            if it has no gradient.
        captured_ids: The ids of the tensors that the layers capture, such as variable handles.
    """

    def __init__(
        self,
        cut: Cut,
        stage: int,
        device: str,
        recompute: bool,
        run: RunPass,
        factors: Factors | None,
    ) -> None:
        self._run = run
        self._factors = factors
        self.calls = LayerCalls()
        self.device = device
        self._part = cut.parts[stage]
        model = cut.parts[stage].model
        self.variables = [first_copy(unwrap(variable)) for variable in model.trainable_variables]
        others = [
            first_copy(unwrap(variable))
            for variable in model.non_trainable_variables
            if not is_sharded(variable)
        ]
        self.statistics = [variable for variable in others if variable.dtype.is_floating]
        self._model = model
        self._wants_input_gradients = stage > 0
        self._recompute = recompute
        self._input_specs = [cut.specs[i] for i in self._part.inputs_and_masks]
        self._output_specs = [cut.specs[i] for i in self._part.outputs_and_masks]
        # Masks have no entry.
        self._input_kinds = [cut.kinds.get(i, SAMPLES) for i in self._part.inputs_and_masks]
        self._has_summed_loss = False
        self.inexact_layers: set[str] = set()
        self._trace()

    def forward(
        self, inputs: Sequence[tf.Tensor], weights: Sequence[tf.Tensor], fraction: tf.Tensor
    ) -> tuple[list[tf.Tensor], tf.Tensor, list[tf.Tensor]]:
        """Returns the outputs, the sum of the layers' losses, and the tensors for `backward`.

        `fraction` is the inputs' part of the global batch, by which the caller weights the loss.
        """
        if self._has_summed_loss:
            inputs = [*inputs, fraction]
        with tf.device(self.device):
            results = list(self._forward(*inputs, *weights))
        ends = len(self._output_specs)
        return results[:ends], results[ends], results[ends + 1 : ends + 1 + self._num_saved]

    def backward(
        self,
        gradients: Sequence[tf.Tensor],
        saved: Sequence[tf.Tensor],
        weights: Sequence[tf.Tensor],
        share: tf.Tensor,
    ) -> tuple[list[tf.Tensor], list[tf.Tensor], LayerCalls]:
        """Returns the gradients of the inputs and variables, and the layer calls for K-FAC.

        A gradient that does not exist is None.

        `gradients` leaves out integer outputs; `share` is the weight of the layers' losses.
        """
        with tf.device(self.device):
            results = iter(self._backward(*gradients, share, *saved, *weights))
        grads = [next(results) if has else None for has in self._has_gradient]
        count = len(self._input_specs)
        return grads[:count], grads[count:], tf.nest.pack_sequence_as(self.calls, list(results))

    def _trace(self) -> None:
        """Traces both passes into one graph, and prunes each function from it.

        The graph takes `fraction`, the inputs, the weights, the outputs' gradients and `share`.
        `share` is the upstream gradient of the loss, so it is passed as the last of `gradients`.
        The saved tensors are outputs of the forward function, and are fed to the backward one.
        """
        weights = [tf.TensorSpec(variable.shape, variable.dtype) for variable in self.variables]
        # Integers have no gradient.
        gradients = [spec for spec in self._output_specs if spec.dtype.is_floating]
        scalar = tf.TensorSpec([], tf.float32)
        specs = [scalar, *self._input_specs, *weights, *gradients, scalar]
        # `wrap_function` would make graph outputs of all that it gets back, so the record is kept
        # on the side.
        traced: list[_Passes] = []

        def trace_passes(*args: tf.Tensor) -> list[tf.Tensor]:
            traced.append(self._forward_and_backward(*args))
            return traced[-1].outputs

        graph = tf.compat.v1.wrap_function(trace_passes, specs)
        passes = traced[-1]
        self._check_uses(graph)
        self.captured_ids = {id(external) for external, _ in graph.graph.captures}
        # The graph's inputs also include the handles of captured variables.
        fraction, *tensors = [tensor for tensor in graph.inputs if tensor.dtype != tf.resource]
        inputs, weights, gradients = _split(tensors, len(self._input_specs), len(self.variables))
        # Other stages need not wait for the all-reduce of the batch size.
        if self._has_summed_loss:
            inputs.append(fraction)
        operations = graph.graph.get_operations()
        forward = operations[: passes.num_forward_ops]
        backward = operations[passes.num_forward_ops :]
        input_names = {tensor.name for tensor in inputs}
        forward_names = {operation.name for operation in forward}

        def is_saved(tensor: tf.Tensor) -> bool:
            if self._recompute:  # only what cannot be recomputed
                return tensor.name in input_names or tensor.op.op_def.is_stateful
            return tensor.op.name in forward_names and tensor.op.type != "Const"

        # The unused zeros that `tf.custom_gradient` leaves would have each layer's output saved.
        if self.calls:
            backward = [
                op
                for op in backward
                if op.type != "ZerosLike" or op.inputs[0].op.type != "IdentityN"
            ]
        saved = _needed(backward, {tensor.name for tensor in (*weights, *gradients)}, is_saved)
        self._num_saved = len(saved)
        # No output depends on an assignment, such as that of a moving mean, so `prune` would drop
        # it.
        updates = [operation for operation in forward if operation.type.startswith("Assign")]
        self._has_gradient = [value is not None for value in passes.gradients]
        results = [*passes.outputs, passes.loss, *saved, *updates]
        self._forward = _not_inlined(self._run, graph.prune([*inputs, *weights], results))
        grads = [value for value in passes.gradients if value is not None]
        grads += tf.nest.flatten(self.calls)
        # This edits the graph, so the forward function must be pruned first.
        _disconnect_unsaved_outputs(graph.graph, saved)
        self._backward = _not_inlined(self._run, graph.prune([*gradients, *saved, *weights], grads))

    def _forward_and_backward(self, fraction: tf.Tensor, *args: tf.Tensor) -> _Passes:
        inputs, weights, gradients = _split(args, len(self._input_specs), len(self.variables))
        with tf.device(self.device):
            if self._factors is None:  # K-FAC would count the dummy
                outputs, losses = with_dummy_sample(
                    self._model, inputs, lambda padded: self._call(padded, weights, fraction)
                )
            else:
                outputs, losses = self._call(inputs, weights, fraction)
            loss = tf.add_n(losses or [tf.zeros([])])
            num_forward_ops = len(tf.compat.v1.get_default_graph().get_operations())
            wanted = [*(inputs if self._wants_input_gradients else []), *weights]
            ends = [value for value in outputs if value.dtype.is_floating]
            grads = tf.gradients([*ends, loss], wanted, grad_ys=gradients) if wanted else []
        self.is_sparse = [
            None if value is None or not variable.trainable else isinstance(value, tf.IndexedSlices)
            for variable, value in zip(
                self.variables, grads[len(grads) - len(weights) :], strict=True
            )
        ]
        grads = [None if value is None else tf.convert_to_tensor(value) for value in grads]
        if self._wants_input_gradients:  # the previous stage expects a gradient for each output
            for index, tensor in enumerate(inputs):
                if grads[index] is None and tensor.dtype.is_floating:
                    grads[index] = tf.zeros_like(tensor)
        else:
            grads[:0] = [None] * len(inputs)
        for index, variable in enumerate(self.variables, len(inputs)):
            # Keras may list it as trainable, but a tape does not watch it.
            if not variable.trainable:
                grads[index] = None
        if self._factors is not None:
            pairs = zip(self._model.trainable_variables, grads[len(inputs) :], strict=True)
            calls = self._factors.take_calls(
                [variable for variable, gradient in pairs if gradient is not None]
            )
            # The identities make these values operations of the backward pass, whose inputs are
            # saved or recomputed.
            with tf.device(self.device):
                self.calls = tf.nest.map_structure(
                    lambda value: tf.identity(tf.convert_to_tensor(value)), calls
                )
        return _Passes(outputs, loss, grads, num_forward_ops)

    def _call(
        self, inputs: list[tf.Tensor], weights: list[tf.Tensor], fraction: tf.Tensor
    ) -> tuple[list[tf.Tensor], list[tf.Tensor]]:
        """Returns the layers' outputs and losses; masks enter and leave as separate tensors."""
        part = self._part
        tensors = dict(zip(self._part.inputs_and_masks, inputs, strict=True))
        for tensor, mask in part.masks_used.items():
            attach_mask(tensors[tensor], tensors[mask])
        outputs, losses = self._model.call_with_weights([tensors[i] for i in part.inputs], weights)
        tensors.update(zip(part.outputs, outputs, strict=True))
        masks = [mask_of(tensors[i]) for i in part.masks_made.values()]
        return [*outputs, *masks], self._scale_losses(losses, inputs, outputs, fraction)

    def _scale_losses(
        self,
        losses: list[LayerLoss],
        inputs: list[tf.Tensor],
        outputs: list[tf.Tensor],
        fraction: tf.Tensor,
    ) -> list[tf.Tensor]:
        """Returns scalars that add up to the global batch's losses once weighted by `fraction`."""
        if not losses:
            return []
        totals = [tf.reduce_sum(loss.value) for loss in losses]
        names = [tensor.name for tensor in inputs]
        input_kinds = dict(zip(names, self._input_kinds, strict=True))
        kinds = classify_tensors(fraction.graph, input_kinds, outputs)

        scaled = []
        for loss, total in zip(losses, totals, strict=True):
            kind = kinds[total.name]
            if is_broadcast(loss.value) or kind not in (SUM, MEAN, CONSTANT):
                self.inexact_layers.add(loss.layer)
            if kind is SUM:
                self._has_summed_loss = True
                scaled.append(tf.math.divide_no_nan(total, fraction))
            else:
                scaled.append(total)
        return scaled

    def _check_uses(self, graph: tf.types.experimental.ConcreteFunction) -> None:
        captured = {id(external): internal for external, internal in graph.graph.captures}
        for variable, local in zip(self._model.trainable_variables, self.variables, strict=True):
            # `handle` would gather a sharded variable, so read `_handle`.
            handle = captured.get(id(local._handle if is_sharded(variable) else local.handle))
            if handle is not None and handle.consumers():
                raise UnsupportedError(
                    "A layer of a pipeline must read its weights through its own attributes, "
                    "since each pass substitutes them.",
                    weight=variable_path(variable),
                    read_by=handle.consumers()[0].name,
                )


def _not_inlined(
    run: RunPass, part: Callable[..., list[tf.Tensor]]
) -> Callable[..., list[tf.Tensor]]:
    """Wraps a function as one operation, which starts when all its inputs are ready.

    Inlined, some of its operations could run before the weights are read that others need, and
    TensorFlow would lose the dependency of the update on that read.
    """
    return tf.function(
        lambda *args: run(lambda: part(*args)),
        autograph=False,
        experimental_attributes={"_noinline": True},
    )


def _needed(
    operations: Sequence[tf.Operation], fed_names: set[str], is_saved: Callable[[tf.Tensor], bool]
) -> list[tf.Tensor]:
    """Returns the distinct tensors that must be saved to run operations, except `fed_names`."""
    saved: dict[str, tf.Tensor] = {}
    waiting = list(operations)
    seen = set(operations)
    while waiting:
        for tensor in waiting.pop().inputs:
            if (
                tensor.name in fed_names
                or tensor.name in saved
                or tensor.dtype == tf.resource
                or _is_weight(tensor, fed_names)
            ):
                continue
            if is_saved(tensor):
                saved[tensor.name] = tensor
            elif tensor.op not in seen:
                seen.add(tensor.op)
                waiting.append(tensor.op)
    return list(saved.values())


def _disconnect_unsaved_outputs(graph: tf.Graph, saved: Sequence[tf.Tensor]) -> None:
    """Replaces the other outputs of the operations that produce `saved` by placeholders.

    `prune` leaves out an operation if any of its outputs is fed. Yet it copies all ancestors of the
    fed tensors, and fails if one of them reads another output of that operation. No gradient
    depends on these copies, so the placeholders need no values.
    """
    saved_names = {tensor.name for tensor in saved}
    producers = {tensor.op for tensor in saved}
    with graph.as_default():
        for operation in graph.get_operations():
            for index, tensor in enumerate(operation.inputs):
                if tensor.op in producers and tensor.name not in saved_names:
                    placeholder = tf.compat.v1.placeholder(tensor.dtype, tensor.shape)
                    operation._update_input(index, placeholder)


def _is_weight(tensor: tf.Tensor, fed_names: set[str]) -> bool:
    """Returns whether a tensor is a cast of a fed one, as a weight is under mixed precision.

    Saving it would keep a copy of the weight, and ignore the one that `backward` is given.
    """
    return tensor.op.type in CASTS and (
        tensor.op.inputs[0].name in fed_names or _is_weight(tensor.op.inputs[0], fed_names)
    )


def _split(
    tensors: Sequence[tf.Tensor], first: int, second: int
) -> tuple[list[tf.Tensor], list[tf.Tensor], list[tf.Tensor]]:
    return (
        list(tensors[:first]),
        list(tensors[first : first + second]),
        list(tensors[first + second :]),
    )
