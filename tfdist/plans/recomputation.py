"""Decides which tensors a segment recomputes, so that earlier segments need not store them.

A segment is a part of a step that XLA compiles as one program.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

_MAX_DEPTH = 16
"""A longer chain is not recomputed: one along residual connections could span the model."""


class Cost(enum.Enum):
    """What it takes to compute a tensor again."""

    SHAPE = "nothing, since it depends only on the shapes of its inputs"
    FUSED = "little, since XLA fuses it into its consumers"
    KERNEL = "a kernel of its own"


class Value(NamedTuple):
    """A tensor of a graph; its `cost` is None if it cannot be computed again."""

    size_bytes: int
    cost: Cost | None = None
    inputs: Sequence[str] = ()


def plan_recomputation(
    values: Mapping[str, Value],
    needed: Collection[str],
    needed_shapes: Collection[str] = (),
    stored: Collection[str] = (),
) -> set[str]:
    """Returns the names of the tensors that a segment should recompute from smaller tensors.

    Within one program, XLA never stores the elementwise results between two kernels, such as the
    float32 copy of a float16 activation. But such a result would be stored if it were an input of a
    later segment. If only a tensor's shape is needed, the tensor is recomputed whatever its `Cost`,
    since XLA then drops the computation.

    Args:
        values: The tensors of earlier segments and their inputs, in topological order.
        needed: The tensors whose values the segment uses.
        needed_shapes: The tensors of which the segment uses only the shapes.
        stored: The needed tensors that are passed to the segment in any case.

    Example:
        >>> values = {"half": Value(2, Cost.KERNEL), "single": Value(4, Cost.FUSED, ["half"])}
        >>> plan_recomputation(values, ["single"])
        {'single'}
    """
    available = set(stored)
    recomputed: set[str] = set()
    sources: dict[str, frozenset[str]] = {}
    depths: dict[str, int] = {}
    shapes = list(needed_shapes)

    def provide(name: str) -> None:
        if name in available:
            return
        available.add(name)
        if name in sources[name]:
            return
        recomputed.add(name)
        if values[name].cost is Cost.SHAPE:
            shapes.extend(values[name].inputs)
        else:
            for source in values[name].inputs:
                provide(source)

    for name, value in values.items():
        sources[name] = frozenset([name])
        depths[name] = 0
        if value.cost is Cost.SHAPE:
            sources[name] = frozenset()
        elif value.cost is Cost.FUSED and name not in stored:
            leaves = frozenset().union(*(sources[source] for source in value.inputs))
            depth = 1 + max((depths[source] for source in value.inputs), default=0)
            added_bytes = sum(values[leaf].size_bytes for leaf in leaves - available)
            # The margin is for vectors, such as a layer's mean: an earlier tensor serves more uses.
            if added_bytes <= 1.1 * value.size_bytes and depth <= _MAX_DEPTH:
                sources[name] = leaves
                depths[name] = depth
        if name in needed:
            provide(name)

    while shapes:
        name = shapes.pop()
        if name not in available and values[name].cost is not None:
            available.add(name)
            recomputed.add(name)
            shapes.extend(values[name].inputs)
    return recomputed
