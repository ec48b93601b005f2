"""Carries the tensors in flight from one step of an asynchronous pipeline to the next."""

import tensorflow as tf

from tfdist.pipeline.passes import State


class InFlight:
    """The pipeline's queues, kept as a flat list of tensors between steps.

    `tf.function` would take over 10 ms to match and pack the queues of 8 stages.
    """

    def __init__(self, state: State) -> None:
        self._initial = state
        self._tensors = list[tf.Tensor]()
        # The graph that ran last, and returned `_tensors`.
        self._graph: tf.types.experimental.ConcreteFunction = None
        self._successors: dict[object, tuple[object, tf.types.experimental.ConcreteFunction]] = {}

    def clear(self) -> None:
        """Returns to the initial state."""
        self._graph = None
        self._tensors = []

    @property
    def state(self) -> State:
        if self._graph is None:
            return self._initial
        return self._graph.function_type.pack_output(self._tensors)

    def advance(self, step: tf.types.experimental.PolymorphicFunction, *arguments: object) -> None:
        """Replaces the state by `step(state, *arguments)`."""
        arguments = tf.nest.map_structure(
            lambda x: x if x is None else tf.convert_to_tensor(x), arguments, expand_composites=True
        )
        inputs = self._tensors + [
            tensor
            for tensor in tf.nest.flatten(arguments, expand_composites=True)
            if tensor is not None
        ]
        structure = tf.nest.map_structure(lambda tensor: getattr(tensor, "dtype", None), arguments)
        signature = structure, [tensor.shape.as_list() for tensor in inputs]
        known, graph = self._successors.get((self._graph, step), (None, None))
        if signature != known:
            graph = step.get_concrete_function(self.state, *arguments)
            self._successors[self._graph, step] = signature, graph
        self._tensors = list(graph.inference_fn.call_flat(*inputs, *graph.captured_inputs) or ())
        self._graph = graph
