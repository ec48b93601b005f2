"""Helpers for losses and metrics that run in a replica and need the global batch."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_custom_step
from tfdist.comm.process_group import group_of, is_ours
from tfdist.data.analysis.map_analysis import trace, why_not_per_sample
from tfdist.errors import UsageError
from tfdist.spmd.rules.keras_losses import is_per_sample_loss
from tfdist.step.context import StepContext
from tfdist.step.step import Step


class _ReplicaState(threading.local):
    """The state of one replica, which is a thread."""

    is_alone: bool = False


_thread = _ReplicaState()
# Cached for each loss object, which belongs to no strategy: tracing it again in every eager step
# would be slow.
_reasons: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()


def in_replica() -> bool:
    """Returns whether this is one of several replicas of our strategy, whose losses are summed."""
    strategy = tf.distribute.get_strategy()
    if is_alone() or not is_ours(strategy) or tf.distribute.in_cross_replica_context():
        return False
    return bool(strategy.extended.group.active_world.has_other_replicas)


def step_context() -> StepContext:
    """Returns the context of the step that runs; under our strategy only."""
    return tf.distribute.get_strategy().extended.runner.context


def current_step() -> Step:
    """Returns the step that runs; called in one of its replicas."""
    step = step_context().step
    if step is None:
        raise UsageError("This works only inside `Strategy.run`, or a method of a model.")
    return step


def in_stage() -> bool:
    """Returns whether this is a layer of a pipeline among several replicas.

    Such a layer's losses are not scaled by the replica's share of the batch, because the pipeline
    or Keras's step scales them later.
    """
    step = step_context().step if in_replica() else None
    return step is not None and step.is_in_stage


def as_stage() -> contextlib.AbstractContextManager[None]:
    """Returns the context for calling a pipeline's layers, in which `in_stage` is true.

    A loss that a layer computes in this context is not scaled by the replica's share of the batch,
    because Keras's built-in step scales it later. In any other step, or if there is only one
    replica, the context does nothing.
    """
    step = step_context().step if in_replica() else None
    if step is None or not step.is_keras_step or has_custom_step(step.model):
        return contextlib.nullcontext()
    return step.override(is_in_stage=True)


def is_alone() -> bool:
    """Returns whether this code has the global batch, and computes as one process does."""
    return _thread.is_alone


@contextlib.contextmanager
def as_one_process() -> Iterator[None]:
    """Lets Keras compute in here as if there were no other replicas."""
    before = is_alone()
    _thread.is_alone = True
    try:
        yield
    finally:
        _thread.is_alone = before


def why_global_batch(loss: keras.losses.Loss, y_true: object, y_pred: tf.Tensor) -> str:
    """Returns why a loss needs the global batch.

    The result is "" if the loss has one value per sample that depends on that sample only.

    The loss is traced again with an unknown batch size, and its graph is analyzed. For a loss that
    `is_per_sample_loss` knows, only the output shape is checked.
    """
    if loss not in _reasons:
        _reasons[loss] = _analyze(loss, y_true, y_pred)
    return _reasons[loss]


def _analyze(loss: keras.losses.Loss, y_true: object, y_pred: tf.Tensor) -> str:
    try:
        function = trace(
            loss.call, tf.nest.map_structure(tf.type_spec_from_value, (y_true, y_pred))
        )
    except Exception as error:  # user code may raise anything
        return f"cannot be analyzed ({type(error).__name__})"
    if any(tensor.shape.rank == 0 for tensor in function.graph.outputs):
        return "returns one number for a whole batch"
    if is_per_sample_loss(loss, tf.nest.flatten(y_pred)[0].shape.rank):
        return ""
    return why_not_per_sample(function.graph)


def loss_of_global_batch(
    function: Callable[..., tf.Tensor], y_true: object, y_pred: tf.Tensor, sample_weight: object
) -> tf.Tensor:
    """Calls a loss on the samples of all replicas, in batch order, as one process does.

    This is a collective: every replica must call it.

    ```
    L = loss(samples of all replicas)        the same number on each replica
    gradient of a replica's samples = dL / d(its samples) / share
    ```

    `share` is the replica's fraction of the batch's samples. The division is needed because L is
    multiplied by the share, and gradients are summed.

    The Keras mask of the predictions is gathered with them.
    """
    mask = getattr(y_pred, "_keras_mask", None)
    parts = tf.nest.flatten((y_true, y_pred, sample_weight, mask))
    batched = [
        index for index, part in enumerate(parts) if tf.is_tensor(part) and part.shape.rank != 0
    ]
    gathered = _all_gather([parts[index] for index in batched])
    for index, samples in zip(batched, gathered, strict=True):
        parts[index] = samples
    y_true, y_pred, sample_weight, mask = tf.nest.pack_sequence_as(
        (y_true, y_pred, sample_weight, mask), parts
    )
    if mask is not None:
        y_pred._keras_mask = mask
    with as_one_process():
        return function(y_true, y_pred, sample_weight)


def _all_gather(own: list[tf.Tensor]) -> list[tf.Tensor]:
    def join(
        distribution: tf.distribute.Strategy, *values: tf.Tensor
    ) -> tuple[list[tf.Tensor], tf.Tensor]:
        """Returns all samples in batch order, and the offset of each local replica's."""
        group = group_of(distribution)
        local = [list(getattr(value, "values", [value])) for value in values]
        counts = group.all_gather(tf.stack([tf.shape(copy, tf.int64)[0] for copy in local[0]]))
        starts = tf.cumsum(counts, exclusive=True)
        joined = [group.all_gather(tf.concat(copies, 0)) for copies in local]
        return joined, distribute_utils.regroup(tuple(starts[shard] for shard in group.world.parts))

    share = step_context().batch_share()
    own = [step_context().drop_dummy(part) for part in own]
    sent = [tf.cast(part, tf.uint8) if part.dtype == tf.bool else part for part in own]
    joined, start = tf.distribute.get_replica_context().merge_call(join, args=tuple(sent))
    gathered = [tf.cast(part, local.dtype) for part, local in zip(joined, own, strict=True)]
    for index, local in enumerate(own):
        if local.dtype.is_floating:
            gathered[index] = _with_gradient(local, gathered[index], start, share)
    return gathered


def _with_gradient(
    own: tf.Tensor, gathered: tf.Tensor, start: tf.Tensor, share: tf.Tensor
) -> tf.Tensor:
    @tf.custom_gradient
    def joined(own: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], tf.Tensor]]:
        def gradient(upstream: tf.Tensor) -> tf.Tensor:
            samples = upstream[start : start + tf.shape(own, tf.int64)[0]]
            return tf.math.divide_no_nan(samples, tf.cast(share, samples.dtype))

        return tf.identity(gathered), gradient

    return joined(own)
