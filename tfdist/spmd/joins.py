"""Merges the descriptions of several values that flow into one tensor.

That happens to the initial and the updated value of a loop variable, to the results of a
conditional's branches, and to the elements of a list. The merged value needs one placement and one
shape that fit them all.
"""

from collections.abc import Sequence

import numpy as np

from tfdist.spmd.layouts import can_hold_replicated, can_slice, set_placement
from tfdist.spmd.placement import (
    are_equal,
    Dim,
    is_sum,
    most_specific,
    Multiple,
    NotPartitionableError,
    PER_REPLICA,
    Placement,
    REPLICATED,
    Sharded,
    SUMMED,
)
from tfdist.spmd.program import Value


def join(values: Sequence[Value]) -> Value:
    """Returns a value with a common placement, and with the facts that hold for all `values`.

    Raises:
        NotPartitionableError: If the values are lists whose elements have different placements.
    """
    values = [value for value in values if not value.is_unused] or values
    first = values[0]
    joined = Value(first.dtype, None, variable=first.variable)
    joined.is_data = any(value.is_data for value in values)
    if all(value.list_length == first.list_length for value in values):
        joined.list_length = first.list_length
    for value in values:
        joined.declared_shapes |= value.declared_shapes

    shapes = [value.shape for value in values if value.shape is not None]
    if len(shapes) == len(values) and len(set(map(len, shapes))) == 1:
        joined.shape = tuple(_common(dims) for dims in zip(*shapes, strict=True))
    if all(_have_same_contents(first, value) for value in values):
        joined.contents = first.contents

    elements = [value.element for value in values if value.element is not None]
    if any(element.placement != elements[0].placement for element in elements):
        raise NotPartitionableError("it mixes samples and other values in a TensorArray")
    if elements:
        joined.element = join(elements)
    set_placement(joined, _common_placement(values))
    return joined


def are_alike(first: Value | None, second: Value | None) -> bool:
    """Returns whether two values have the same placement, shape, contents and list elements."""
    if first is None or second is None:
        return first is second
    return (
        first.placement == second.placement
        and first.shape == second.shape
        and first.list_length == second.list_length
        and _have_same_contents(first, second)
        and are_alike(first.element, second.element)
    )


def _have_same_contents(first: Value, second: Value) -> bool:
    if first.contents is None or second.contents is None:
        return first.contents is second.contents
    return np.array_equal(first.contents, second.contents)


def _common(dims: Sequence[Dim]) -> Dim:
    best = most_specific(dims)
    if all(are_equal(best, dim) for dim in dims):
        return best
    batches = [dim.batch for dim in dims if isinstance(dim, Multiple)]
    if len(batches) == len(dims) and len(set(batches)) == 1:
        return Multiple(batches[0], None)
    return None


def _common_placement(values: Sequence[Value]) -> Placement:
    others = [value.placement for value in values if value.placement != REPLICATED]
    if not others:
        return REPLICATED
    first = others[0]
    is_unique = all(placement == first for placement in others)
    if is_unique and (len(others) == len(values) or first == PER_REPLICA):
        return first
    if isinstance(first, Sharded) and is_unique:
        return first if all(can_slice(value, first) for value in values) else REPLICATED
    if all(map(is_sum, others)):
        return first if is_unique and can_hold_replicated(first) else SUMMED
    return REPLICATED
