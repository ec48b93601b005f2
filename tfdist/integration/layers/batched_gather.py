"""Keeps the gradient of a batched gather on shards, as in `take_along_axis` or `top_k`."""

from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.ops import array_grad, gen_nn_ops

from tfdist._compat.patches import Patch, patch
from tfdist.spmd.markers import defer
from tfdist.spmd.placement import Placement, REPLICATED, Sharded
from tfdist.spmd.program import Locals, Value
from tfdist.spmd.resharding import Resharder
from tfdist.spmd.signature import Layout
from tfdist.step.global_batch.tracing import is_at_top_level, is_tracing_globally


@patch(
    "TensorFlow scatters this gradient by positions in the batch, which no rule can shard.",
    targets={
        "tensorflow.python.ops.gen_nn_ops": ["top_kv2"],
        "tensorflow.python.ops.array_grad": ["_BatchGatherGrad"],
    },
)
def patch_batched_gather(patch: Patch) -> None:
    """Leaves the scatter to each replica, which counts positions within its own shard."""
    original = array_grad._BatchGatherGrad

    def scatter(
        shape: tf.Tensor, values: tf.Tensor, indices: tf.Tensor, batch_dims: int, size: tf.Tensor
    ) -> tf.Tensor:
        if not batch_dims or not is_tracing_globally() or not is_at_top_level():
            return original(shape, values, indices, batch_dims, size)

        @tf.custom_gradient
        def scattered(values: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], tf.Tensor]]:
            def gradient(upstream: tf.Tensor) -> tf.Tensor:
                flat = tf.reshape(indices, tf.shape(values)[: batch_dims + 1])
                return tf.gather(upstream, flat, axis=batch_dims, batch_dims=batch_dims)

            spec = tf.TensorSpec(values.shape.rank and [None] * values.shape.rank, values.dtype)
            inputs = [values, indices, shape[1:], size]
            return defer(_LocalScatter(original, batch_dims), inputs, [spec])[0], gradient

        return scattered(values)

    original_top_k = gen_nn_ops.top_kv2

    def top_k(*args: object, **kwargs: object) -> object:
        result = original_top_k(*args, **kwargs)
        if not is_tracing_globally() or not is_at_top_level():
            return result
        source = result.values.op.inputs[0]
        if not source.dtype.is_floating or (source.shape.rank or 0) < 2:
            return result
        indices = tf.cast(result.indices, tf.int32)
        return result._replace(values=tf.gather(source, indices, batch_dims=source.shape.rank - 1))

    patch.set(gen_nn_ops, "top_kv2", top_k)
    patch.set(array_grad, "_BatchGatherGrad", scatter)


class _LocalScatter:
    """Scatters the gradient of a batched gather within each replica's shard.

    It implements `spmd.markers.Callback`.
    """

    has_effect = False

    def __init__(self, scatter: Callable[..., tf.Tensor], batch_dims: int) -> None:
        self._scatter = scatter
        self._batch_dims = batch_dims

    def layout(self, inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
        values, indices, _, size = inputs
        placement: Placement = REPLICATED
        for value in (indices, values):
            if isinstance(value.placement, Sharded) and value.placement.axis == 0:
                placement = value.placement
        if values.shape is not None:
            shape = list(values.shape)
            shape[self._batch_dims] = None if size.contents is None else size.contents.item()
            outputs[0].refine(tuple(shape))
        return Layout([placement, placement, REPLICATED, REPLICATED], [placement])

    def run(
        self, inputs: list[Locals], placements: list[Placement], resharder: Resharder
    ) -> list[Locals]:
        def scatter(
            _: int, values: tf.Tensor, indices: tf.Tensor, rest: tf.Tensor, size: tf.Tensor
        ) -> tf.Tensor:
            shape = tf.concat([tf.shape(values, rest.dtype)[:1], rest], 0)
            return self._scatter(shape, values, indices, self._batch_dims, size)

        return [resharder.map(scatter, *inputs)]
