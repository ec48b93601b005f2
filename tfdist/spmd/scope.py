"""Keeps track of the tensors that have been created while a partitioned graph is being built.

A `Value` describes one tensor of the traced graph. In the partitioned graph, each local replica has
a tensor for that value: for example a shard, or a full copy, as the value's placement says.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.graph.copying import create_like
from tfdist.spmd.operands import integers
from tfdist.spmd.placement import (
    Batch,
    factor_of,
    is_sum,
    Partial,
    PER_REPLICA,
    Placement,
    REPLICATED,
    Sharded,
    SUMMED,
)
from tfdist.spmd.program import batch_of, Locals, Value
from tfdist.spmd.resharding import at_least_one, Number, Resharder
from tfdist.spmd.scheduling import communicates


class Scope:
    """Holds each value's tensors, and converts them to another placement on first request.

    A partial sum is all-reduced as late as possible, in one call with all other pending sums that
    need an all-reduce.
    """

    def __init__(self, resharder: Resharder) -> None:
        self._resharder = resharder
        self._tensors: dict[tuple[Value, Placement], Locals] = {}
        self._constants: dict[Hashable, tf.Tensor] = {}
        self._unreduced: list[Value] = []

    def define(self, value: Value, placement: Placement, tensors: Locals) -> None:
        """Stores the tensors that an operation has produced."""
        self.store(value, placement, tensors)
        if is_sum(placement) and any(communicates(placement, other) for other in value.needed):
            self._unreduced.append(value)

    def store(self, value: Value, placement: Placement, tensors: Locals) -> None:
        """Stores a value's tensors, and sets their static shapes from the value's shape."""
        for replica, tensor in zip(self._resharder.replicas, tensors, strict=True):
            if not tensor.shape.is_fully_defined():
                tensor.set_shape(self._resharder.static_shape(value, placement, replica))
        self._tensors[value, placement] = tensors

    def has(self, value: Value, placement: Placement) -> bool:
        return (value, placement) in self._tensors

    def get(self, value: Value, placement: Placement) -> Locals:
        """Returns a value's tensors in a placement, and converts them first if necessary.

        This is a collective if the conversion needs one, as a gather does.
        """
        if value.is_unused:
            placement = REPLICATED
        if not self.has(value, placement):
            self.store(value, placement, self._convert(value, placement))
        return self._tensors[value, placement]

    def estimate(self, value: Value, placement: Placement) -> Locals:
        """Returns an estimate of a value in a placement, without communicating.

        This is meant for values that are only logged. A sum is extrapolated from the replica's
        term, and a shard is repeated to the global shape.
        """
        source = value.placement
        if source == REPLICATED or (isinstance(source, Sharded) and source == placement):
            return self.get(value, placement)
        node = value.linear_source
        if self.has(value, REPLICATED):
            tensors = self.get(value, REPLICATED)
        elif node and all(v.is_folded or self.has(v, v.placement) for v in node.inputs):
            # Estimate each operand, so that a regularizer in a loss is not extrapolated with the
            # samples' part.
            operands = [self.estimate(operand, REPLICATED) for operand in node.inputs]
            tensors = self._resharder.map(
                lambda _, *own: create_like(node.op, own, node.attributes).outputs[0], *operands
            )
        elif isinstance(source, Sharded):
            tensors = self._resharder.repeat(self.get(value, source), source)
        else:
            tensors = self._resharder.extrapolate(self.get(value, source), source)
        stand_in = Value(value.dtype, value.shape)
        self.store(stand_in, REPLICATED, tensors)
        return self.get(stand_in, placement)

    def local_sizes(self, value: Value, positions: Sequence[int], batch: Batch) -> Locals:
        """Returns a shape for each replica, with the elements at `positions` scaled to its shard.

        For example, the target shape `[batch, 10]` of a reshape becomes `[shard, 10]`.
        """
        contents = value.contents
        if contents is None:
            contents = np.full(integers(value.shape or ()), None, object)
        shards = self._resharder.shards[batch]

        def scaled(replica: int, sizes: tf.Tensor | None = None) -> tf.Tensor:
            elements = []
            for position, dim in enumerate(contents.flat):
                is_scaled = position in positions and dim not in (0, -1)
                element = factor_of(dim, batch) if is_scaled else None
                if element is None:
                    element = self._resharder.global_length(dim)
                    if element is None:
                        element = tf.cast(tf.reshape(sizes, [-1])[position], tf.int32)
                    if is_scaled:
                        element = at_least_one(element // at_least_one(shards.total))
                elements.append(element * shards.lengths[replica] if is_scaled else element)
            return self._pack(elements, (len(elements),), value.dtype, replica)

        if value.is_folded:
            return self._resharder.map(scaled)
        return self._resharder.map(scaled, self.get(value, REPLICATED))

    def _pack(
        self, elements: Sequence[Number], shape: tuple[int, ...], dtype: tf.DType, replica: int
    ) -> tf.Tensor:
        key = (replica, dtype, shape, *(e if isinstance(e, int) else e.ref() for e in elements))
        if key in self._constants:
            return self._constants[key]
        if all(isinstance(element, int) for element in elements):
            packed = tf.constant(np.array(elements, dtype.as_numpy_dtype).reshape(shape))
        else:
            scalars = [
                self._pack([e], (), dtype, replica) if isinstance(e, int) else tf.cast(e, dtype)
                for e in elements
            ]
            packed = tf.stack(scalars) if shape else scalars[0]
            if len(shape) > 1:
                packed = tf.reshape(packed, shape)
        self._constants[key] = packed
        return packed

    def _convert(self, value: Value, target: Placement) -> Locals:
        resharder = self._resharder
        source = value.placement
        if isinstance(target, Sharded):
            whole = self.get(value, PER_REPLICA if source == PER_REPLICA else REPLICATED)
            return resharder.slice(whole, target, value.shape[target.axis] if value.shape else None)
        if target == SUMMED and is_sum(source):
            return resharder.mask(self._tensors[value, source], batch_of(source))
        if isinstance(target, Partial):
            # Spread a regularizer's gradient by the replicas' shares, so that each replica's
            # gradient stays an estimate of the whole, as local clipping needs. Other values go to
            # replica 0, since spreading would round a count.
            consumer = value.needed.get(target)
            is_spread = getattr(consumer, "type", "") == "AddN" and value.dtype == tf.float32
            batch = target.batch if is_spread and value.shape != () else None
            return resharder.to_partial(self.get(value, REPLICATED), batch)
        if target == PER_REPLICA:
            return self.get(value, REPLICATED)

        if isinstance(source, Sharded):
            return resharder.gather(self._tensors[value, source], source)
        if is_sum(source):
            self._all_reduce()
            return self._tensors[value, REPLICATED]
        if isinstance(source, Partial):
            return resharder.reduce(self._tensors[value, source], source)

        contents = np.asarray(value.contents)  # only folded values were never defined
        elements = [resharder.global_length(dim) for dim in contents.flat]
        return resharder.map(lambda own: self._pack(elements, contents.shape, value.dtype, own))

    def _all_reduce(self) -> None:
        values = self._unreduced
        self._unreduced = []
        terms = [self._with_common_shape(value) for value in values]
        for value, totals in zip(values, self._resharder.mesh.all_reduce(terms), strict=True):
            self.store(value, REPLICATED, totals)

    def _with_common_shape(self, value: Value) -> Locals:
        """Returns the terms of a sum, with only the static shape that all ranks know.

        All-reduce buckets are laid out by static shapes, so ranks must agree on them. One rank's
        trace may know more static lengths than another's.
        """
        terms = self.get(value, SUMMED)
        shape = self._resharder.static_shape(value, SUMMED, 0)
        if shape.is_fully_defined():
            return terms
        return self._resharder.map(
            lambda _, term: tf.raw_ops.PlaceholderWithDefault(input=term, shape=shape), terms
        )
