"""Lets users declare that a function treats each sample alone."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import cast, TypeVar

import tensorflow as tf
from tensorflow.python.eager import record
from tensorflow.python.framework import func_graph

from tfdist.errors import UsageError
from tfdist.spmd.layouts import merge_batches
from tfdist.spmd.markers import defer
from tfdist.spmd.placement import Multiple, Partial, Placement, REPLICATED, Sharded
from tfdist.spmd.program import Locals, Value
from tfdist.spmd.resharding import check, length_of, Resharder
from tfdist.spmd.signature import Layout
from tfdist.step.global_batch.tracing import is_at_top_level, is_tracing_globally

_Function = TypeVar("_Function", bound=Callable[..., object])
_FlatFunction = Callable[[Sequence[tf.Tensor]], object]


def per_sample(function: _Function) -> _Function:
    """Declares that a function treats each sample alone, so that it can run on shards.

    tfdist gathers the batch for what it cannot prove to be per-sample, such as `tf.numpy_function`,
    `tf.map_fn` or a custom operation. The declaration saves that gather. It is not verified: a
    function that does combine samples then sees only those of its replica.

    ```
    function(concat(a, b)) = concat(function(a), function(b))
    ```

    It has no effect in one process, or inside a loop, branch or nested `tf.function`.

    Args:
        function: Takes and returns dense tensors, possibly nested, with one row for each sample.
            Arguments may also be scalars and Python values. It must not use trainable weights.

    Returns:
        The function, with the same values and gradients.

    Raises:
        UsageError: When a step calls it, if it uses trainable weights or tensors of the step that
            are not among its arguments, or returns anything but tensors with a batch axis.

    Example:
        >>> @tfdist.per_sample
        ... def running_totals(rows):
        ...     return tf.map_fn(tf.cumsum, rows)
        >>> running_totals(tf.constant([[1, 2], [3, 4]])).numpy().tolist()
        [[1, 3], [3, 7]]
    """

    @tf.autograph.experimental.do_not_convert
    def declared(convert: Callable[..., object], arguments: object) -> object:
        flat = tf.nest.flatten(arguments)
        positions = [index for index, value in enumerate(flat) if isinstance(value, tf.Tensor)]

        def on_tensors(tensors: Sequence[tf.Tensor]) -> object:
            values = list(flat)
            for position, tensor in zip(positions, tensors, strict=True):
                values[position] = tensor
            args, kwargs = tf.nest.pack_sequence_as(arguments, values)
            return convert(*args, **kwargs)

        name = getattr(function, "__name__", repr(function))
        return _deferred(on_tensors, [flat[position] for position in positions], name)

    @functools.wraps(function)
    def wrapper(*args: object, **kwargs: object) -> object:
        autograph = tf.__internal__.autograph
        status = autograph.control_status_ctx()
        converted = autograph.tf_convert(function, status, convert_by_default=False)
        if is_tracing_globally() and is_at_top_level():
            return declared(converted, (args, kwargs))
        return converted(*args, **kwargs)

    wrapper.autograph_info__ = None  # type: ignore[attr-defined]
    return cast(_Function, wrapper)


def _deferred(function: _FlatFunction, tensors: Sequence[tf.Tensor], name: str) -> object:
    """Leaves the function and its gradient to the replicas."""
    graph = func_graph.FuncGraph("tfdist_per_sample")
    with graph.as_default(), record.stop_recording():
        result = function([tf.compat.v1.placeholder(t.dtype, t.shape) for t in tensors])
    outputs = tf.nest.flatten(result)
    if graph.trainable_variables or any(map(tf.is_symbolic_tensor, graph.external_captures)):
        raise UsageError(
            "A tfdist.per_sample function must get its tensors as dense arguments, and must not "
            "use trainable weights. Declare only the part between the layers.",
            function=name,
        )
    if not all(isinstance(output, tf.Tensor) and output.shape.rank != 0 for output in outputs):
        raise UsageError(
            "A tfdist.per_sample function must return dense tensors with one row for each sample. "
            "Reduce over the batch outside of it.",
            function=name,
            result=result,
        )
    forward = _Forward(function)

    @tf.custom_gradient
    def call(*inputs: tf.Tensor) -> tuple[list[tf.Tensor], Callable[..., object]]:
        def gradient(*upstream: tf.Tensor) -> list[tf.Tensor | None]:
            pairs = zip(upstream, outputs, strict=True)
            seeds = [tf.convert_to_tensor(seed) for seed, output in pairs if _is_real(output)]
            results = defer(_Backward(forward), seeds, list(filter(_is_real, inputs)))
            remaining = iter(map(_without_gradient, results))
            return [next(remaining) if _is_real(tensor) else None for tensor in inputs]

        return defer(forward, inputs, outputs), gradient

    return tf.nest.pack_sequence_as(result, call(*tensors))


def _is_real(tensor: tf.Tensor) -> bool:
    return bool(tensor.dtype.is_floating or tensor.dtype.is_complex)


@tf.custom_gradient
def _without_gradient(tensor: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], None]]:
    def refuse(upstream: tf.Tensor) -> None:
        raise UsageError(
            "A tfdist.per_sample function has no second derivative, as a gradient penalty needs. "
            "Remove the declaration.",
            gradient_shape=tensor.shape,
        )

    return tf.identity(tensor), refuse


class _Forward:
    """Calls the function on each replica, under a tape; implements `spmd.markers.Callback`."""

    has_effect = True  # the backward pass needs its tapes

    def __init__(self, function: _FlatFunction) -> None:
        self._function = function
        self.placement: Placement = REPLICATED
        self.sources: list[Value] = []
        self.tapes: dict[int, tuple[tf.GradientTape, list[tf.Tensor], list[tf.Tensor]]] = {}

    def layout(self, inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
        self.sources = [value for value in inputs if _is_real(value)]
        self.placement = REPLICATED
        length = None
        for value in reversed(inputs):
            if isinstance(value.placement, Sharded) and value.placement.axis == 0:
                self.placement = value.placement
                length = value.shape[0] if value.shape else Multiple(value.placement.batch, None)
        required = [REPLICATED if value.shape == () else self.placement for value in inputs]
        layout = Layout(required, [self.placement] * len(outputs))
        merge_batches(length, inputs, layout)
        for output in outputs:
            output.leading_dim = length
            output.refine(output.shape)
        return layout

    def run(
        self, inputs: list[Locals], placements: list[Placement], resharder: Resharder
    ) -> list[Locals]:
        def call(replica: int, *tensors: tf.Tensor) -> list[tf.Tensor]:
            arguments = list(map(tf.identity, tensors))  # one tensor may be passed twice
            sources = list(filter(_is_real, arguments))
            with tf.GradientTape(persistent=True) as tape:
                tape.watch(sources)
                outputs = tf.nest.flatten(self._function(arguments))
            self.tapes[replica] = (tape, sources, list(filter(_is_real, outputs)))
            if self.placement != REPLICATED:
                rows = length_of(tensors[placements.index(self.placement)])
                message = "A tfdist.per_sample function must keep the number of rows. Received:"
                for output in outputs:
                    check(length_of(output) == rows, message, rows, length_of(output))
            return outputs

        return [list(tensors) for tensors in zip(*resharder.map(call, *inputs), strict=True)]


class _Backward:
    """Differentiates what `_Forward` has recorded; implements `spmd.markers.Callback`."""

    has_effect = False

    def __init__(self, forward: _Forward) -> None:
        self._forward = forward

    def layout(self, inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
        placement = self._forward.placement
        results: list[Placement] = []
        for output, source in zip(outputs, self._forward.sources, strict=True):
            output.refine(source.shape)
            if source.shape == () and isinstance(placement, Sharded):
                results.append(Partial(placement.batch))
            else:
                results.append(placement)
        return Layout([placement] * len(inputs), results)

    def run(
        self, inputs: list[Locals], placements: list[Placement], resharder: Resharder
    ) -> list[Locals]:
        def call(replica: int, *seeds: tf.Tensor) -> list[tf.Tensor]:
            tape, sources, outputs = self._forward.tapes[replica]
            gradients = tape.gradient(outputs, sources, list(seeds), "zero")
            return list(map(tf.convert_to_tensor, gradients))

        return [list(tensors) for tensors in zip(*resharder.map(call, *inputs), strict=True)]
