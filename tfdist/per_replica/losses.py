"""Corrects the arguments of losses in a step that runs per replica."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import tensorflow as tf

from tfdist.per_replica.dataflow.corrector import Corrector
from tfdist.per_replica.dataflow.dependence import Form
from tfdist.per_replica.labels import label_replicated, label_share, label_sum


class LossArguments(NamedTuple):
    """The arguments of a loss, with the values that one process would pass.

    Attributes:
        are_replicated: Whether every replica has all of them, and not a shard.
        filtered: An argument whose samples a mask has selected, if the replicas can count them.
    """

    args: tuple[object, ...]
    kwargs: dict[str, object]
    are_replicated: bool = False
    filtered: tf.Tensor | None = None


def loss_arguments(
    current: Corrector, args: tuple[object, ...], kwargs: dict[str, object]
) -> LossArguments:
    """Returns the corrected arguments of a `keras.losses.Loss`."""
    flat = tf.nest.flatten((args, kwargs))
    values = {
        index: current.exact(argument)
        for index, argument in enumerate(flat)
        if isinstance(argument, tf.Tensor)
    }
    exact = list(flat)
    for index, value in values.items():
        exact[index] = value.tensor
    args, kwargs = tf.nest.pack_sequence_as((args, kwargs), exact)

    is_changed = any(value.tensor is not flat[index] for index, value in values.items())
    is_composite = any(isinstance(argument, tf.RaggedTensor | tf.SparseTensor) for argument in flat)
    is_shared = (
        all(value.dependence.form is Form.SHARED for value in values.values()) and not is_composite
    )
    if is_shared and (is_changed or not current.replica.has_static_sizes):
        return LossArguments(args, kwargs, are_replicated=True)
    filtered = [
        value.tensor
        for value in values.values()
        if not value.dependence.is_regular and value.dependence.axis == 0
    ]
    if filtered and _can_count(current):
        return LossArguments(args, kwargs, filtered=filtered[0])
    return LossArguments(args, kwargs)


def average_loss(
    current: Corrector,
    compute: Callable[..., tf.Tensor],
    losses: tf.Tensor,
    sample_weight: tf.Tensor | None,
    global_batch_size: tf.Tensor | int,
) -> tf.Tensor:
    """Calls `compute`, which is `tf.nn.compute_average_loss`, with a global batch size."""
    if not tf.is_tensor(global_batch_size):
        # The analysis would take an unlabeled constant for a local batch size.
        global_batch_size = tf.constant(global_batch_size)
        label_replicated(global_batch_size)
    result = compute(losses, sample_weight, global_batch_size)
    dependence = current.peek(tf.convert_to_tensor(losses))
    # Losses of generated samples do not depend on the batch, yet each replica has its own.
    if dependence.is_invariant or dependence.warning:
        label_sum(result)
    return result


def label_loss_count(current: Corrector, count: tf.Tensor, losses: tf.Tensor) -> None:
    """Labels the number of losses, which is an anonymous constant if shapes are static."""
    if current.replica.has_static_sizes:
        if not current.peek(tf.convert_to_tensor(losses)).is_invariant:
            label_share(count)


def _can_count(current: Corrector) -> bool:
    if current.replica.can_communicate():
        return True
    current.replica.warn(
        "a loss receives samples selected by a mask inside a branch, loop or nested tf.function"
    )
    return False
