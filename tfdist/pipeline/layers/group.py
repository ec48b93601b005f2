"""Consecutive calls of a model's graph as one layer."""

from __future__ import annotations

from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.calling import call_context, call_with_weights, LayerLoss
from tfdist._compat.models.layers import own_weights
from tfdist.pipeline.layers.graph import Graph, ids_of


class LayerGroup(keras.layers.Layer):
    """A layer that runs a graph from a list of inputs to a list of outputs.

    Unlike in a Functional model, layer names may repeat.

    Attributes:
        regularized: The ids of the layers and weights of the `earlier` groups, which add the
            regularization of tied weights.
    """

    _graph: Graph
    regularized: set[int]

    def __init__(self, graph: Graph, earlier: Sequence[LayerGroup] = ()) -> None:
        super().__init__(name=f"stage_{len(earlier)}", dtype="float32", autocast=False)
        self.layers = list(
            {
                id(call.layer): call.layer
                for call in graph.calls
                if isinstance(call.layer, keras.layers.Layer)
            }.values()
        )
        regularized = ids_of(earlier, "weights")
        for group in earlier:
            regularized.update(id(layer) for layer in group._flatten_layers())
        self.__dict__.update(_graph=graph, regularized=regularized)  # hidden from Keras's tracking
        self._convert_input_args = False
        self._allow_non_tensor_positional_args = True
        self.built = True

    def call(self, inputs: list[tf.Tensor], training: bool | None = None) -> list[tf.Tensor]:
        tensors = dict(zip(self._graph.inputs, tf.nest.flatten(inputs), strict=True))
        with call_context(self, training):
            for call in self._graph.calls:
                outputs = call.run([tensors[edge] for edge in call.inputs], training)
                tensors.update(zip(call.outputs, outputs, strict=False))
        return [tensors[edge] for edge in self._graph.outputs]

    # `do_not_convert` would turn AutoGraph off for the layers too.
    vars(call)["autograph_info__"] = None

    def call_with_weights(
        self, inputs: list[tf.Tensor], weights: list[tf.Tensor]
    ) -> tuple[list[tf.Tensor], list[LayerLoss]]:
        """Returns the training outputs and losses, with `weights` as the trainable variables."""
        return call_with_weights(self, inputs, weights, self.regularized)

    def compute_mask(self, inputs: object, mask: object = None) -> None:
        """Does nothing, so that the outputs keep the masks that the layers have attached."""

    def _get_regularization_losses(self) -> list[tf.Tensor]:
        weights = [weight for weight in self.trainable_weights if weight.regularizer is not None]
        losses = zip(weights, super()._get_regularization_losses(), strict=True)
        return [loss for weight, loss in losses if id(weight) not in self.regularized]


def state_of(top: keras.layers.Layer) -> list[tf.Variable]:
    """Returns the variables that a forward pass may change, such as statistics and seeds.

    Frozen and quantized weights are excluded.
    """
    if not isinstance(top, keras.layers.Layer):
        return []

    state = []
    for layer in top._flatten_layers():
        if not getattr(layer, "quantization_mode", None):
            trainable, others = own_weights(layer)
            frozen = set(map(id, trainable))
            state += [
                variable
                for variable in others
                if id(variable) not in frozen and hasattr(variable, "assign")
            ]
        state += [generator.state for generator in getattr(layer, "_seed_generators", ())]
    return state
