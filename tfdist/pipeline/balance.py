"""Balances the stages by time or by parameters."""

from __future__ import annotations

import itertools
import logging
import statistics
import timeit
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.graph import attach_mask, mask_of
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.pipeline.cut import inseparable
from tfdist.pipeline.layers.graph import Edge, Graph, graph_of, ids_of
from tfdist.pipeline.layers.group import LayerGroup, state_of
from tfdist.pipeline.partition import partition

_log = logging.getLogger(__name__)
_BATCH = 32
_REPEATS = 5
# The batch sizes and lengths to try for unknown dimensions: position embeddings limit a length, and
# convolutions need some.
_GUESSES = ((2, 64), (8, 16), (32, 4), (1, 256))


def cuts_nested_models(model: keras.Model, balance: str | Sequence[int]) -> bool:
    """Returns whether the layers of nested models are counted individually.

    They are, unless `balance` is a list that adds up to the number of top-level layers.
    """
    return isinstance(balance, str) or not _counted_calls(graph_of(model), sum(balance))


def _counted_calls(graph: Graph, count: int) -> list[int]:
    """Returns the indices of the layer calls that a `balance` list with the sum `count` covers.

    The result is empty if that sum does not match the number of layers. With mixed precision, older
    releases of Keras 3 insert casts, which the user need not count.
    """
    indices = list(range(len(graph.calls)))
    if len(indices) != count:
        indices = [index for index in indices if type(graph.calls[index].layer).__name__ != "Cast"]
    if len(indices) != count:
        return []
    return indices


def stage_starts(
    model: keras.Model,
    stages: int,
    balance: str | Sequence[int],
    may_tie: bool = False,
    must_train: bool = False,
) -> list[int]:
    """Returns each stage's first layer, by "time", "parameters" or a list of layer counts.

    `may_tie` lets stages share trainable weights; with `must_train`, each stage gets some trainable
    weights if that is possible.
    """
    graph = graph_of(model, inline=cuts_nested_models(model, balance))
    if not isinstance(balance, str):
        counted = _counted_calls(graph, sum(balance))
        if len(balance) != stages or not counted or min(balance) < 1:
            raise InvalidArgumentError(
                "`balance` must give each stage 1 or more layers, and add up to the number of "
                "layers, top-level or nested.",
                balance=list(balance),
                stages=stages,
                layers=len(graph_of(model).calls),
                nested_layers=len(graph_of(model, inline=True).calls),
            )
        last_calls = [counted[count - 1] for count in itertools.accumulate(balance[:-1])]
        return [0, *(index + 1 for index in last_calls)]
    if balance not in ("time", "parameters"):
        raise InvalidArgumentError(
            '`balance` must be "time", "parameters" or a list.', balance=balance
        )
    times_s = _guessed_times(graph) if balance == "time" and stages > 1 else []
    _log.debug("Seconds per layer: %s", np.round(times_s, 4))
    return partition(
        times_s or [float(call.num_weights) for call in graph.calls],
        stages,
        _allowed(graph, may_tie, must_train),
    )


def _allowed(graph: Graph, may_tie: bool, must_train: bool) -> Callable[[int, int], bool]:
    spans = set(inseparable(graph.calls, may_tie))
    # A tensor that cannot cross stages keeps its producer and its consumers together.
    producers = {}
    for index, call in enumerate(graph.calls):
        for edge in call.outputs:
            if not _can_cross(edge):
                producers[edge] = index
    for index, call in enumerate(graph.calls):
        for edge in call.inputs:
            if edge in producers:
                spans.add((producers[edge], index))

    inside = {index for first, last in spans for index in range(first + 1, last + 1)}
    trained = [
        0,
        *itertools.accumulate(
            len(ids_of([call.layer], "trainable_weights")) for call in graph.calls
        ),
    ]
    return lambda start, end: (
        start not in inside and (not must_train or trained[end] > trained[start])
    )


def _can_cross(edge: Edge) -> bool:
    tensor = edge.symbolic
    if hasattr(tensor, "type_spec"):  # Keras 2, where a size would lose its static value
        return (
            isinstance(tensor.type_spec, tf.TensorSpec)
            and bool(tensor.shape.rank)
            and tensor._inferred_value is None
        )
    return (
        tensor is not None
        and not getattr(tensor, "sparse", False)
        and not getattr(tensor, "ragged", False)
    )


