"""Gives the random operations of a traced `tf.data` function an independent stream on each rank.

The function is copied with other seeds rather than traced again, since the Python values that it
has read may have changed. Equal seeds stay equal, so a mask is still flipped with its image.
"""

import weakref
from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf
from tensorflow.core.framework.function_pb2 import FunctionDefLibrary
from tensorflow.python.eager import context
from tensorflow.python.framework import ops, random_seed

from tfdist.attached import Field, Record
from tfdist.comm.tensors import host_variable
from tfdist.graph.traversal import called_graphs

_SEED_STRIDE = 1_000_003
_KERAS_STATE = "seed_generator_state"
_TENSORFLOW_STATE = "StateVar"


class SeedInfo(Record):
    """The handle of a random generator's state."""

    is_unseeded = Field[bool](False)
    """Whether the script has left its seed to chance."""
    streams = Field[dict[object, tf.Variable]](factory=dict)
    """Its copies for the random streams of ranks."""


def is_draw(op: tf.Operation) -> bool:
    """Returns whether an operation draws from a stream that `call_on_stream` can replace."""
    if op.type in ("AssignVariableOp", "RngReadAndSkip"):
        return _is_generator_state(_captured_from(op.inputs[0]))
    return _has_seeds(op)


def has_draws(graph: tf.Graph) -> bool:
    """Returns whether a function, or one that it calls, has such an operation."""
    return any(is_draw(op) for inner in _with_callees(graph) for op in inner.get_operations())


def has_seeded_draws(graph: tf.Graph) -> bool:
    """Returns whether the script has seeded any random operation or generator of a function."""
    states = filter(_is_generator_state, graph.external_captures)
    if not all(SeedInfo(state).is_unseeded for state in states):
        return has_draws(graph)
    return any(
        any(map(any, _seeds_of(inner))) and not _has_default_seeds(inner)
        for inner in _with_callees(graph)
    )


def has_constant_seed(graph: tf.Graph) -> bool:
    """Returns whether a stateless operation draws the same numbers on any stream."""
    return any(
        "GetKeyCounter" in op.type and tf.get_static_value(op.inputs[0]) is not None
        for inner in _with_callees(graph)
        for op in inner.get_operations()
    )


def call_on_stream(
    function: tf.types.experimental.ConcreteFunction, tensors: Sequence[tf.Tensor], stream: int
) -> list[tf.Tensor]:
    """Calls a function of flat tensors in the current graph, with the random numbers of a rank."""
    if not has_draws(function.graph):
        return function(*tensors)

    graphs = {
        name: getattr(callee, "graph", None) for name, callee in function.graph._functions.items()
    }
    graphs[function.name.decode()] = function.graph
    library = function.graph.as_graph_def().library
    library.function.append(function.function_def)
    del library.gradient[:]

    suffix = f"_{ops.uid()}"
    for definition in library.function:
        graph = graphs.get(definition.signature.name)
        definition.signature.name += suffix
        has_default_seeds = graph is not None and _has_default_seeds(graph)
        for node in definition.node_def:
            node.device = ""  # a generator's state may have been on a GPU
            _reseed(node, None if has_default_seeds else stream)
            _rename_callees(node, suffix)
            if node.op in graphs:
                node.op += suffix
    _register(library)

    captured = [_state_on_stream(tensor, stream) for tensor in function.captured_inputs]
    outputs = tf.raw_ops.StatefulPartitionedCall(
        args=[*tensors, *captured],
        Tout=[tensor.dtype for tensor in function.outputs],
        f=function.name.decode() + suffix,
    )
    for output, original in zip(outputs, function.outputs, strict=True):
        output.set_shape(original.shape)
    return outputs


def _register(library: FunctionDefLibrary) -> None:
    """Makes functions callable for as long as the current graph lives."""
    tf.graph_util.import_graph_def(tf.compat.v1.GraphDef(library=library))
    graph = tf.compat.v1.get_default_graph()
    for definition in library.function:
        context.context().add_function_def(definition)
        weakref.finalize(graph, context.remove_function, definition.signature.name).atexit = False


def _reseed(node: tf.compat.v1.NodeDef, stream: int | None) -> None:
    """Moves an operation to a stream; with None, TensorFlow seeds it anew for each pass."""
    if "seed2" not in node.attr or node.attr["seed"].i == node.attr["seed2"].i == 0:
        return
    if stream is None:
        node.attr["seed"].i = node.attr["seed2"].i = 0
    else:
        node.attr["seed"].i += stream * _SEED_STRIDE


def _rename_callees(node: tf.compat.v1.NodeDef, suffix: str) -> None:
    for value in node.attr.values():
        for callee in (value.func, *value.list.func):
            if callee.name:
                callee.name += suffix


def _state_on_stream(tensor: tf.Tensor, stream: int) -> tf.Tensor:
    """Replaces the handle of a generator's state by that of a copy with another key.

    The user's variable must stay equal on all ranks, since a model may hold it too.
    """
    if not _is_generator_state(tensor):
        return tensor
    copies = SeedInfo(tensor).streams
    if stream not in copies:
        dtype = tf.as_dtype(tensor._handle_data.shape_and_type[0].dtype)
        with tf.init_scope():
            state = tf.raw_ops.ReadVariableOp(resource=tensor, dtype=dtype).numpy()
        offsets = np.zeros(state.shape, np.int64)
        offsets[0 if _KERAS_STATE in tensor._name else -1] = stream * _SEED_STRIDE
        copies[stream] = host_variable((state + offsets).astype(state.dtype), dtype)
    return copies[stream].handle


def _is_generator_state(tensor: tf.Tensor) -> bool:
    if tensor.dtype != tf.resource or tf.is_symbolic_tensor(tensor):
        return False
    name = getattr(tensor, "_name", None) or ""
    return _KERAS_STATE in name or _TENSORFLOW_STATE in name


def _captured_from(tensor: tf.Tensor) -> tf.Tensor:
    """Follows a function's captured input outward, as far as it can."""
    if tf.is_symbolic_tensor(tensor):
        for external, internal in tensor.graph.captures:
            if internal is tensor:
                return _captured_from(external)
    return tensor


def _has_seeds(op: tf.Operation) -> bool:
    return op.op_def.is_stateful and any(attribute.name == "seed2" for attribute in op.op_def.attr)


def _seeds_of(graph: tf.Graph) -> list[tuple[int, int]]:
    draws = filter(_has_seeds, graph.get_operations())
    return [(op.get_attr("seed"), op.get_attr("seed2")) for op in draws]


def _has_default_seeds(graph: tf.Graph) -> bool:
    """Returns whether a graph's operations have seeds only because the strategy sets a global one.

    TensorFlow then numbers those that have none of their own.
    """
    count = random_seed._graph_to_seed_dict.get(graph, 0)
    numbered = [(random_seed.DEFAULT_GRAPH_SEED, number) for number in range(count)]
    return count > 0 and [seeds for seeds in _seeds_of(graph) if any(seeds)] == numbered


def _with_callees(graph: tf.Graph) -> Iterator[tf.Graph]:
    yield graph
    for op in graph.get_operations():
        for callee in filter(None, called_graphs(op)):
            yield from _with_callees(callee)
