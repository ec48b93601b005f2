"""Identity operations by which code that is being traced instructs the partitioner."""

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
    """Python code that is written for replicas, and so runs when the graph is rebuilt."""

    has_effect: bool
    """Whether it runs even if nothing uses its outputs."""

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
    """Marks a seed that replicas may vary, if each draws only for its own samples."""


@dataclasses.dataclass(frozen=True, eq=False)
class LocalMean(Marker):
    """Marks a mean over the batch that each replica takes over its own samples instead.

    The operation is its own transpose, so its gradient is marked too, and names the `forward` mark.
    """

    forward: LocalMean | None = None


@dataclasses.dataclass(frozen=True, eq=False)
class SameSharding(Marker):
    """Marks a tensor, or with `forward` its gradient, which is converted to the same sharding."""

    forward: SameSharding | None = None


class Replicated(Marker):
    """Marks a tensor that every replica gets in full, by one collective."""


def defer(
    callback: Callback, inputs: Sequence[tf.Tensor], outputs: Sequence[tf.TensorSpec] = ()
) -> list[tf.Tensor]:
    """Has a callback run at this point of the program, and returns its outputs."""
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
    """Has a sum reduced here, and its gradient too, rather than each of its parts later."""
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
