"""Gives the random operations of a traced `tf.data` function an independent stream on each rank.

Ranks that map different samples with the same seeds would all apply the same augmentations. So each
rank calls a copy of the function with shifted seeds; see `function_copies`. Operations with equal
seeds still get equal seeds, so a mask is still flipped with its image.
"""

from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.comm.tensors import host_variable
from tfdist.data.randomness.function_copies import call_copy, has_default_seeds, has_seeds, seeds_of
from tfdist.graph.traversal import called_graphs

_SEED_STRIDE = 1_000_003
_KERAS_STATE = "seed_generator_state"
_TENSORFLOW_STATE = "StateVar"


class SeedInfo(Record):
    """What tfdist attaches to the handle of a random generator's state variable."""

    is_unseeded = Field[bool](False)
    """Whether the script has created the generator without a seed."""
    streams = Field[dict[object, tf.Variable]](factory=dict)
    """The copies of the state variable, one for each random stream."""


class StreamInfo(Record):
    """What tfdist attaches to the graph of a function."""

    has_rank_streams = Field[bool](False)
    """Whether its random numbers are meant to differ between ranks."""


def is_draw(op: tf.Operation) -> bool:
    """Returns whether an operation draws random numbers that `call_on_stream` can reseed."""
    if op.type in ("AssignVariableOp", "RngReadAndSkip"):
        return _is_generator_state(captured_from(op.inputs[0]))
    return has_seeds(op)


def has_draws(graph: tf.Graph) -> bool:
    """Returns whether a function, or one that it calls, has an operation that `is_draw`."""
    return any(is_draw(op) for inner in _with_callees(graph) for op in inner.get_operations())


def has_seeded_draws(graph: tf.Graph) -> bool:
    """Returns whether the script has seeded any random operation or generator of a function."""
    states = filter(_is_generator_state, graph.external_captures)
    if not all(SeedInfo(state).is_unseeded for state in states):
        return has_draws(graph)
    return any(_are_seeded(graph))


def has_unseeded_draws(graph: tf.Graph) -> bool:
    """Returns whether a function has a random operation that the script has not seeded."""
    return not all(_are_seeded(graph))


def has_constant_seed(graph: tf.Graph) -> bool:
    """Returns whether a function has a stateless random operation with a constant seed.

    Such an operation draws the same numbers on every rank's stream.
    """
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

    def move_to_stream(node: tf.compat.v1.NodeDef) -> None:
        node.device = ""  # a generator's state may have been on a GPU
        # TensorFlow seeds an unseeded operation anew in each process and pass.
        if "seed2" in node.attr and (node.attr["seed"].i or node.attr["seed2"].i):
            node.attr["seed"].i += stream * _SEED_STRIDE

    StreamInfo(tf.compat.v1.get_default_graph()).has_rank_streams = True
    captured = [_state_on_stream(tensor, stream) for tensor in function.captured_inputs]
    return call_copy(function, [*tensors, *captured], move_to_stream)


def _state_on_stream(tensor: tf.Tensor, stream: int) -> tf.Tensor:
    """Returns the handle of a copy of a random generator's state, reseeded for `stream`.

    A tensor that is not the handle of such a state is returned unchanged. The user's variable is
    not reseeded, since a model may hold it too and it must stay equal on all ranks.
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


def captured_from(tensor: tf.Tensor) -> tf.Tensor:
    """Returns the outer tensor that a function has captured as `tensor`.

    Captures are followed through all nested functions. A tensor that is not a capture is returned
    unchanged.
    """
    if tf.is_symbolic_tensor(tensor):
        for external, internal in tensor.graph.captures:
            if internal is tensor:
                return captured_from(external)
    return tensor


def _are_seeded(graph: tf.Graph) -> Iterator[bool]:
    """Yields for each random operation of a function whether the script has seeded it."""
    for inner in _with_callees(graph):
        is_default = has_default_seeds(inner)
        yield from (any(seeds) and not is_default for seeds in seeds_of(inner))


def _with_callees(graph: tf.Graph) -> Iterator[tf.Graph]:
    yield graph
    for op in graph.get_operations():
        for callee in filter(None, called_graphs(op)):
            yield from _with_callees(callee)
