"""DGC's sparse exchange, which all-gathers the largest elements of each rank's residuals."""

from typing import NamedTuple

import tensorflow as tf

from tfdist.optimizers.selection import (
    all_gather_padded,
    join,
    select,
    select_padded,
    split,
    to_wire,
)
from tfdist.step.runner import StepRunner


class Residual(NamedTuple):
    """What a rank has not yet sent of one variable's updates."""

    values: tf.Variable
    velocity: tf.Variable | None
    """The velocity, which is set to 0 at the sent elements (momentum masking); None to keep it."""
    flushed: tf.Tensor | float | None
    """Each sent value includes its velocity times this factor; None if no velocity is sent."""

    def take(self, indices: tf.Tensor, is_sent: tf.Tensor, wire: tf.DType) -> tf.Tensor:
        """Removes the elements at `indices` from the residual, and returns them in dtype `wire`.

        Where `is_sent` is false, the element stays in the residual and the result is 0. The error
        of rounding to `wire` also stays in the residual.
        """
        exact = kept = tf.gather(self.values, indices)
        zeros = tf.zeros_like(kept)
        if self.velocity is not None:
            velocity = tf.gather(self.velocity, indices)
            self.velocity.scatter_update(
                tf.IndexedSlices(tf.where(is_sent, zeros, velocity), indices)
            )
            _allow_dense_reads(self.velocity)
            if self.flushed is not None:
                exact = kept + tf.cast(self.flushed, kept.dtype) * velocity
        sent = to_wire(tf.where(is_sent, exact, zeros), wire)
        error = exact - tf.cast(sent, exact.dtype)
        # Values that are not finite leave no residual.
        error = tf.where(tf.math.is_finite(error), error, zeros)
        self.values.scatter_update(tf.IndexedSlices(tf.where(is_sent, error, kept), indices))
        _allow_dense_reads(self.values)
        return sent


def exchange_largest(
    runner: StepRunner,
    residuals: list[Residual],
    density: tf.Tensor,
    sparsity: float,
    steps: tf.Tensor,
    wire: tf.DType,
) -> list[tuple[tf.Tensor, tf.Tensor]]:
    """Returns the indices and float32 values that all ranks have taken from each residual.

    This is a collective: every rank must call it. See `select` for the arguments.
    """
    selected = []
    if runner.group.device:
        with tf.device(runner.group.device):
            for residual in residuals:
                indices, is_sent = select_padded(
                    residual.values.read_value(), density, sparsity, tf.cast(steps, tf.int64)
                )
                selected.append((indices, residual.take(indices, is_sent, wire)))
            return all_gather_padded(selected, runner.exchange_sparse)
    for residual in residuals:
        indices = select(residual.values.read_value(), density, sparsity, tf.cast(steps, tf.int32))
        selected.append((indices, residual.take(indices, tf.constant(True), wire)))
    lengths = [residual.values.shape.num_elements() for residual in residuals]
    return split(runner.exchange_sparse(join(selected, lengths)), wire, lengths)


def subtract_at(weights: tf.Variable, indices: tf.Tensor, change: tf.Tensor) -> None:
    """Subtracts values at flat indices, which may repeat."""
    leading = tf.cast(indices, tf.int64)
    trailing = list[tf.Tensor]()
    for size in weights.shape.as_list()[:0:-1]:  # `tf.unravel_index` has no GPU kernel
        quotient = leading // size
        trailing = [leading - quotient * size, *trailing]
        leading = quotient
    weights.scatter_nd_sub(tf.stack([leading, *trailing], 1), tf.cast(change, weights.dtype))
    _allow_dense_reads(weights)


def _allow_dense_reads(variable: tf.Variable) -> None:
    """Keeps TensorFlow from copying a variable on every read after a gather or scatter."""
    if tf.__internal__.get_enclosing_xla_context() is None:
        tf.raw_ops.DisableCopyOnRead(resource=variable.handle)
