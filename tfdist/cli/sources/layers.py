"""Measures the compute time and activation sizes of a model's layers on this machine."""

from __future__ import annotations

import math

from tfdist._compat.keras_version import keras
from tfdist.pipeline.balance import layer_times, time_passes
from tfdist.pipeline.layers.graph import graph_of
from tfdist.pipeline.layers.tracing import spec_of
from tfdist.pipeline.layouts import Profile

_FEW, _MANY = 8, 64  # batch sizes


def measure_layers(model: keras.Model) -> Profile:
    """Runs the layers of a Sequential or Functional model forward and backward, each alone and all
    together.
    """
    graph = graph_of(model, inline=True)
    few_s, many_s = (time_passes(graph, samples) for samples in (_FEW, _MANY))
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
    """The activation bytes per sample at the cut after each layer: all tensors created before it
    and used after it.
    """
    calls, inputs, outputs = graph_of(model, inline=True)
    created = [(-1, tensor) for tensor in inputs] + [
        (index, tensor) for index, call in enumerate(calls) for tensor in call.outputs
    ]
    last_use = {id(tensor): index for index, call in enumerate(calls) for tensor in call.inputs}
    last_use |= {id(tensor): len(calls) for tensor in outputs}
    return [
        float(
            sum(
                _size_bytes(tensor.symbolic)
                for index, tensor in created
                if index <= end < last_use.get(id(tensor), -1)
            )
        )
        for end in range(len(calls))
    ]


def _size_bytes(tensor: keras.KerasTensor) -> int:
    spec = spec_of(tensor)
    return int(spec.dtype.size * math.prod(size or 1 for size in spec.shape[1:]))
