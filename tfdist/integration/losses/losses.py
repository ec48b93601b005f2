"""Keras's losses, mended so that all replicas together compute what one process does."""

from __future__ import annotations

import contextlib
import functools
import inspect
import operator
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import is_keras_module, keras, KERAS_3, keras_module
from tfdist._compat.variables import depends_on_samples
from tfdist.comm.process_group import is_ours
from tfdist.dataflow.corrector import Corrector, using
from tfdist.dataflow.dependence import Dependence, Form
from tfdist.dataflow.operations import label
from tfdist.integration.losses.gradients import factor_of_samples, patch_gradients
from tfdist.integration.losses.metrics import following_outputs, patch_metrics
from tfdist.step.replicas import (
    as_one_process,
    corrector,
    current_step,
    in_replica,
    is_alone,
    of_whole_batch,
    step_context,
    why_whole_batch,
)

_thread = threading.local()
_MEANS = ("sum_over_batch_size", "mean", "mean_with_sample_weight")


def patch_losses() -> None:
    """Lets losses see what they need of the other replicas' rows.

    ```
    a value a row                                 each replica computes those of its rows
    the same, divided by what masks leave over    the divisor is summed over replicas
    one number for the batch                      each replica computes it for all rows
    ```
    """
    keras.losses.Loss.__call__ = _analyzed(_seeing_all(keras.losses.Loss.__call__))
    _mend_keras_3() if KERAS_3 else _mend_keras_2()
    patch_gradients()
    _mend_average_loss()
    patch_metrics()


def patch_custom_losses(model: Any) -> None:
    """Does so for losses of a model whose class says itself how they are called: nobody knows what they do there."""
    for loss in tf.nest.flatten(getattr(model, "loss", None)):
        owner: Any = next((cls for cls in type(loss).__mro__ if "__call__" in vars(cls)), None)
        is_loss = isinstance(loss, keras.losses.Loss) and owner is not None
        if is_loss and not hasattr(owner.__call__, "tfdist_wraps") and not is_keras_module(owner.__module__):
            owner.__call__ = _analyzed(_given_all(owner.__call__))


def _given_all(original: Any) -> Any:
    """A `__call__` that is given the rows of all replicas in Keras's methods; in a loop of one's own it is as it was written."""

    @functools.wraps(original)
    def call(self: Any, *args: Any, **named: Any) -> Any:
        has_peers = any(isinstance(part, tf.SparseTensor | tf.RaggedTensor) for part in tf.nest.flatten((args, named)))
        if has_peers or _reduction(self) == "none" or not in_replica() or not current_step().is_of_keras:
            return original(self, *args, **named)
        names = inspect.getfullargspec(original).args[1:3] or ["y_true", "y_pred"]
        y_true, y_pred, *rest = *args, *(named.pop(name) for name in names[len(args) :])

        def computed(y_true: Any, y_pred: Any, others: Any) -> Any:
            with _allowing_means(self, step_context().averages):
                return original(self, y_true, y_pred, *others[0], **others[1])

        return _part_of(self, of_whole_batch(computed, y_true, y_pred, (rest, named)))

    call.tfdist_wraps = original  # type: ignore[attr-defined]
    return call


