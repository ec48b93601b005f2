"""Corrects layer losses that are sums over samples, in a pipeline's `evaluate`.

Keras averages the layers' losses over the ranks, but such sums must be added up instead.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_custom_step, has_user_code
from tfdist._compat.models.losses import as_added
from tfdist.pipeline.independence import refuse_split_batches
from tfdist.pipeline.layers.tracing import spec_of
from tfdist.spmd.loss_reductions import classify_tensors, SAMPLES, SUM
from tfdist.step.replicas import current_step, in_replica, step_context

_log = logging.getLogger(__name__)


def may_split_sums(pipeline: keras.Model, inputs: Sequence[tf.Tensor]) -> bool:
    """Returns whether Keras is calling a pipeline on a shard, and a layer's loss may be a sum."""
    if not in_replica() or step_context().step is None or not has_user_code(pipeline.model):
        return False
    step = current_step()
    if step.model is not pipeline or step.is_prediction or has_custom_step(pipeline):
        return False
    return all(isinstance(tensor, tf.Tensor) and tensor.shape.rank for tensor in inputs)


def scale_sums(
    losses: list[tf.Tensor], inputs: Sequence[tf.Tensor], outputs: Sequence[tf.Tensor]
) -> list[tf.Tensor]:
    """Divides each loss that is a sum over samples by the replica's share of the batch.

    Keras then multiplies the loss by that share, so the replicas' sums add up. `inputs` and
    `outputs` are those of the call that added the losses, with an unknown batch size.
    """
    graph = inputs[0].graph
    if not losses or graph is not tf.compat.v1.get_default_graph() or not in_replica():
        return losses
    kinds = classify_tensors(graph, {tensor.name: SAMPLES for tensor in inputs}, outputs)

    scaled = []
    for loss in losses:
        if tf.is_symbolic_tensor(loss) and kinds.get(loss.name) is SUM:
            scaled.append(_divide_by_share(loss))
        else:
            scaled.append(loss)
    return scaled


def find_sums(
    pipeline: keras.Model, inputs: Sequence[tf.Tensor], training: bool | None
) -> list[bool]:
    """Returns which of the losses of an eager call will be sums over samples.

    Eager tensors do not record how they were computed, so the call is traced first. The result is
    empty if the layers only run eagerly.
    """
    specs = [spec_of(tensor) for tensor in inputs]
    signature = (training, *specs)
    cache = pipeline._hidden.sums_by_signature
    if signature in cache:
        return cache[signature]

    def classify(*tensors: tf.Tensor) -> None:
        outputs = pipeline._call_stages(tensors, training)
        losses = pipeline.losses
        totals = [as_added(loss) for loss in losses]
        input_kinds = {tensor.name: SAMPLES for tensor in tensors}
        kinds = classify_tensors(tensors[0].graph, input_kinds, outputs)
        cache[signature] = [kinds[total.name] is SUM for total in totals]

    try:
        tf.function(classify).get_concrete_function(*specs)
    except Exception:  # if a layer is at fault, the eager call raises it again
        _log.debug("The layers of %s cannot be traced.", pipeline.name, exc_info=True)
        cache[signature] = []
    pipeline._clear_losses()
    return cache[signature]


def scale_eager_sums(
    pipeline: keras.Model, losses: list[tf.Tensor], are_sums: list[bool]
) -> list[tf.Tensor]:
    """Divides the eager losses that `find_sums` has marked by the replica's share."""
    if not in_replica() or not tf.executing_eagerly():
        return losses
    if len(losses) != len(are_sums):
        if losses:
            refuse_split_batches(
                pipeline.distribute_strategy,
                "its layers cannot be traced, so their `add_loss` values may be sums and not means",
            )
        return losses

    scaled = []
    for loss, is_sum in zip(losses, are_sums, strict=True):
        if is_sum:
            scaled.append(_divide_by_share(loss))
        else:  # a vector as long as the shard must not count as one value per sample
            scaled.append(as_added(loss))
    return scaled


def _divide_by_share(loss: tf.Tensor) -> tf.Tensor:
    share = tf.cast(step_context().batch_share(), loss.dtype)
    return tf.math.divide_no_nan(tf.reduce_sum(loss), share)
