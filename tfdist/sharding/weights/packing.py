"""Gathers or reduces several sharded tensors in one message.

```
rank 0 sends   a0 b0      the gathered buffer   a0 b0      a is its first columns, b the others
rank 1 sends   a1 b1                            a1 b1
```

A reduce-scatter takes such a buffer, and gives each rank the sum of its row. In a compiled step,
XLA fuses the copies with the casts of mixed precision.
"""

import itertools
import math
from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.reducers.oversized import slice_along
from tfdist.plans.shards import RowLayout
from tfdist.sharding.weights.collectives import padded, ShardCollectives


def all_gather_packed(
    collectives: ShardCollectives,
    shards: Sequence[tf.Tensor],
    shapes: Sequence[Sequence[int]],
    after: Sequence[tf.Operation],
) -> list[tf.Tensor]:
    """Gathers several tensors in one message, and returns the full tensors.

    The shards must have the same dtype. The message waits for the operations in `after`, but
    packing the shards does not.
    """
    layouts = [RowLayout.of(shape, collectives.size) for shape in shapes]
    spans = _spans(layouts)
    with tf.device(collectives.device):
        packed = tf.concat(
            [padded(shard, len(span)) for shard, span in zip(shards, spans, strict=True)], 0
        )
        whole = RowLayout(collectives.size, spans[-1].stop, collectives.size)
        with tf.control_dependencies(after):
            gathered = collectives.all_gather(packed, whole, whole[:2])
        tensors = []
        for span, shape in zip(spans, shapes, strict=True):
            flat = tf.reshape(slice_along(gathered, 1, span), [-1])
            tensors.append(tf.reshape(slice_along(flat, 0, range(math.prod(shape))), shape))
        return tensors


def reduce_scatter_packed(
    collectives: ShardCollectives,
    tensors: Sequence[tf.Tensor],
    number: int,
) -> list[tf.Tensor]:
    """Sums each tensor over the ranks in one message, and returns this rank's shard of each sum.

    The tensors must have the same dtype, and gradient compression must not apply to any of them.

    `number` is the index by which `ShardCollectives.reduce_scatter` looks up a gradient's
    compression state. None of these tensors has such state, so pass the number that
    `ShardCollectives.add_gradient` has returned for any one of them.
    """
    size = collectives.size
    layouts = [RowLayout.of(tuple(tensor.shape), size) for tensor in tensors]
    spans = _spans(layouts)
    with tf.device(collectives.device):
        columns = [
            tf.reshape(padded(tensor, size * len(span)), [size, len(span)])
            for tensor, span in zip(tensors, spans, strict=True)
        ]
        whole = RowLayout(size, spans[-1].stop, size)
        total = collectives.reduce_scatter(tf.concat(columns, 1), whole, number)
        shards = []
        for span, layout in zip(spans, layouts, strict=True):
            rows = len(layout.rows_of(collectives.group_rank))
            own = slice_along(total, 1, span[: rows * layout.width])
            shards.append(tf.reshape(own, [rows, layout.width]))
        return shards


def _spans(layouts: Sequence[RowLayout]) -> list[range]:
    """Returns each tensor's columns of the buffer."""
    ends = itertools.accumulate(layout.padded_rows * layout.width for layout in layouts)
    return [range(start, stop) for start, stop in itertools.pairwise([0, *ends])]
