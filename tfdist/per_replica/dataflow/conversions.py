"""Rescales a replica's tensors, or all-reduces them, according to how they depend on the batch."""

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple, Protocol

import tensorflow as tf
from tensorflow.python.eager import record

from tfdist.per_replica.dataflow.dependence import Dependence, Form
from tfdist.per_replica.dataflow.operations import label

_MAY_BE_REPLICAS = (
    "a constant factor in it may have been computed from num_replicas_in_sync in Python, as by "
    "`1.0 / replicas`"
)
_MAY_BE_BATCH_SIZE = (
    "it divides a sum by a constant, which may be the local batch size as Python read it from a "
    "shape"
)


class Replica(Protocol):
    """The replica that runs a step, and the way to the others."""

    @property
    def averages(self) -> bool:
        """Whether gradients are averaged over replicas by sample count, instead of summed."""

    @property
    def share(self) -> tf.Tensor:
        """Its fraction of the batch."""

    @property
    def replicas(self) -> int:
        """The number of replicas."""

    @property
    def batch_size(self) -> int | None:
        """The global size of a full batch, if it is known."""

    @property
    def has_static_sizes(self) -> bool:
        """Whether Python sees the local batch size in shapes, as it does eagerly."""

    @property
    def static_count(self) -> int | None:
        """The local batch size in those shapes, if they have one."""

    @property
    def index(self) -> int | tf.Tensor:
        """Its place among all replicas."""

    @property
    def has_read_sizes(self) -> bool:
        """Whether Python constants may have been computed from the local batch."""

    @property
    def has_branched(self) -> bool:
        """Whether Python branched on the local batch, so replicas may reach other collectives."""

    @property
    def hidden_replica_count(self) -> Literal["", "program", "model"]:
        """The code, if any, that has read `num_replicas_in_sync` for an unknown purpose."""

    def mask_dummy(self, tensor: tf.Tensor, neutral: float = 0) -> tf.Tensor:
        """Returns the tensor, or `neutral` if the replica has only a dummy sample."""

    def can_scale(self) -> bool:
        """Whether the current graph may use `share`."""

    def can_communicate(self) -> bool:
        """Whether the current graph may run collectives."""

    def all_reduce(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Sums over all replicas, without a gradient."""

    def all_gather(self, tensor: tf.Tensor) -> tf.Tensor:
        """Concatenates the replicas' tensors along axis 0, without a gradient."""

    def warn(self, reason: str) -> None:
        """Warns once that the step may differ from one process."""

    def warn_of_slices(self, reason: str) -> None:
        """The same, unless the update is linear in the slices of sparse gradients."""

    def log(self, decision: str) -> None:
        """Logs once how a loss was understood."""


class Value(NamedTuple):
    """A tensor, and how it depends on the batch."""

    tensor: tf.Tensor
    dependence: Dependence


class CannotConvertError(Exception):
    """A conversion is needed where none can be added to the graph."""


def multiply(tensor: tf.Tensor, weight: tf.Tensor | float) -> tf.Tensor:
    """Multiplies in the tensor's dtype.

    A weight of 0 also cancels the NaN that a replica without samples may compute.
    """
    return tf.math.multiply_no_nan(tensor, tf.cast(weight, tensor.dtype))


class Conversions:
    """Conversions of a value to another degree or to one process's value; see `dependence`."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica

    @property
    def step_degree(self) -> int:
        """The degree that the step's all-reduce expects of gradients."""
        return 0 if self.replica.averages else 1

    def settle(self, dependence: Dependence, *, is_loss: bool = False) -> Dependence:
        """Guesses what the Python constants in a term stand for, with a warning."""
        replica, constants = self.replica, dependence.constants
        if constants is None or dependence.factor != 1:
            return dependence
        if dependence.degree == 0 and (reader := replica.hidden_replica_count):
            has_inverse = any(
                math.isclose(constant * replica.replicas, 1, rel_tol=1e-3) for constant in constants
            )
            if has_inverse or (is_loss and reader == "model"):
                replica.warn(_MAY_BE_REPLICAS)
                return dependence.but(
                    factor=1 / replica.replicas if reader == "model" else 1, constants=None
                )
        if dependence.degree == 1 and dependence.form is Form.PARTIAL and replica.has_read_sizes:
            replica.warn(_MAY_BE_BATCH_SIZE)
            size = replica.batch_size or math.nan
            is_global = dependence.summed != size and any(
                math.isclose(constant * size, 1, rel_tol=1e-3) for constant in constants
            )
            return dependence.but(degree=int(is_global), constants=None)
        return dependence

    def rescale(self, value: Value, degree: float) -> Value:
        """The same value with another degree, and without a factor."""
        dependence = self.settle(value.dependence)
        if dependence.scale == (degree, 1) or dependence.is_zero:
            return Value(value.tensor, dependence)
        if not self.replica.can_scale():
            raise CannotConvertError
        form = (
            Form.PARTIAL
            if dependence.form is Form.SHARED and dependence.degree
            else dependence.form
        )
        tensor = multiply(value.tensor, self._weight(dependence, degree))
        return Value(
            tensor,
            dependence.but(form=form, degree=degree, factor=1, constants=None, is_constant=False),
        )

    def _weight(self, dependence: Dependence, degree: float) -> tf.Tensor | float:
        given, factor = dependence.scale
        if given == degree:
            return 1 / factor
        base = (
            self.replica.share if degree > given else tf.math.reciprocal_no_nan(self.replica.share)
        )
        weight = base if abs(degree - given) == 1 else base ** abs(degree - given)
        return weight if factor == 1 else weight / factor

    def totals(self, values: Sequence[Value], *, of_batch: bool = True) -> list[Value]:
        """Returns the single-process sums, means or counts, by one differentiable all-reduce.

        Without `of_batch`, the values come from earlier steps, and count even if the replica has
        no samples now.
        """
        if not self.replica.can_communicate():
            raise CannotConvertError
        weights = [self._weight(self.settle(value.dependence), 1) for value in values]
        parts = [_part(value.tensor, weight) for value, weight in zip(values, weights, strict=True)]
        if of_batch:
            parts = [self.replica.mask_dummy(part) for part in parts]
        totals = zip(values, weights, self.replica.all_reduce(parts), strict=True)
        return [
            Value(self._with_gradient(value.tensor, weight, total), Dependence())
            for value, weight, total in totals
        ]

    def _with_gradient(
        self, local: tf.Tensor, weight: tf.Tensor | float, total: tf.Tensor
    ) -> tf.Tensor:
        if not local.dtype.is_floating:
            return tf.cast(tf.round(total), local.dtype) if total.dtype.is_floating else total

        def backward(upstream: tf.Tensor) -> tf.Tensor:
            return multiply(
                self._combined(upstream), tf.math.divide_no_nan(weight, self._step_weight())
            )

        result = tf.custom_gradient(lambda _: (tf.identity(total), backward))(local)
        label(result, Dependence())
        return result

    def _step_weight(self) -> tf.Tensor:
        """By what this replica's backward pass is weighted when gradients are all-reduced."""
        return self.replica.share if self.replica.averages else tf.sign(self.replica.share)

    def _combined(self, gradient: tf.Tensor) -> tf.Tensor:
        """The replicas' gradients of a total, combined as the step does.

        It is its own gradient, which a gradient penalty takes.
        """
        local = tf.convert_to_tensor(gradient)
        with record.stop_recording():
            (total,) = self.replica.all_reduce([multiply(local, self._step_weight())])
        return tf.custom_gradient(lambda _: (tf.identity(total), self._combined))(local)

    def extremum(self, value: Value) -> Value:
        """The maximum or minimum over all replicas."""
        if not self.replica.can_communicate():
            raise CannotConvertError
        local = tf.cast(value.tensor, tf.int32) if value.tensor.dtype.is_bool else value.tensor
        lowest, highest = (
            (-math.inf, math.inf) if local.dtype.is_floating else (local.dtype.min, local.dtype.max)
        )
        if value.tensor.dtype.is_bool:
            lowest, highest = 0, 1
        local = self.replica.mask_dummy(
            local, lowest if value.dependence.form is Form.MAXIMUM else highest
        )
        candidates = self.replica.all_gather(local[None])
        best = (tf.reduce_max if value.dependence.form is Form.MAXIMUM else tf.reduce_min)(
            candidates, 0
        )
        best.set_shape(local.shape)
        if not local.dtype.is_floating:
            return Value(tf.cast(best, value.tensor.dtype), Dependence())
        ties = tf.reduce_sum(tf.cast(tf.equal(candidates, best), local.dtype), 0)
        weight = tf.math.divide_no_nan(
            tf.cast(tf.equal(local, best), tf.float32), tf.cast(ties, tf.float32)
        )
        return Value(self._with_gradient(local, tf.stop_gradient(weight), best), Dependence())

    def on_one_replica(self, mean: tf.Tensor) -> tf.Tensor:
        """Moves a mean to one replica, preserving its weighted average over replicas.

        The result is zero on all replicas but the first one with the most samples.
        """
        share = self.replica.share
        (total,) = self.replica.all_reduce([multiply(mean, share)])
        holder = tf.argmax(self.replica.all_gather(share[None]))
        is_holder = tf.cast(tf.equal(holder, self.replica.index), share.dtype)
        return multiply(total, tf.math.divide_no_nan(is_holder, share))

    def first(self, tensor: tf.Tensor) -> tf.Tensor:
        """Replica 0's tensor, on all replicas."""
        if not self.replica.can_communicate():
            raise CannotConvertError
        local = tf.cast(tensor, tf.int32) if tensor.dtype.is_bool else tensor
        (total,) = self.replica.all_reduce(
            [tf.where(tf.equal(self.replica.index, 0), local, tf.zeros_like(local))]
        )
        return tf.cast(total, tensor.dtype)


def _part(tensor: tf.Tensor, weight: tf.Tensor | float) -> tf.Tensor:
    """A replica's term of a total; integers that must be weighted are summed as float64."""
    if isinstance(weight, float) and weight == 1:
        return tensor
    return multiply(tensor if tensor.dtype.is_floating else tf.cast(tensor, tf.float64), weight)
