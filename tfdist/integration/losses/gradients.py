"""Patches of tapes that make the gradient of any loss equal that of one process."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import TypeAlias

import tensorflow as tf

from tfdist import per_replica
from tfdist._compat.model_code import has_user_code
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import unwrap
from tfdist.step.replicas import corrector, current_step, in_replica, step_context

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices | None
Differentiate = Callable[[object, object, object], object]
"""Takes targets, sources and output gradients, which may be nested."""
_MAY_DRIFT = (
    "GPUs apply sparse gradients by atomic additions, which may round differently on each, and "
    "only `fit` compares the replicas' weights. In a custom training loop, call "
    "strategy.broadcast(model, optimizer) once per epoch."
)
_UNKNOWN_LOOKUPS = (
    "This step runs eagerly, so its embeddings are assumed to be looked up for each sample. If "
    "the batch shares a lookup, as of a position embedding, Adam and clipping will differ from "
    "one process. Run the step in a tf.function."
)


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
        # For an exhausted tape, the original raises.
        is_open = self._recording or self._tape is None
        recording = contextlib.nullcontext() if is_open else self
        return _differentiate(
            lambda *operands: tape_gradient(self, *operands, *args, **kwargs),
            target,
            sources,
            output_gradients,
            recording,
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
            contextlib.nullcontext(),
        )

    patch.set(tf.GradientTape, "gradient", gradient)
    patch.set(tf, "gradients", gradients)


def _differentiate(
    original: Differentiate,
    target: object,
    sources: object,
    seeds: object,
    recording: contextlib.AbstractContextManager[object],
) -> object:
    if not in_replica() or step_context().step is None:
        return original(target, sources, seeds)
    targets = tf.nest.flatten(target)
    flat_sources = [unwrap(source) for source in tf.nest.flatten(sources)]
    is_dense = all(isinstance(loss, tf.Tensor) and loss.dtype.is_floating for loss in targets)
    current = corrector()
    if current is None or not is_dense or not targets:
        current_step().losses += targets
        may_have_samples = (
            seeds is None and is_dense and any(loss.shape.rank != 0 for loss in targets)
        )
        is_averaged = step_context().averages and not current_step().is_per_replica
        if (
            may_have_samples
            and is_averaged
            and all(isinstance(source, tf.Variable) for source in flat_sources)
        ):
            # TensorFlow differentiates the sum of per-sample losses, which the step's average must
            # not weight.
            seeds = [
                tf.ones_like(loss) * tf.cast(factor_of_samples(loss), loss.dtype)
                for loss in targets
            ]
        gradients = original(target, sources, seeds)
        _note_lookups(gradients)
        return gradients
    if seeds is not None:
        with recording:
            pairs = zip(targets, tf.nest.flatten(seeds), strict=True)
            targets = [
                loss if seed is None else loss * tf.stop_gradient(tf.cast(seed, loss.dtype))
                for loss, seed in pairs
            ]
    corrected = current.differentiate(
        targets,
        flat_sources,
        recording,
        lambda losses, inputs: tf.nest.flatten(original(losses, inputs, None)),
    )
    return tf.nest.pack_sequence_as(sources, corrected)


def _note_lookups(gradients: object) -> None:
    """Tells the all-reduce which slices to add up, in a step that is not analyzed."""
    step = current_step()
    context = step_context()
    sparse = [value for value in tf.nest.flatten(gradients) if isinstance(value, tf.IndexedSlices)]
    if not sparse or step.merges_slices or step.is_in_stage or step.is_whole_batch:
        return

    has_other_replicas = context.group.active_world.num_replicas > 1
    if has_other_replicas and not step.is_keras_step and "GPU" in context.group.device:
        context.warn_once(_MAY_DRIFT)
    if not tf.executing_eagerly():
        for gradient in sparse:
            per_replica.note_lookups_in_graph(
                gradient, step.static_counts[context.replica], context.warn_of_slices
            )
    elif has_other_replicas and (step.model is None or has_user_code(step.model)):
        context.warn_once(_UNKNOWN_LOOKUPS)


def factor_of_samples(loss: tf.Tensor) -> tf.Tensor:
    """Returns the factor that cancels the replica's share of a per-sample loss, or else 1.

    It goes by the leading dimension, and so is only for steps that run on shards as they are
    written, as with `loss_reduction="mean"`.
    """
    if loss.shape.rank == 0:
        return tf.ones([])
    inverse = tf.math.divide_no_nan(1.0, tf.cast(step_context().batch_share(), tf.float32))
    # An unknown leading dimension is the batch size.
    if loss.shape[0] is None:
        return inverse
    is_per_sample = tf.equal(tf.cast(step_context().sample_count(), tf.int64), loss.shape[0])
    return tf.where(is_per_sample, inverse, 1.0)
