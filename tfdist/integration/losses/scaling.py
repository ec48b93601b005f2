"""Patches that scale a replica's loss by its share of the global batch, for shards of any size."""

from __future__ import annotations

import functools
import operator
import sys
from collections.abc import Callable, Iterable

import tensorflow as tf

from tfdist._compat.call_stack import calling_function, calling_module
from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.models.losses import PenaltyInfo
from tfdist._compat.older_keras import sums_activity_penalties
from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.comm.process_group import is_ours
from tfdist.graph.traversal import depends_on_samples
from tfdist.graph.user_code import is_keras_module
from tfdist.integration.losses.gradients import factor_of_samples
from tfdist.integration.losses.metrics import following_outputs
from tfdist.integration.outside.losses import undistributed_outside_steps
from tfdist.spmd.rules.keras_layers import is_per_sample_model
from tfdist.step.replicas import in_replica, in_stage, is_alone, step_context


class _LayerInfo(Record):
    """The losses that a layer has added, by replica."""

    losses = Field[dict[int | None, list[tf.Tensor]]](factory=dict)


_MEANS = ("sum_over_batch_size", "mean", "mean_with_sample_weight")


def _relative_weight(divisor: tf.Tensor) -> tf.Tensor:
    """Returns the factor that corrects a replica's masked or weighted mean.

    `divisor` is the sum of the replica's mask or sample weights. The factor is the replica's share
    of all divisors, divided by its share of the batch.

    This is a collective: every replica must call it.
    """
    total = tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.SUM, divisor)
    share = tf.cast(step_context().batch_share(), divisor.dtype)
    return tf.stop_gradient(tf.math.divide_no_nan(divisor, total * share))


@patch(
    "Keras's reductions divide by the number of replicas, which is wrong for unequal shards, "
    "masks and sample weights.",
    targets={
        "keras.layers.Layer": ["_losses", "add_loss"],
        "keras.src.trainers.compile_utils.CompileLoss": ["call"],
        "keras.Model": ["_aggregate_additional_loss"],
        "keras.src.losses.loss": [
            "reduce_weighted_values",
            "scale_loss_for_distribution",
            "unscale_loss_for_distribution",
        ],
        "keras.losses.Loss": ["_get_reduction"],
        "keras.src.utils.losses_utils": ["apply_valid_mask", "scale_loss_for_distribution"],
    },
)
def patch_loss_reductions(patch: Patch) -> None:
    """Weights each replica's loss by its share of the samples, the mask or the sample weights."""
    if KERAS_3:
        _patch_keras_3(patch)
    else:
        _patch_keras_2(patch)


def _patch_keras_3(patch: Patch) -> None:
    patch.set(keras.layers.Layer, "_losses", _PerReplicaLosses())
    if sums_activity_penalties():
        patch.set(keras.layers.Layer, "add_loss", _marking_penalties(keras.layers.Layer.add_loss))
    compiled = keras_module("src.trainers.compile_utils").CompileLoss
    patch.set(compiled, "call", following_outputs(compiled.call))
    patch.set(
        keras.Model,
        "_aggregate_additional_loss",
        _summing_samples(keras.Model._aggregate_additional_loss),
    )
    losses = sys.modules[keras.losses.Loss.__module__]
    reduce = losses.reduce_weighted_values

    def reduce_weighted_values(
        values: tf.Tensor,
        sample_weight: tf.Tensor | None = None,
        mask: tf.Tensor | None = None,
        reduction: str = "sum_over_batch_size",
        dtype: object = None,
    ) -> tf.Tensor:
        loss = reduce(values, sample_weight, mask, reduction, dtype)
        by_weights = reduction == "mean_with_sample_weight" and sample_weight is not None
        by_mask = reduction in _MEANS and mask is not None
        if not (by_weights or by_mask) or not in_replica():
            return loss
        weights = losses.apply_mask(sample_weight if by_weights else None, mask, loss.dtype, "sum")
        return loss * _relative_weight(tf.reduce_sum(tf.cast(weights, loss.dtype)))

    patch.set(losses, "reduce_weighted_values", reduce_weighted_values)
    patch.set(
        losses,
        "scale_loss_for_distribution",
        _by_share(losses.scale_loss_for_distribution, operator.mul),
    )
    patch.set(
        losses,
        "unscale_loss_for_distribution",
        _by_share(losses.unscale_loss_for_distribution, tf.math.divide_no_nan),
    )


def _marking_penalties(add_loss: Callable[..., None]) -> Callable[..., None]:
    """Wraps `add_loss` to mark the penalty of an activity regularizer as a sum over samples.

    Keras computes that penalty as a sum before version 3.14.
    """

    @functools.wraps(add_loss)
    def add(self: keras.layers.Layer, loss: tf.Tensor) -> None:
        is_penalty = calling_function() == "__call__" and is_keras_module(calling_module())
        if is_penalty and isinstance(loss, tf.Tensor):
            PenaltyInfo(loss).is_sum = True
        add_loss(self, loss)

    return add


