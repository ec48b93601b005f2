"""Measures the compute time and activation sizes of a model's layers on this machine."""

from __future__ import annotations

import math

from tfdist._compat.keras_version import keras
from tfdist.pipeline.balance import layer_times, time_passes
from tfdist.pipeline.layers.graph import graph_of
from tfdist.pipeline.layers.tracing import spec_of
from tfdist.pipeline.layouts import Profile

# Two batch sizes separate the fixed cost of a pass from its cost per sample.
_FEW = 8
_MANY = 64


def measure_layers(model: keras.Model) -> Profile:
    """Times both passes of a Sequential or Functional model, layer by layer and in total."""
    graph = graph_of(model, inline=True)
    few_s = time_passes(graph, _FEW)
    many_s = time_passes(graph, _MANY)
    sample_s = max(0.0, (many_s - few_s) / (_MANY - _FEW))
    layer_bytes = [4.0 * call.num_weights for call in graph.calls]
    return Profile(
        layer_times(graph),
        layer_bytes,
        activation_bytes(model),
        max(0.0, few_s - _FEW * sample_s),
        sample_s,
    )


def activation_bytes(model: keras.Model) -> list[float]:
    """Returns the bytes per sample of the tensors that cross the cut after each layer."""
    calls, inputs, outputs = graph_of(model, inline=True)
    created = [(-1, tensor) for tensor in inputs]
    last_use: dict[int, int] = {}
    for index, call in enumerate(calls):
        created += [(index, tensor) for tensor in call.outputs]
        last_use |= {id(tensor): index for tensor in call.inputs}
    last_use |= {id(tensor): len(calls) for tensor in outputs}

    cut_bytes = [0.0] * len(calls)
    for cut in range(len(calls)):
        for index, tensor in created:
            if index <= cut < last_use.get(id(tensor), -1):
                cut_bytes[cut] += _size_bytes(tensor.symbolic)
    return cut_bytes


def _size_bytes(tensor: keras.KerasTensor) -> int:
    spec = spec_of(tensor)
    return int(spec.dtype.size * math.prod(size or 1 for size in spec.shape[1:]))