def _guessed_times(graph: Graph) -> list[float]:
    is_known = all(None not in tuple(edge.symbolic.shape)[1:] for edge in graph.inputs)
    sizes = list(_GUESSES)
    if is_known:
        sizes = [(_BATCH, 0)]
    for batch_size, length in sizes:
        try:
            return layer_times(graph, batch_size, length)
        except Exception as error:  # the user's layers may reject random inputs in any way
            reason = str(error)
    _log.warning(
        "The layers cannot be timed on random inputs, so stages are balanced by parameters: %s",
        reason,
    )
    return []


def layer_times(graph: Graph, batch_size: int = _BATCH, length: int = 0) -> list[float]:
    """Measures the seconds of a forward and a backward pass of each layer.

    `length` replaces unknown dimensions of the inputs.
    """
    tensors = {edge: _sample(edge.symbolic, batch_size, length) for edge in graph.inputs}
    times_s = []
    last_use = {edge: index for index, call in enumerate(graph.calls) for edge in call.inputs}
    for index, call in enumerate(graph.calls):
        part = Graph([call], call.inputs, call.outputs)
        has_loss = any(edge in graph.outputs for edge in call.outputs)
        time_s, outputs = _time(part, [tensors[edge] for edge in call.inputs], has_loss=has_loss)
        times_s.append(time_s)
        tensors.update(zip(call.outputs, outputs, strict=True))
        tensors = {
            edge: tensor for edge, tensor in tensors.items() if last_use.get(edge, 0) > index
        }
    return times_s


def time_passes(graph: Graph, batch_size: int) -> float:
    """Returns the median seconds of a forward and a backward pass of a whole graph."""
    return _time(graph, [_sample(edge.symbolic, batch_size, 0) for edge in graph.inputs])[0]


def _time(
    graph: Graph, sample_inputs: list[tf.Tensor], *, has_loss: bool = True
) -> tuple[float, list[tf.Tensor]]:
    part = LayerGroup(graph)
    weights = [first_copy(unwrap(variable)) for variable in part.trainable_variables]
    state = [first_copy(unwrap(variable)) for variable in state_of(part)]

    @tf.function
    def step(inputs: list[tf.Tensor], masks: list[tf.Tensor | None]) -> tuple[list[tf.Tensor], ...]:
        with tf.GradientTape() as tape:
            tape.watch(_floats(inputs))
            outputs = part(_with_masks(inputs, masks), training=True)
            # The loss is not known before `compile`. A softmax stands in for it: over a vocabulary,
            # it costs as much as a layer.
            ends = [
                tf.nn.log_softmax(tensor) if has_loss and tensor.shape.rank else tensor
                for tensor in _floats(outputs)
            ]
        gradients = tape.gradient(ends, [*_floats(inputs), *weights]) if ends else []
        return (
            outputs,
            list(map(mask_of, outputs)),
            [tf.convert_to_tensor(tensor) for tensor in gradients if tensor is not None],
        )

    before = [variable.numpy() for variable in state]
    masks = list(map(mask_of, sample_inputs))
    try:
        outputs = _with_masks(*step(sample_inputs, masks)[:2])  # this call traces
        times_s = timeit.repeat(lambda: step(sample_inputs, masks), number=1, repeat=_REPEATS)
        return statistics.median(times_s), outputs
    finally:
        for variable, value in zip(state, before, strict=True):
            variable.assign(value)


def _floats(tensors: list[tf.Tensor]) -> list[tf.Tensor]:
    return [
        tensor for tensor in tensors if isinstance(tensor, tf.Tensor) and tensor.dtype.is_floating
    ]


def _with_masks(tensors: list[tf.Tensor], masks: list[tf.Tensor | None]) -> list[tf.Tensor]:
    for tensor, mask in zip(tensors, masks, strict=True):
        if mask is not None:
            attach_mask(tensor, mask)
    return tensors


def _sample(tensor: keras.KerasTensor, batch_size: int, length: int) -> tf.Tensor:
    if not length and None in tuple(tensor.shape)[1:]:
        raise UnsupportedError(
            "Cannot time layers of unknown shapes: specify static shapes for the model's inputs.",
            shape=tuple(tensor.shape),
        )
    shape = (batch_size, *(length if size is None else size for size in tensor.shape[1:]))
    dtype = tf.as_dtype(tensor.dtype)
    if dtype == tf.string:
        return tf.fill(shape, "a")
    return tf.cast(np.random.default_rng(0).uniform(0, 1, shape), dtype)