def _analyzed(distributed: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    """In an analyzed step, a loss is given the values of one process, and declares what it returns."""

    @functools.wraps(distributed)
    def call(self: keras.losses.Loss, *args: object, **kwargs: object) -> tf.Tensor:
        current = corrector()
        if current is None or _reduction(self) == "none":
            return distributed(self, *args, **kwargs)
        flat = tf.nest.flatten((args, kwargs))
        values = {place: current.exact(each) for place, each in enumerate(flat) if isinstance(each, tf.Tensor)}
        args, kwargs = tf.nest.pack_sequence_as(
            (args, kwargs), [values[p].tensor if p in values else e for p, e in enumerate(flat)]
        )
        is_changed = any(value.tensor is not flat[place] for place, value in values.items())
        is_composite = any(isinstance(each, tf.RaggedTensor | tf.SparseTensor) for each in flat)
        is_shared = all(value.dependence.form is Form.SHARED for value in values.values()) and not is_composite
        if is_shared and (is_changed or not current.replica.has_static_sizes):
            with as_one_process():
                return distributed(self, *args, **kwargs)
        filtered = [value.tensor for value in values.values() if not value.dependence.is_regular and value.dependence.axis == 0]
        with using(None), _filtered(filtered[0] if filtered and _can_count(current) else None):
            found = distributed(self, *args, **kwargs)
        if isinstance(found, tf.Tensor):
            label(found, Dependence(Form.PARTIAL, degree=int(not step_context().averages and not _is_scaled_later(self))))
        return found

    return call


def _can_count(current: Corrector) -> bool:
    if not (can := current.replica.can_communicate()):
        current.replica.warn("a loss is given what a mask has left, inside a branch, loop or nested tf.function")
    return can


@contextlib.contextmanager
def _filtered(samples: tf.Tensor | None) -> Iterator[None]:
    """Tells a loss that it is given what a mask has left of the samples, so that its mean counts by how many are left."""
    _thread.filtered = samples
    try:
        yield
    finally:
        _thread.filtered = None


def _is_scaled_later(loss: keras.losses.Loss) -> bool:
    """Keras 2 divides some losses by the number of replicas after the call."""
    return not KERAS_3 and _reduction(loss) in ("auto", "sum_over_batch_size")


def _reduction(loss: Any) -> str:
    return str(getattr(loss, "reduction", None)).lower()


def _part_of(loss: Any, found: Any) -> Any:
    """What each replica returns of a loss that all have computed alike."""
    return (
        found if step_context().averages or _is_scaled_later(loss) else found * tf.cast(step_context().batch_share(), found.dtype)
    )


def _seeing_all(original: Any) -> Any:
    """The `__call__` of a loss, which is given the rows of all replicas where it needs them."""

    @functools.wraps(original)
    def call(self: Any, y_true: Any, y_pred: Any, sample_weight: Any = None) -> Any:
        reduction = _reduction(self)
        if reduction == "none" or not in_replica():
            return original(self, y_true, y_pred, sample_weight)
        share, averages = step_context().batch_share(), step_context().averages

        def computed(*batch: Any) -> Any:
            with _allowing_means(self, averages):
                return original(self, *batch)

        if not why_whole_batch(self, y_true, y_pred):
            filtered, _thread.has_divisor = getattr(_thread, "filtered", None), False
            found = computed(y_true, y_pred, sample_weight)
            if found.shape.num_elements() == 0:  # where it is known that there are no rows, Keras 3 does not add up their values
                found = tf.reduce_sum(found)
            if filtered is not None and reduction != "sum" and not _thread.has_divisor:
                found *= _relative(tf.cast(tf.shape(filtered)[0], found.dtype))
            return tf.math.divide_no_nan(found, tf.cast(share, found.dtype)) if averages and reduction == "sum" else found
        return _part_of(self, of_whole_batch(computed, y_true, y_pred, sample_weight))

    call.tfdist_wraps = original  # type: ignore[attr-defined]
    return call


@contextlib.contextmanager
def _allowing_means(loss: Any, allows: bool) -> Iterator[None]:
    """In a step of a user's own, Keras 2 refuses means, which would count once for each replica; here they do not."""
    before = getattr(loss, "_allow_sum_over_batch_size", None)
    if before is not None:
        loss._allow_sum_over_batch_size = before or allows
    try:
        yield
    finally:
        if before is not None:
            loss._allow_sum_over_batch_size = before


def _relative(divisor: Any) -> Any:
    """What a mean over some of a replica's rows, or weighted ones, counts for more than its rows do."""
    _thread.has_divisor = True
    total = tf.distribute.get_replica_context().all_reduce(tf.distribute.ReduceOp.SUM, divisor)
    share = tf.cast(step_context().batch_share(), divisor.dtype)
    return tf.stop_gradient(tf.math.divide_no_nan(divisor, total * share))


def _mend_keras_3() -> None:
    keras.layers.Layer._losses = _LossesOfReplica()
    compiled: Any = keras_module("src.trainers.compile_utils").CompileLoss
    compiled.call = following_outputs(compiled.call)
    keras.Model._aggregate_additional_loss = _counting_rows(keras.Model._aggregate_additional_loss)
    losses: Any = sys.modules[keras.losses.Loss.__module__]
    reduce = losses.reduce_weighted_values

    def reduce_weighted_values(
        values: Any, sample_weight: Any = None, mask: Any = None, reduction: Any = "sum_over_batch_size", dtype: Any = None
    ) -> Any:
        loss = reduce(values, sample_weight, mask, reduction, dtype)
        by_weights = reduction == "mean_with_sample_weight" and sample_weight is not None
        by_mask = reduction in _MEANS and mask is not None
        if not (by_weights or by_mask) or not in_replica():
            return loss
        weights = losses.apply_mask(sample_weight if by_weights else None, mask, loss.dtype, "sum")
        return loss * _relative(tf.reduce_sum(tf.cast(weights, loss.dtype)))

    losses.reduce_weighted_values = reduce_weighted_values
    losses.scale_loss_for_distribution = _by_share(losses.scale_loss_for_distribution, operator.mul)
    losses.unscale_loss_for_distribution = _by_share(losses.unscale_loss_for_distribution, tf.math.divide_no_nan)


def _counting_rows(aggregate: Callable[..., Any]) -> Callable[..., Any]:
    """Takes what `add_loss` was given with a value for each row for a sum, as Keras does, and not for a mean over rows."""

    @functools.wraps(aggregate)
    def aggregate_rows(self: Any, loss: Any) -> Any:
        found, shape = aggregate(self, loss), tf.convert_to_tensor(loss).shape
        if not shape.rank or not in_replica() or corrector() is not None:
            return found
        # A regulariser may leave a value for each weight, in as many rows as a batch has: it is made of variables alone.
        is_of_rows = shape[1:].num_elements() == 1 if tf.executing_eagerly() else depends_on_samples(loss)
        return found * tf.cast(factor_of_samples(loss), found.dtype) if is_of_rows else found

    return aggregate_rows


class _LossesOfReplica:
    """What a layer of Keras 3 adds to the loss, its list `_losses`: one for each replica.

    Replicas of a process run as threads in turns. Where one waits for the others, as in a loss that looks at all rows, the next one
    calls the layers: it would clear what they have added for the first, and leave its own.
    """

    def __get__(self, layer: Any, owner: Any = None) -> Any:
        return self if layer is None else self._all(layer).setdefault(self._replica(), [])

    def __set__(self, layer: Any, losses: Any) -> None:
        self._all(layer)[self._replica()] = list(losses)

    @staticmethod
    def _all(layer: Any) -> dict[int | None, list[Any]]:
        return vars(layer).setdefault("tfdist_losses", {})

    @staticmethod
    def _replica() -> int | None:
        return step_context().replica if in_replica() else None


def _mend_keras_2() -> None:
    utils: Any = sys.modules[keras.losses.Loss.__module__].losses_utils
    apply_valid_mask = utils.apply_valid_mask

    def apply(losses: Any, sample_weight: Any, mask: Any, reduction: Any) -> Any:
        weights = apply_valid_mask(losses, sample_weight, mask, reduction)
        if mask is None or reduction != "sum_over_batch_size" or not in_replica():
            return weights
        return weights * _relative(tf.reduce_sum(tf.cast(mask, weights.dtype)))

    utils.apply_valid_mask = apply
    utils.scale_loss_for_distribution = _by_share(utils.scale_loss_for_distribution, operator.mul)


def _by_share(original: Callable[[Any], Any], scale: Callable[[Any, Any], Any]) -> Callable[[Any], Any]:
    """Scales a loss by what part of the rows a replica has, where Keras takes all parts to be equal."""

    def by_share(loss: Any) -> Any:
        if is_alone():
            return loss
        if not in_replica():
            # Outside of replicas there are all rows, which a user may look at.
            return loss if is_ours(tf.distribute.get_strategy()) else original(loss)
        if step_context().averages:
            return loss
        share, current = tf.cast(step_context().batch_share(), loss.dtype), corrector()
        if current is None or scale is not operator.mul:
            return scale(loss, share)
        value = current.for_average(tf.convert_to_tensor(loss))
        label(scaled := value.tensor * share, Dependence(Form.PARTIAL, degree=1))
        return scaled

    return by_share


def _mend_average_loss() -> None:
    """Lets `tf.nn.compute_average_loss` weight rows alike where it is not told how many the batch has.

    TensorFlow takes all replicas to have as many as this one.
    """
    original = tf.nn.compute_average_loss

    @functools.wraps(original)
    def compute_average_loss(per_example_loss: Any, sample_weight: Any = None, global_batch_size: Any = None) -> Any:
        current = corrector()
        if current is not None and global_batch_size is not None:
            if not tf.is_tensor(global_batch_size):
                label(global_batch_size := tf.constant(global_batch_size), Dependence())  # it is no local batch size
            found = original(per_example_loss, sample_weight, global_batch_size)
            given = current.peek(tf.convert_to_tensor(per_example_loss))
            if given.is_invariant or given.doubt:  # such as a generator's samples, which each replica has drawn
                label(found, Dependence(Form.PARTIAL, degree=1))
            return found
        if global_batch_size is not None or not in_replica():
            return original(per_example_loss, sample_weight, global_batch_size)
        label(one := tf.constant(1), Dependence())  # no factor of the user's
        total = original(per_example_loss, sample_weight, one)
        share = tf.cast(one if step_context().averages else step_context().batch_share(), total.dtype)
        count = tf.cast(tf.shape(per_example_loss)[0], total.dtype)
        if (
            current is not None
            and current.replica.has_static_sizes
            and not current.peek(tf.convert_to_tensor(per_example_loss)).is_invariant
        ):
            label(count, Dependence(degree=1))
        return total * tf.math.divide_no_nan(share, count)

    tf.nn.compute_average_loss = compute_average_loss
