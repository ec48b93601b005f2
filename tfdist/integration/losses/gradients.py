"""Patches of tapes that prepare the gradients of a replica for the all-reduce."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.model_code import has_user_code
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import unwrap
from tfdist.step.lookups import note_lookups_in_graph
from tfdist.step.replicas import current_step, in_replica, step_context

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices | None
Differentiate = Callable[[object, object, object], object]
"""A function that returns gradients, given targets, sources and output gradients (all nestable)."""


@patch(
    "A custom step calls tapes itself, which have no hook for correcting its gradients.",
    targets={"tf.GradientTape": ["gradient"], "tf": ["gradients"]},
)
def patch_gradients(patch: Patch) -> None:
    """Makes `GradientTape.gradient` and `tf.gradients` scale their targets inside Keras's steps."""
    tape_gradient = tf.GradientTape.gradient
    graph_gradients = tf.gradients

    @functools.wraps(tape_gradient)
    def gradient(
        self: tf.GradientTape,
        target: object,
        sources: object,
        output_gradients: object = None,
        *args: object,
        **kwargs: object,
    ) -> object:
        return _differentiate(
            lambda *operands: tape_gradient(self, *operands, *args, **kwargs),
            target,
            sources,
            output_gradients,
        )

    @functools.wraps(graph_gradients)
    def gradients(
        ys: object, xs: object, grad_ys: object = None, *args: object, **kwargs: object
    ) -> object:
        xs = list(xs) if isinstance(xs, list | tuple) else [xs]
        return _differentiate(
            lambda *operands: graph_gradients(*operands, *args, **kwargs),
            ys,
            xs,
            grad_ys,
        )

    patch.set(tf.GradientTape, "gradient", gradient)
    patch.set(tf, "gradients", gradients)


def _differentiate(
    original: Differentiate, target: object, sources: object, seeds: object
) -> object:
    if not in_replica() or step_context().step is None:
        return original(target, sources, seeds)
    targets = tf.nest.flatten(target)
    current_step().losses += targets
    is_dense = all(isinstance(loss, tf.Tensor) and loss.dtype.is_floating for loss in targets)
    may_have_samples = seeds is None and is_dense and any(loss.shape.rank != 0 for loss in targets)
    is_of_weights = all(isinstance(unwrap(one), tf.Variable) for one in tf.nest.flatten(sources))
    if may_have_samples and is_of_weights and step_context().averages:
        # TensorFlow differentiates the sum of per-sample losses, which the step's average must not
        # weight.
        seeds = [
            tf.ones_like(loss) * tf.cast(factor_of_samples(loss), loss.dtype) for loss in targets
        ]
    gradients = original(target, sources, seeds)
    _note_lookups(gradients)
    return gradients


def _note_lookups(gradients: object) -> None:
    """Notes the embedding lookups behind sparse gradients, for the all-reduce.

    The all-reduce needs them to know which slices (rows of a `tf.IndexedSlices`) to add up.
    """
    step = current_step()
    context = step_context()
    sparse = [value for value in tf.nest.flatten(gradients) if isinstance(value, tf.IndexedSlices)]
    if not sparse or step.merges_slices or step.is_in_stage or step.is_whole_batch:
        return
    if not tf.executing_eagerly():
        for gradient in sparse:
            note_lookups_in_graph(gradient, step.static_counts[context.replica], context)
    elif step.model is not None and has_user_code(step.model):
        context.refuse_unless_for_replicas(
            "with run_eagerly, tfdist cannot see whether the samples share a lookup of an embedding"
        )


def factor_of_samples(loss: tf.Tensor) -> tf.Tensor:
    """Returns 1 / (the replica's share of the batch) for a per-sample loss, and 1 for other losses.

    The factor cancels the weight that the replica's gradients get when they are averaged. A loss
    counts as per-sample if its leading dimension is unknown or equals the replica's number of
    samples. That test suits only steps that run unchanged on each shard, as with
    `loss_reduction="mean"`.
    """
    if loss.shape.rank == 0:
        return tf.ones([])
    inverse = tf.math.divide_no_nan(1.0, tf.cast(step_context().batch_share(), tf.float32))
    # An unknown leading dimension is the batch size.
    if loss.shape[0] is None:
        return inverse
    is_per_sample = tf.equal(tf.cast(step_context().sample_count(), tf.int64), loss.shape[0])
    return tf.where(is_per_sample, inverse, 1.0)
