"""Point-to-point messages between the stages of different ranks."""

from collections.abc import Sequence
from typing import TypedDict

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.p2p.channels import Kind
from tfdist.comm.process_group import ProcessGroup
from tfdist.pipeline.cut import Cut
from tfdist.pipeline.layers.tracing import spec_of
from tfdist.pipeline.stage_ranks import Link, StageRanks

_SCALAR = tf.TensorSpec([], tf.float32)


class Minibatch(TypedDict):
    """What passes forward through the stages."""

    tensors: dict[int, tf.Tensor]  # by their index in the `Cut`
    targets: tuple[object, object]  # labels and sample weights
    loss: tf.Tensor  # the layers' losses so far
    share: tf.Tensor  # of the samples of all pipelines
    part: tf.Tensor  # the weight of its loss among the minibatches of one step


class Backward(TypedDict):
    """What passes backward."""

    tensors: dict[int, tf.Tensor]  # gradients
    share: tf.Tensor  # the weight of the layers' losses
    scale: tf.Tensor  # the loss scale


class Neighbors:
    """Graph operations that send to and receive from the adjacent ranks of a pipeline.

    Labels come from the first rank, with the inputs: if each rank read its own, random
    preprocessing would mismatch them.
    """

    def __init__(self, group: ProcessGroup, owners: StageRanks, cut: Cut, own: range) -> None:
        self._made = cut.crossing(own.stop - 1) if own.stop > 0 else []
        self._used = cut.crossing(own.start - 1) if own.start > 0 else []
        self._specs = cut.specs
        self._group = group
        self._owners = owners
        self._has_gradient = {
            index: spec.dtype.is_floating and index not in cut.inputs
            for index, spec in cut.specs.items()
        }

    def expect(self, forward: int, backward: int) -> None:
        """Announces how many minibatches the next step receives from each side."""
        for link, count in ((self._owners.before, forward), (self._owners.after, backward)):
            if link is not None:
                link.inbox.expect(self._owners.epoch, count)

    def send_forward(self, minibatch: Minibatch) -> tf.Operation:
        tensors = [minibatch["tensors"][i] for i in self._made]
        return self._send(self._owners.after, [minibatch["loss"], *tensors, *_targets(minibatch)])

    def receive_forward(self, minibatch: Minibatch) -> Minibatch:
        """Receives a minibatch from the previous stage.

        The argument `minibatch` supplies the structure of the targets.
        """
        targets = _targets(minibatch)
        specs = [self._specs[i] for i in self._used]
        loss, *received = self._receive(
            self._owners.before, [_SCALAR, *specs, *map(spec_of, targets)]
        )
        tensors = dict(zip(self._used, received, strict=False))
        received_targets = iter(received[len(specs) :])
        targets = tf.nest.map_structure(
            lambda target: None if target is None else next(received_targets), minibatch["targets"]
        )
        return {**minibatch, "tensors": tensors, "targets": targets, "loss": loss}

    def send_backward(self, back: Backward) -> tf.Operation:
        gradients = [back["tensors"][i] for i in self._used if self._has_gradient[i]]
        return self._send(self._owners.before, [back["share"], back["scale"], *gradients])

    def receive_backward(self) -> Backward:
        indices = [i for i in self._made if self._has_gradient[i]]
        share, scale, *received = self._receive(
            self._owners.after, [_SCALAR, _SCALAR, *(self._specs[i] for i in indices)]
        )
        return {
            "tensors": dict(zip(indices, received, strict=True)),
            "share": share,
            "scale": scale,
        }

    def _send(self, link: Link | None, tensors: list[tf.Tensor]) -> tf.Operation:
        def put(*arrays: np.ndarray) -> np.int64:
            link.send_queue.put(self._owners.epoch, arrays)  # type: ignore[union-attr]
            return np.int64(0)

        return self._group.in_program_order(
            lambda: tf.numpy_function(put, tensors, tf.int64, name="to_a_stage").op
        )

    def _receive(self, link: Link | None, specs: Sequence[tf.TensorSpec]) -> list[tf.Tensor]:
        kinds = [Kind(spec.shape.rank, spec.dtype.as_numpy_dtype) for spec in specs]
        dtypes = [spec.dtype for spec in specs]

        def get() -> list[np.ndarray]:
            return link.inbox.get(kinds)  # type: ignore[union-attr]

        received = self._group.in_program_order(
            lambda: tf.numpy_function(get, [], dtypes, name="from_a_stage")
        )
        for tensor, spec in zip(received, specs, strict=True):
            tensor.set_shape(spec.shape)
        return list(received)


def _targets(minibatch: Minibatch) -> list[tf.Tensor]:
    return [target for target in tf.nest.flatten(minibatch["targets"]) if target is not None]
