"""Lets users declare that a function treats each sample alone.

The partitioner would gather the batch for an operation that has no sharding rule, so the operations
of such a function are hidden from it:

1. While the step is traced on the global batch, `call_per_sample` traces the function into a graph
   of its own, to check it and to learn the shapes of its outputs.
2. The step's graph gets only a marker in its place, and another for its gradient: see `_deferred`.
3. When `tfdist.spmd` rebuilds that graph for the replicas, `_Forward` replaces the first marker by
   a call on each shard, under a tape. `_Backward` replaces the second by the tapes' gradients.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import cast, NamedTuple, TypeVar

import tensorflow as tf

from tfdist.data.analysis.map_analysis import why_not_pure
from tfdist.data.batches import with_unknown_batch_size
from tfdist.errors import UsageError
from tfdist.graph.traversal import called_graphs
from tfdist.spmd.effects import is_random, is_stateful
from tfdist.spmd.layouts import can_slice, merge_batches
from tfdist.spmd.markers import defer
from tfdist.spmd.placement import Multiple, Partial, Placement, REPLICATED, Sharded
from tfdist.spmd.program import Locals, Value
from tfdist.spmd.resharding import check, length_of, Resharder
from tfdist.spmd.signature import Layout
from tfdist.step.global_batch.mesh import variable_of
from tfdist.step.global_batch.tracing import is_at_top_level, is_tracing_globally, read_if_variable

_Function = TypeVar("_Function", bound=Callable[..., object])
_FlatFunction = Callable[[Sequence[tf.Tensor]], object]


def per_sample(function: _Function) -> _Function:
    """Declares that a function treats each sample alone, so that it can run on shards.

    tfdist gathers the batch for what it cannot prove to be per-sample, such as `tf.numpy_function`
    or a custom operation. The declaration saves that gather. It is not verified: a
    function that does combine samples then sees only those of its replica.

    ```
    function(concat(a, b)) = concat(function(a), function(b))
    ```

    It has no effect in one process, or inside a loop, branch or nested `tf.function`.

    Args:
        function: Takes and returns dense tensors, possibly nested, with one row for each sample.
            It may also take weights, constants and Python values, which all samples share. Any
            tensor that comes from the step's inputs is taken to hold samples.

    Returns:
        The function, with the same values and gradients.

    Raises:
        UsageError: When a step calls it, if it uses weights or tensors of the step that are not
            among its arguments, draws random numbers, or returns anything without a batch axis.

    Example:
        >>> @tfdist.per_sample
        ... def sort_rows(rows):
        ...     result = tf.numpy_function(np.sort, [rows], rows.dtype)
        ...     return tf.ensure_shape(result, rows.shape)
        >>> sort_rows(tf.constant([[2, 1], [4, 3]])).numpy().tolist()
        [[1, 2], [3, 4]]
    """

    @functools.wraps(function)
    def wrapper(*args: object, **kwargs: object) -> object:
        autograph = tf.__internal__.autograph
        status = autograph.control_status_ctx()
        converted = autograph.tf_convert(function, status, convert_by_default=False)
        if is_tracing_globally() and is_at_top_level():
            name = getattr(function, "__name__", repr(function))
            return call_per_sample(converted, (args, kwargs), name, is_declared=True)
        return converted(*args, **kwargs)

    wrapper.autograph_info__ = None  # type: ignore[attr-defined]
    return cast(_Function, wrapper)


def call_per_sample(
    function: Callable[..., object],
    arguments: object,
    name: str,
    *,
    is_declared: bool,
    is_pure: bool = False,
) -> object:
    """Calls a per-sample function in the global trace, and leaves the work to the replicas.

    Args:
        function: The function.
        arguments: Its positional and keyword arguments.
        name: Its name in messages.
        is_declared: Whether the user has declared the function per-sample. If not, a function that
            has state, or that cannot be left to the replicas, is traced like any other code.
        is_pure: Whether it is known to depend on its arguments alone.
    """
    flat = list(map(read_if_variable, tf.nest.flatten(arguments)))
    tensors = [value for value in flat if isinstance(value, tf.Tensor)]
    status = tf.__internal__.autograph.control_status_ctx()

    # Only tensors become arguments of the trace; Python values stay as they were passed.
    def on_tensors(replacements: Sequence[tf.Tensor]) -> object:
        remaining = iter(replacements)
        values = [next(remaining) if isinstance(value, tf.Tensor) else value for value in flat]
        args, kwargs = tf.nest.pack_sequence_as(arguments, values)
        with status:
            return function(*args, **kwargs)

    # The trace must accept shards, so its batch axis is unknown. The results get a static batch
    # size back as `size`, if all arguments agree on one.
    lengths = [tensor.shape[0] for tensor in tensors if tensor.shape.rank]
    # With an unknown batch size, an argument of static length is no batch.
    size = None if None in lengths or len(set(lengths)) != 1 else lengths[0]
    specs = [tf.TensorSpec(tensor.shape, tensor.dtype) for tensor in tensors]
    # If all lengths are static, any argument may be a batch.
    if None not in lengths:
        specs = list(map(with_unknown_batch_size, specs))

    def trace() -> tf.types.experimental.ConcreteFunction:
        return tf.function(on_tensors, autograph=False).get_concrete_function(specs)

    # Trace the function now, since the Python variables that it uses may change later.
    traces = [trace()]
    graph = traces[0].graph
    result = graph.structured_outputs
    outputs = tf.nest.flatten(result)
    problem = _problem_with(graph, outputs)
    if problem and is_declared:
        raise UsageError(f"A tfdist.per_sample function must {problem}", function=name)
    if not is_declared and (problem or (not is_pure and why_not_pure(graph))):
        return on_tensors(tensors)
    num_local = len(tf.distribute.get_strategy().extended.worker_devices)
    if is_pure:
        traces = [on_tensors] * num_local
    else:  # `tf.py_function` keeps one tape for each traced call, so replicas cannot share one
        traces += [trace() for _ in range(num_local - 1)]
    forward = _Forward(traces, is_declared=is_declared)
    results = _deferred(forward, tensors, outputs)
    for tensor in results:
        if tensor.shape.rank:
            tensor.set_shape([size, *tensor.shape[1:]])
    return tf.nest.pack_sequence_as(result, results)


def _draws(graph: tf.Graph) -> bool:
    for op in graph.get_operations():
        if is_random(op.type) and is_stateful(op):
            return True
        if any(map(_draws, filter(None, called_graphs(op)))):
            return True
    return False


def _problem_with(graph: tf.Graph, outputs: Sequence[object]) -> str:
    """Returns the requirement that a traced function does not meet, or else ""."""
    captures = graph.external_captures
    has_variables = graph.variables or any(variable_of(x) is not None for x in captures)
    if has_variables or any(map(tf.is_symbolic_tensor, captures)):
        return (
            "get its tensors and weights as dense arguments. Declare only the part between layers."
        )
    if _draws(graph):
        return "not draw random numbers, since all replicas would draw the same. Pass them in."
    if not all(isinstance(output, tf.Tensor) and output.shape.rank != 0 for output in outputs):
        return (
            "return dense tensors with one row for each sample. Reduce over the batch outside of "
            "it."
        )
    return ""


def _deferred(
    forward: _Forward, tensors: Sequence[tf.Tensor], outputs: Sequence[tf.Tensor]
) -> list[tf.Tensor]:
    """Leaves the function and its gradient to the replicas."""

    @tf.custom_gradient
    def call(*inputs: tf.Tensor) -> tuple[list[tf.Tensor], Callable[..., object]]:
        def gradient(*upstream: tf.Tensor) -> list[tf.Tensor | None]:
            pairs = zip(upstream, outputs, strict=True)
            seeds = [tf.convert_to_tensor(seed) for seed, output in pairs if _is_real(output)]
            remaining = iter(_deferred_gradients(forward, inputs, seeds))
            return [next(remaining) if _is_real(tensor) else None for tensor in inputs]

        return defer(forward, inputs, outputs), gradient

    return list(call(*tensors))


def _is_shared(value: Value) -> bool:
    """Returns whether an argument is a scalar, a weight, a constant or a statistic of the batch."""
    if isinstance(value.placement, Sharded) or value.has_batch_axis:
        return False
    return value.shape is not None and value.shape[:1] != (None,)


def _is_real(tensor: tf.Tensor) -> bool:
    return bool(tensor.dtype.is_floating or tensor.dtype.is_complex)


def _deferred_gradients(
    forward: _Forward, inputs: Sequence[tf.Tensor], seeds: list[tf.Tensor]
) -> list[tf.Tensor]:
    """Returns the gradients of the real inputs. A second derivative is traced like other code."""

    @tf.custom_gradient
    def call(*tensors: tf.Tensor) -> tuple[list[tf.Tensor], Callable[..., object]]:
        def second_derivative(*upstream: tf.Tensor) -> list[tf.Tensor | None]:
            copies = list(map(tf.identity, tensors))
            with tf.GradientTape() as outer:
                outer.watch(list(filter(_is_real, copies)))
                recording, _ = _record(forward.functions[0], copies[: len(inputs)])
                gradients = recording.gradients(copies[len(inputs) :])
            results = iter(
                outer.gradient(gradients, list(filter(_is_real, copies)), list(upstream))
            )
            return [next(results) if _is_real(tensor) else None for tensor in tensors]

        return defer(_Backward(forward), seeds, list(filter(_is_real, inputs))), second_derivative

    return list(call(*inputs, *seeds))


class _Recording(NamedTuple):
    """One call of a function under a tape."""

    tape: tf.GradientTape
    sources: list[tf.Tensor]
    targets: list[tf.Tensor]

    def gradients(self, seeds: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        gradients = self.tape.gradient(self.targets, self.sources, list(seeds), "zero")
        return list(map(tf.convert_to_tensor, gradients))


def _record(
    function: _FlatFunction, tensors: Sequence[tf.Tensor], *, persistent: bool = False
) -> tuple[_Recording, list[tf.Tensor]]:
    arguments = list(map(tf.identity, tensors))  # one tensor may be passed twice
    sources = list(filter(_is_real, arguments))
    with tf.GradientTape(persistent=persistent) as tape:
        tape.watch(sources)
        outputs = tf.nest.flatten(function(arguments))
    return _Recording(tape, sources, list(filter(_is_real, outputs))), outputs


class _Forward:
    """Calls the function on each replica, under a tape; implements `spmd.markers.Callback`."""

    has_effect = True  # the backward pass needs its tapes

    def __init__(self, functions: Sequence[_FlatFunction], *, is_declared: bool) -> None:
        self._is_declared = is_declared
        self.functions = functions
        self.placement: Placement = REPLICATED
        self.sources: list[tuple[Value, Placement]] = []
        self.num_gradients = 0
        self.recordings: dict[int, _Recording] = {}

    def layout(self, inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
        # The first argument that is sharded by rows decides. Without one, or if a check below
        # fails, every replica runs the function on the whole batch.
        self.placement = REPLICATED
        length = None
        for value in reversed(inputs):
            if isinstance(value.placement, Sharded) and value.placement.axis == 0:
                self.placement = value.placement
                length = value.shape[0] if value.shape else Multiple(value.placement.batch, None)
        shared = [value for value in inputs if self._is_declared and _is_shared(value)]
        sharding = self.placement
        # A constant as long as the batch may or may not have a row for each sample.
        if isinstance(sharding, Sharded) and any(can_slice(value, sharding) for value in shared):
            self.placement = REPLICATED

        required: list[Placement] = [
            REPLICATED if value in shared else self.placement for value in inputs
        ]
        pairs = zip(inputs, required, strict=True)
        self.sources = [(value, placement) for value, placement in pairs if _is_real(value)]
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
            # A tape gives only one gradient, unless it is persistent.
            self.recordings[replica], outputs = _record(
                self.functions[replica], tensors, persistent=self.num_gradients > 1
            )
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
        forward.num_gradients += 1

    def layout(self, inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
        placement = self._forward.placement
        results: list[Placement] = []
        for output, (source, taken) in zip(outputs, self._forward.sources, strict=True):
            output.refine(source.shape)
            # The gradient of a shared argument, such as a weight, is a sum over the replicas.
            if taken == REPLICATED and isinstance(placement, Sharded):
                results.append(Partial(placement.batch))
            else:
                results.append(placement)
        return Layout([placement] * len(inputs), results)

    def run(
        self, inputs: list[Locals], placements: list[Placement], resharder: Resharder
    ) -> list[Locals]:
        def call(replica: int, *seeds: tf.Tensor) -> list[tf.Tensor]:
            return self._forward.recordings[replica].gradients(seeds)

        return [list(tensors) for tensors in zip(*resharder.map(call, *inputs), strict=True)]
