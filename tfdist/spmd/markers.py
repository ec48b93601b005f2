"""Markers: identity operations with which traced code gives instructions to the partitioner.

The partitioner sees only the graph. So code that needs special treatment, such as per-replica batch
normalization, passes a tensor through a marker, which `propagation` recognizes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Protocol

import tensorflow as tf
from tensorflow.python.eager import record

from tfdist.graph.markers import mark, Marker
from tfdist.spmd.placement import Placement
from tfdist.spmd.program import Locals, Value
from tfdist.spmd.resharding import Resharder
from tfdist.spmd.signature import Layout


class Callback(Protocol):
    """Python code that works on the tensors of the individual replicas.

    Those tensors do not exist while the step is traced, so the code runs later, when the
    partitioned graph is built.
    """

    has_effect: bool
    """Whether the callback runs even if nothing uses its outputs."""

    def layout(self, inputs: Sequence[Value], outputs: Sequence[Value]) -> Layout:
        """Chooses the placements of its inputs and outputs."""

    def run(
        self, inputs: list[Locals], placements: list[Placement], resharder: Resharder
    ) -> list[Locals]:
        """Adds its operations for all local replicas, and returns its outputs."""


@dataclasses.dataclass(frozen=True)
class Deferred(Marker):
    """Marks the inputs of a callback, followed by stand-ins for its outputs."""

    callback: Callback
    num_inputs: int


class Seed(Marker):
    """Marks a seed that each replica may vary when it draws random numbers for its shard only."""


@dataclasses.dataclass(frozen=True, eq=False)
class LocalMean(Marker):
    """Marks a mean over the batch that each replica should take over its own samples instead.

    The gradient of that mean needs the same treatment, so it is marked too. In the gradient's
    marker, `forward` is the marker of the mean.
    """

    forward: LocalMean | None = None


@dataclasses.dataclass(frozen=True, eq=False)
class SameSharding(Marker):
    """Marks a tensor and its gradient, so that the gradient is sharded like the tensor.

    In the gradient's marker, `forward` is the marker of the tensor.
    """

    forward: SameSharding | None = None


class Replicated(Marker):
    """Marks a tensor that every replica gets in full, by one collective."""


def defer(
    callback: Callback, inputs: Sequence[tf.Tensor], outputs: Sequence[tf.TensorSpec] = ()
) -> list[tf.Tensor]:
    """Inserts a callback at this point of the traced graph, and returns tensors for its outputs."""
    stand_ins = [tf.compat.v1.placeholder(spec.dtype, spec.shape) for spec in outputs]
    return mark([*inputs, *stand_ins], Deferred(callback, len(inputs)))[len(inputs) :]


def local_mean(mean: tf.Tensor) -> tf.Tensor:
    """Restricts a mean over the batch to the samples of each replica."""
    marker = LocalMean()
    return _mark_both_passes(mean, marker, LocalMean(marker))


def with_sharded_gradient(tensor: tf.Tensor) -> tf.Tensor:
    """Returns a tensor whose gradient is sharded if the tensor is."""
    marker = SameSharding()
    return _mark_both_passes(tensor, marker, SameSharding(marker))


def replicated(tensor: tf.Tensor) -> tf.Tensor:
    """Marks a tensor and its gradient, so that a partial sum is all-reduced at this point.

    Otherwise each part that is later taken from the tensor would be reduced separately.
    """
    return _mark_both_passes(tensor, Replicated(), Replicated())


def _mark_both_passes(tensor: tf.Tensor, forward: Marker, backward: Marker) -> tf.Tensor:
    """Marks a tensor and its gradient, in a fraction of the time of `tf.custom_gradient`."""

    def gradient(upstream: tf.Tensor) -> list[tf.Tensor]:
        return [_mark_both_passes(tf.convert_to_tensor(upstream), backward, backward)]

    with record.stop_recording():
        (marked,) = mark([tensor], forward)
    record.record_operation("TfdistMarker", [marked], [tensor], gradient)  # for tapes
    marked.op._gradient_function = lambda op, upstream: gradient(upstream)  # for `tf.gradients`
    return marked
