"""What a model's layers take on this machine, and what they hand on."""

import math
from typing import Any

from tfdist.pipeline.balance import layer_times, time_passes
from tfdist.pipeline.cut import spec_of
from tfdist.pipeline.layers.graph import layer_calls, model_ends
from tfdist.pipeline.layouts import Profile

_FEW, _MANY = 8, 64


def measure_layers(model: Any) -> Profile:
    """Runs the layers of a Sequential or Functional model forward and backward, each alone and all together."""
    few_s, many_s = (time_passes(*model_ends(model), rows) for rows in (_FEW, _MANY))
    row_s = max(0.0, (many_s - few_s) / (_MANY - _FEW))
    layer_bytes = [4.0 * call.num_weights for call in layer_calls(model)]
    return Profile(layer_times(model), layer_bytes, row_bytes(model), max(0.0, few_s - _FEW * row_s), row_s)


def row_bytes(model: Any) -> list[float]:
    """What a row is after each layer: all that was made by then, and is used later."""
    calls, (inputs, outputs) = layer_calls(model), model_ends(model)
    made = [(-1, tensor) for tensor in inputs] + [(place, tensor) for place, call in enumerate(calls) for tensor in call.outputs]
    last_use = {id(tensor): place for place, call in enumerate(calls) for tensor in call.inputs}
    last_use |= {id(tensor): len(calls) for tensor in outputs}
    return [
        float(sum(_size_bytes(tensor) for place, tensor in made if place <= end < last_use.get(id(tensor), -1)))
        for end in range(len(calls))
    ]


def _size_bytes(tensor: Any) -> int:
    spec = spec_of(tensor)
    return int(spec.dtype.size * math.prod(size or 1 for size in spec.shape[1:]))
