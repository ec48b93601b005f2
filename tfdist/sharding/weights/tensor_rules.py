"""Rules for operations on tensors that need no whole copy of a weight."""

import dataclasses
import math
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, TypeAlias

import tensorflow as tf

from tfdist.graph.copying import copy_operation
from tfdist.graph.op_types import (
    RESHAPES,
)
from tfdist.plans.shards import RowLayout
from tfdist.sharding.weights.operations import (
    ELEMENTWISE,
    is_weight,
    PRODUCTS,
    REDUCTIONS,
    static_shape,
)
from tfdist.sharding.weights.schedule import Lazy, Schedule

Operand: TypeAlias = Lazy | tf.Tensor


class PartialReduction(NamedTuple):
    """A reduction, such as a squared norm, that so far covers only this rank's shard.

    `finish` takes the `local` results of all ranks, and returns the result for the full tensor.
    """

    local: tf.Tensor
    finish: Callable[[tf.Tensor], tf.Tensor]


class TensorRules:
    """Runs operations on shards where that gives the exact result.

    A weight-sized tensor that is cheaper to recompute than to keep is computed only when needed.

    Args:
        schedule: The schedule of the current graph.
        shapes: The shapes of the sharded variables.
    """

    def __init__(self, schedule: Schedule, shapes: Collection[tuple[int, ...]]) -> None:
        self._schedule = schedule
        self._collectives = schedule.collectives
        self._shapes = shapes

    def apply(
        self, op: tf.Operation, inputs: Sequence[Operand]
    ) -> Operand | PartialReduction | None:
        """Returns an operation's only result; None if it must run on full tensors now."""
        if not inputs or len(op.outputs) != 1:
            return None
        first = inputs[0]
        shape = static_shape(op.outputs[0])
        if op.type in ELEMENTWISE:
            for value in inputs:
                if isinstance(value, Lazy) and value.shape == shape:
                    return self._elementwise(op, inputs, value)
            return None
        if shape is not None and shape in self._shapes:
            source = self._source(op, inputs, shape)
            if source is not None:
                return source
        if not isinstance(first, Lazy):
            return None
        if op.type in RESHAPES and shape is not None:
            return dataclasses.replace(
                first,
                shape=shape,
                compute_shard=lambda: self._schedule.shard(first, first.layout),
                compute_full=self._again(op, inputs),
                weight_dtype=None,
            )
        if op.type == "Transpose" and shape is not None:
            return self._deferred(op, inputs, shape)
        if (
            op.type in REDUCTIONS
            and first.is_replicated
            and shape is not None
            and math.prod(shape) == 1
        ):
            if op.outputs[0].dtype.is_floating or op.outputs[0].dtype.is_bool:
                return self._reduction(op, first)
            return None
        if (
            op.type == "GatherV2"
            and first.is_replicated
            and self._collectives.is_global
            and is_lookup(op, first.shape, first.layout)
        ):
            shard = self._schedule.shard(first, first.layout)
            return self._collectives.look_up(
                lambda rows: tf.gather(shard, rows),
                first.layout,
                self._schedule.materialize(inputs[1]),
            )
        return None

    def operand(self, value: Operand, shape: tuple[int, ...], layout: RowLayout) -> tf.Tensor:
        """Converts an input for an elementwise operation that runs on shards of `shape`.

        An input with one element becomes a scalar. Any other input is broadcast to `shape`, and
        this rank's shard is returned.
        """
        value_shape = value.shape if isinstance(value, Lazy) else static_shape(value)
        if value_shape == shape:
            return self._schedule.shard(value, layout)
        full = self._schedule.materialize(value)
        with tf.device(full.device):
            if value_shape is not None and math.prod(value_shape) == 1:
                return tf.reshape(full, []) if value_shape else full
            return self._schedule.shard(tf.broadcast_to(full, shape), layout)

    def _elementwise(self, op: tf.Operation, inputs: Sequence[Operand], like: Lazy) -> Lazy:
        def shard() -> tf.Tensor:
            operands = [self.operand(value, like.shape, like.layout) for value in inputs]
            return copy_operation(op, operands, on_shards=True).outputs[0]

        # Any other operand may come from this rank's samples or random numbers.
        is_update = any(isinstance(value, Lazy) and value.is_update for value in inputs)
        is_replicated = is_update or all(
            isinstance(value, Lazy) and value.is_replicated for value in inputs
        )
        dtype = op.outputs[0].dtype
        # Gather the result instead of the inputs, so that a cast weight is sent in its compute
        # dtype.
        is_gathered = is_replicated and dtype.is_floating and dtype.size > 1
        return Lazy(
            like.shape,
            like.layout,
            shard,
            None if is_gathered else self._again(op, inputs),
            is_replicated,
            is_update,
        )

    def _source(
        self, op: tf.Operation, inputs: Sequence[Operand], shape: tuple[int, ...]
    ) -> Lazy | None:
        """Returns a `Lazy` for a weight-sized result that is computed from small inputs.

        Examples are LoRA's product, a constant and a densified gradient. Returns None for any other
        operation.
        """
        result = self._deferred(op, inputs, shape)
        full = self._schedule.materialize
        rows = result.layout.rows_of(self._collectives.group_rank)
        width = result.layout.width

        def shard() -> tf.Tensor:
            with tf.device(op.device):
                if op.type == "Fill":
                    return tf.fill([len(rows), width], inputs[1])
                indices = full(inputs[1]) - rows.start
                # Map rows outside this shard to -1, which `unsorted_segment_sum` drops.
                kept = tf.where(
                    (indices >= 0) & (indices < len(rows)), indices, -tf.ones_like(indices)
                )
                return tf.math.unsorted_segment_sum(full(inputs[0]), kept, len(rows))

        if op.type == "Fill" or (op.type == "UnsortedSegmentSum" and shape == result.layout[:2]):
            return dataclasses.replace(result, compute_shard=shard)
        # A regularizer's gradient shows as a broadcast scalar, or as a product of weights.
        is_repeated = op.type in ("BroadcastTo", "Tile") and op.inputs[0].shape.num_elements() == 1
        if is_repeated or (op.type in PRODUCTS and all(map(is_weight, op.inputs))):
            return result
        return None

    def _deferred(
        self, op: tf.Operation, inputs: Sequence[Operand], shape: tuple[int, ...]
    ) -> Lazy:
        return Lazy(
            shape,
            RowLayout.of(shape, self._collectives.size),
            None,
            self._again(op, inputs),
            is_replicated=False,
        )

    def _again(self, op: tf.Operation, inputs: Sequence[Operand]) -> Callable[[], tf.Tensor]:
        def compute() -> tf.Tensor:
            tensors = list(map(self._schedule.materialize, inputs))
            with tf.control_dependencies(self._schedule.start_of_block()):
                return copy_operation(op, tensors).outputs[0]

        return compute

    def _reduction(self, op: tf.Operation, value: Lazy) -> PartialReduction:
        shard = self._schedule.shard(value, value.layout)
        combine = REDUCTIONS[op.type]
        (traced,) = op.outputs

        def finish(of_shards: tf.Tensor) -> tf.Tensor:
            with tf.device(op.device):
                total = combine(of_shards)
                if op.type == "Mean":
                    total = total / math.prod(value.shape)
                return tf.reshape(tf.cast(total, traced.dtype), traced.shape)

        if shard.dtype.size == 2:
            shard = tf.cast(shard, tf.float32)
        return PartialReduction(
            tf.nn.l2_loss(shard) if op.type == "L2Loss" else combine(shard), finish
        )


def is_lookup(op: tf.Operation, shape: tuple[int, ...], layout: RowLayout) -> bool:
    """Returns whether a gather takes rows of floats from a matrix that is sharded by rows."""
    is_by_rows = not op.get_attr("batch_dims") and (
        op.type == "ResourceGather" or tf.get_static_value(op.inputs[2]) == 0
    )
    return is_by_rows and shape == layout[:2] and op.outputs[0].dtype.is_floating
