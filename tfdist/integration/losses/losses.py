"""Patches of `keras.losses.Loss` that make the replicas' losses add up to that of one process."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.losses import is_scaled_later
from tfdist._compat.patches import Patch, patch, WrapperInfo
from tfdist.graph.user_code import is_keras_module
from tfdist.step.global_batch.tracing import is_tracing_globally
from tfdist.step.replicas import (
    as_one_process,
    current_step,
    in_replica,
    in_stage,
    loss_of_global_batch,
    step_context,
    why_global_batch,
)


@patch(
    "Keras assumes that all shards are equal in size and that a loss is a mean over independent "
    "samples.",
    targets={"keras.losses.Loss": ["__call__"]},
)
def patch_losses(patch: Patch) -> None:
    """Makes each kind of loss use the other replicas' samples as far as it needs them.

    ```
    one value per sample                     each replica computes those of its shard
    the same, divided by a mask's count      the divisor is all-reduced
    one scalar for the batch                 each replica computes it on the global batch
    ```
    """
    patch.set(
        keras.losses.Loss, "__call__", _alone_in_stage(_distributed(keras.losses.Loss.__call__))
    )


def patch_custom_losses(model: keras.Model) -> None:
    """Extends `patch_losses` to a model's loss classes that override `__call__`.

    An override may do anything with the batch, so it receives the global batch.
    """
    for loss in tf.nest.flatten(getattr(model, "loss", None)):
        owner = next((cls for cls in type(loss).__mro__ if "__call__" in vars(cls)), None)
        if owner is None or not isinstance(loss, keras.losses.Loss):
            continue
        if not WrapperInfo(owner.__call__).is_patched and not is_keras_module(owner.__module__):
            patch_losses.set(owner, "__call__", _alone_in_stage(_on_global_batch(owner.__call__)))


def _on_global_batch(original: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    """Wraps a `__call__` to receive the global batch in Keras's methods.

    In a custom training loop, the wrapper calls the original method with the same arguments.
    """

    @functools.wraps(original)
    def call(self: keras.losses.Loss, *args: object, **named: object) -> tf.Tensor:
        is_composite = any(
            isinstance(part, tf.SparseTensor | tf.RaggedTensor)
            for part in tf.nest.flatten((args, named))
        )
        if (
            is_composite
            or _reduction(self) == "none"
            or not in_replica()
            or not current_step().is_keras_step
        ):
            return original(self, *args, **named)
        names = inspect.getfullargspec(original).args[1:3] or ["y_true", "y_pred"]
        y_true, y_pred, *rest = *args, *(named.pop(name) for name in names[len(args) :])

        def computed(
            y_true: tf.Tensor, y_pred: tf.Tensor, others: tuple[list[object], dict[str, object]]
        ) -> tf.Tensor:
            with _allowing_means(self, step_context().averages):
                return original(self, y_true, y_pred, *others[0], **others[1])

        return _contribution(self, loss_of_global_batch(computed, y_true, y_pred, (rest, named)))

    WrapperInfo(call).is_patched = True
    return call


def _alone_in_stage(distributed: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    """Wraps a loss so that it is not scaled in a pipeline stage: the pipeline weights losses."""

    @functools.wraps(distributed)
    def call(self: keras.losses.Loss, *args: object, **kwargs: object) -> tf.Tensor:
        with as_one_process() if in_stage() else contextlib.nullcontext():
            return distributed(self, *args, **kwargs)

    return call


def _reduction(loss: keras.losses.Loss) -> str:
    return str(getattr(loss, "reduction", None)).lower()


def _contribution(loss: keras.losses.Loss, result: tf.Tensor) -> tf.Tensor:
    """Returns a replica's part of a loss that all replicas have computed on the global batch."""
    if step_context().averages or is_scaled_later(_reduction(loss)):
        return result
    return result * tf.cast(step_context().batch_share(), result.dtype)


def _distributed(original: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    """Wraps `Loss.__call__` so that a loss which needs all samples receives the global batch."""

    @functools.wraps(original)
    def call(
        self: keras.losses.Loss,
        y_true: tf.Tensor,
        y_pred: tf.Tensor,
        sample_weight: tf.Tensor | None = None,
    ) -> tf.Tensor:
        if is_tracing_globally():
            with _allowing_means(self, allows=True):
                return original(self, y_true, y_pred, sample_weight)
        reduction = _reduction(self)
        if reduction == "none" or not in_replica():
            return original(self, y_true, y_pred, sample_weight)
        share = step_context().batch_share()
        averages = step_context().averages

        def computed(*batch: tf.Tensor) -> tf.Tensor:
            with _allowing_means(self, averages):
                return original(self, *batch)

        if not why_global_batch(self, y_true, y_pred):
            result = computed(y_true, y_pred, sample_weight)
            if result.shape.num_elements() == 0:  # Keras 3 does not reduce a statically empty batch
                result = tf.reduce_sum(result)
            if averages and reduction == "sum":
                result = tf.math.divide_no_nan(result, tf.cast(share, result.dtype))
            return result
        return _contribution(self, loss_of_global_batch(computed, y_true, y_pred, sample_weight))

    WrapperInfo(call).is_patched = True
    return call


@contextlib.contextmanager
def _allowing_means(loss: keras.losses.Loss, allows: bool) -> Iterator[None]:
    """Lifts Keras 2's ban on mean reductions in a custom step.

    Keras bans these reductions because each replica's mean would ordinarily be counted in full. If
    `allows` is false, nothing changes.
    """
    before = getattr(loss, "_allow_sum_over_batch_size", None)
    if before is not None:
        loss._allow_sum_over_batch_size = before or allows
    try:
        yield
    finally:
        if before is not None:
            loss._allow_sum_over_batch_size = before
