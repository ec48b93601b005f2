"""Rules for operations on tensors that need no whole copy of a weight."""

import dataclasses
import math
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, TypeAlias

import tensorflow as tf

from tfdist.plans.shards import Layout
from tfdist.sharding.weights.operations import (
    copy_operation,
    ELEMENTWISE,
    is_weight,
    PRODUCTS,
    REDUCTIONS,
    RESHAPES,
    static_shape,
)
from tfdist.sharding.weights.schedule import Lazy, Schedule

Operand: TypeAlias = Lazy | tf.Tensor


class Partial(NamedTuple):
    """A reduction of this rank's shard, such as a squared norm; `finish` takes those of all
    shards.
    """

    local: tf.Tensor
    finish: Callable[[tf.Tensor], tf.Tensor]


class TensorRules:
    """Computes on shards where that is exact, and defers what is cheaper to compute again than to
    keep.

    Args:
        schedule: That of the current graph.
        shapes: Those of the sharded variables.
    """

    def __init__(self, schedule: Schedule, shapes: Collection[tuple[int, ...]]) -> None:
        self._schedule = schedule
        self._collectives = schedule.collectives
        self._shapes = shapes

    def apply(self, op: tf.Operation, inputs: Sequence[Operand]) -> Operand | Partial | None:
        """The result of an operation that has one; None if it must run on whole tensors now."""
        if not inputs or len(op.outputs) != 1:
            return None
        first = inputs[0]
        shape = static_shape(op.outputs[0])
        if op.type in ELEMENTWISE:
            like = next(
                (each for each in inputs if isinstance(each, Lazy) and each.shape == shape), None
            )
            return like and self._elementwise(op, inputs, like)
        if (
            shape in self._shapes
            and shape is not None
            and (source := self._source(op, inputs, shape))
        ):
            return source
        if not isinstance(first, Lazy):
            return None
        if op.type in RESHAPES and shape is not None:
            return dataclasses.replace(
                first,
                shape=shape,
                compute_shard=lambda: self._schedule.shard(first, first.layout),
                compute_whole=self._again(op, inputs),
            )
        if op.type == "Transpose" and shape is not None:
            return self._deferred(op, inputs, shape)
        if (
            op.type in REDUCTIONS
            and first.is_replicated
            and shape is not None
            and math.prod(shape) == 1
        ):
            return (
                self._reduction(op, first)
                if op.outputs[0].dtype.is_floating or op.outputs[0].dtype.is_bool
                else None
            )
        if (
            op.type == "GatherV2"
            and first.is_replicated
            and self._collectives.is_global
            and is_lookup(op, first.shape, first.layout)
        ):
            shard = self._schedule.shard(first, first.layout)
            return self._collectives.look_up(
                lambda rows: tf.gather(shard, rows), first.layout, self._schedule.whole(inputs[1])
            )
        return None

    def operand(self, value: Operand, shape: tuple[int, ...], layout: Layout) -> tf.Tensor:
        """What an elementwise operation on shards takes in place of an input."""
        given = value.shape if isinstance(value, Lazy) else static_shape(value)
        if given == shape:
            return self._schedule.shard(value, layout)
        whole = self._schedule.whole(value)
        with tf.device(whole.device):
            if given is not None and math.prod(given) == 1:
                return tf.reshape(whole, []) if given else whole
            return self._schedule.shard(tf.broadcast_to(whole, shape), layout)

    def _elementwise(self, op: tf.Operation, inputs: Sequence[Operand], like: Lazy) -> Lazy:
        def shard() -> tf.Tensor:
            return copy_operation(
                op, [self.operand(each, like.shape, like.layout) for each in inputs], on_shards=True
            ).outputs[0]

        # Any other operand may come from this rank's samples or random numbers.
        is_update = any(isinstance(each, Lazy) and each.is_update for each in inputs)
        is_replicated = is_update or all(
            isinstance(each, Lazy) and each.is_replicated for each in inputs
        )
        dtype = op.outputs[0].dtype
        # So a weight travels in its compute dtype.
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
        """What has the size of a weight, and is computed from little: LoRA's product, a constant, a
        densified gradient.
        """
        result = self._deferred(op, inputs, shape)
        whole = self._schedule.whole
        rows = result.layout.rows_of(self._collectives.place)
        width = result.layout.width

        def shard() -> tf.Tensor:
            with tf.device(op.device):
                if op.type == "Fill":
                    return tf.fill([len(rows), width], inputs[1])
                indices = whole(inputs[1]) - rows.start
                # -1 is dropped.
                kept = tf.where(
                    (indices >= 0) & (indices < len(rows)), indices, -tf.ones_like(indices)
                )
                return tf.math.unsorted_segment_sum(whole(inputs[0]), kept, len(rows))

        if op.type == "Fill" or (op.type == "UnsortedSegmentSum" and shape == result.layout[:2]):
            return dataclasses.replace(result, compute_shard=shard)
        # A regularizer's gradient.
        is_repeated = op.type in ("BroadcastTo", "Tile") and op.inputs[0].shape.num_elements() == 1
        return (
            result
            if is_repeated or (op.type in PRODUCTS and all(map(is_weight, op.inputs)))
            else None
        )

    def _deferred(
        self, op: tf.Operation, inputs: Sequence[Operand], shape: tuple[int, ...]
    ) -> Lazy:
        return Lazy(
            shape,
            Layout.of(shape, self._collectives.size),
            None,
            self._again(op, inputs),
            is_replicated=False,
        )

    def _again(self, op: tf.Operation, inputs: Sequence[Operand]) -> Callable[[], tf.Tensor]:
        def compute() -> tf.Tensor:
            wholes = list(map(self._schedule.whole, inputs))
            with tf.control_dependencies(self._schedule.start_of_block()):
                return copy_operation(op, wholes).outputs[0]

        return compute

    def _reduction(self, op: tf.Operation, value: Lazy) -> Partial:
        shard = self._schedule.shard(value, value.layout)
        combine = REDUCTIONS[op.type]
        (traced,) = op.outputs

        def finish(of_shards: tf.Tensor) -> tf.Tensor:
            with tf.device(op.device):
                total = (
                    combine(of_shards) / math.prod(value.shape)
                    if op.type == "Mean"
                    else combine(of_shards)
                )
                return tf.reshape(tf.cast(total, traced.dtype), traced.shape)

        shard = tf.cast(shard, tf.float32) if shard.dtype.size == 2 else shard
        return Partial(tf.nn.l2_loss(shard) if op.type == "L2Loss" else combine(shard), finish)


def is_lookup(op: tf.Operation, shape: tuple[int, ...], layout: Layout) -> bool:
    """Whether a gather takes rows of floats from a matrix that is sharded by rows."""
    is_by_rows = not op.get_attr("batch_dims") and (
        op.type == "ResourceGather" or tf.get_static_value(op.inputs[2]) == 0
    )
    return is_by_rows and shape == layout[:2] and op.outputs[0].dtype.is_floating