def _summing_samples(aggregate: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    """Treats a per-sample value given to `add_loss` as a sum, as Keras does, and not as a mean."""

    @functools.wraps(aggregate)
    def aggregate_samples(self: keras.Model, loss: tf.Tensor) -> tf.Tensor:
        result = aggregate(self, loss)
        if not in_replica():
            return result
        if PenaltyInfo(loss).is_sum:  # an activity penalty of an older Keras
            share = tf.cast(step_context().batch_share(), result.dtype)
            return tf.math.divide_no_nan(result, share)
        shape = tf.convert_to_tensor(loss).shape
        # The only arrays that built-in layers add come from regularizers of weights.
        if not shape.rank or is_per_sample_model(self):
            return result
        # A regularizer may return one value per weight, with the batch size as its length; it
        # depends on variables only.
        if tf.executing_eagerly():
            is_per_sample = shape[1:].num_elements() == 1
        else:
            is_per_sample = depends_on_samples(loss)
        if is_per_sample:
            result = result * tf.cast(factor_of_samples(loss), result.dtype)
        return result

    return aggregate_samples


class _PerReplicaLosses:
    """Replaces the list `Layer._losses` of Keras 3 by one list per replica.

    Replicas are threads that take turns. With a shared list, while one replica waits in a
    collective, the next replica would replace the waiting replica's losses by its own.
    """

    def __get__(self, layer: keras.layers.Layer, owner: object = None) -> object:
        if layer is None:
            return self
        losses_by_replica = _LayerInfo(layer).losses
        return losses_by_replica.setdefault(self._replica(), [])

    def __set__(self, layer: keras.layers.Layer, losses: Iterable[tf.Tensor]) -> None:
        vars(layer).setdefault("_losses", [])  # what the layer uses once the patch is undone
        _LayerInfo(layer).losses[self._replica()] = list(losses)

    @staticmethod
    def _replica() -> int | None:
        return step_context().replica if in_replica() else None


def _patch_keras_2(patch: Patch) -> None:
    utils = sys.modules[keras.losses.Loss.__module__].losses_utils
    apply_valid_mask = utils.apply_valid_mask

    def apply(
        losses: tf.Tensor, sample_weight: tf.Tensor, mask: tf.Tensor, reduction: str
    ) -> tf.Tensor:
        weights = apply_valid_mask(losses, sample_weight, mask, reduction)
        if mask is None or reduction != "sum_over_batch_size" or not in_replica():
            return weights
        return weights * _relative_weight(tf.reduce_sum(tf.cast(mask, weights.dtype)))

    loss = keras.losses.Loss
    patch.set(loss, "_get_reduction", undistributed_outside_steps(loss._get_reduction))
    patch.set(utils, "apply_valid_mask", apply)
    patch.set(
        utils,
        "scale_loss_for_distribution",
        _by_share(utils.scale_loss_for_distribution, operator.mul),
    )


def _by_share(
    original: Callable[..., tf.Tensor], scale: Callable[..., tf.Tensor]
) -> Callable[..., tf.Tensor]:
    """Scales a loss by the replica's share of the batch, where Keras assumes equal shards."""

    def by_share(loss: tf.Tensor) -> tf.Tensor:
        if is_alone():
            return loss
        if not in_replica():
            # Outside of replicas a user evaluates the loss on a whole batch.
            return loss if is_ours(tf.distribute.get_strategy()) else original(loss)
        if step_context().averages:
            return loss
        return scale(loss, tf.cast(step_context().batch_share(), loss.dtype))

    return by_share


@patch(
    "TensorFlow's loss functions for replicas assume equal shards, and refuse to run in a "
    "strategy's scope outside of replicas.",
    targets={"tf.nn": ["compute_average_loss", "scale_regularization_loss"]},
)
def patch_average_loss(patch: Patch) -> None:
    """Weights all samples of the global batch equally."""
    original = tf.nn.compute_average_loss
    scale = tf.nn.scale_regularization_loss

    @functools.wraps(original)
    def compute_average_loss(
        per_example_loss: tf.Tensor,
        sample_weight: tf.Tensor | None = None,
        global_batch_size: tf.Tensor | None = None,
    ) -> tf.Tensor:
        if global_batch_size is not None or not in_replica():
            return original(per_example_loss, sample_weight, global_batch_size)

        total = original(per_example_loss, sample_weight, 1)
        is_weighted_later = step_context().averages or in_stage()
        share = tf.cast(1 if is_weighted_later else step_context().batch_share(), total.dtype)
        count = tf.cast(tf.shape(per_example_loss)[0], total.dtype)
        return total * tf.math.divide_no_nan(share, count)

    @functools.wraps(scale)
    def scale_unless_in_stage(regularization_loss: tf.Tensor) -> tf.Tensor:
        # A pipeline weights the losses of its layers itself.
        return tf.reduce_sum(regularization_loss) if in_stage() else scale(regularization_loss)

    patch.set(tf.nn, "compute_average_loss", undistributed_outside_steps(compute_average_loss))
    patch.set(
        tf.nn, "scale_regularization_loss", undistributed_outside_steps(scale_unless_in_stage)
    )
