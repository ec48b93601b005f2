"""Adds up the layers' summed losses in `evaluate`, where Keras averages them over the ranks."""

from __future__ import annotations

from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.user_code import has_custom_step, has_user_code
from tfdist.pipeline.loss_reductions import classify_tensors, SAMPLES, SUM
from tfdist.step.replicas import current_step, in_replica, step_context


def may_split_sums(pipeline: keras.Model, inputs: Sequence[tf.Tensor]) -> bool:
    """Returns whether Keras is tracing a pipeline on a shard, and its layers may add sums."""
    if not in_replica() or step_context().step is None or not has_user_code(pipeline.model):
        return False
    step = current_step()
    if step.model is not pipeline or step.is_prediction or has_custom_step(pipeline):
        return False
    return all(tf.is_symbolic_tensor(tensor) and tensor.shape.rank for tensor in inputs)


def scale_sums(
    losses: list[tf.Tensor], inputs: Sequence[tf.Tensor], outputs: Sequence[tf.Tensor]
) -> list[tf.Tensor]:
    """Divides each sum over samples by the replica's share, by which Keras then multiplies it.

    `inputs` and `outputs` are those of the call that added the losses, with an unknown batch size.
    """
    graph = inputs[0].graph
    if graph is not tf.compat.v1.get_default_graph() or not in_replica():
        return losses
    kinds = classify_tensors(graph, {tensor.name: SAMPLES for tensor in inputs}, outputs)

    scaled = []
    for loss in losses:
        if tf.is_symbolic_tensor(loss) and kinds.get(loss.name) is SUM:
            share = tf.cast(step_context().batch_share(), loss.dtype)
            scaled.append(tf.math.divide_no_nan(tf.reduce_sum(loss), share))
        else:
            scaled.append(loss)
    return scaled
