"""What goes between the stages of different ranks."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.p2p.channels import Kind
from tfdist.pipeline.cut import Cut, spec_of
from tfdist.pipeline.stage_ranks import Link, StageRanks

_NUMBER = tf.TensorSpec([], tf.float32)


class Line:
    """The neighbours of a rank in a pipeline, as operations of a `tf.function`.

    ```
    forward     the layers' own losses so far, tensors, labels, weights of rows           to the next stage
    backward    the share, the loss scale, and gradients of the tensors                   to the stage before
    ```

    Labels come from the first rank, which has read the inputs: if each read its own, a random change of the data would tear them
    apart.
    """

    def __init__(self, owners: StageRanks, cut: Cut, own: range) -> None:
        self._made, self._used = (cut.crossing(k) if k >= 0 else [] for k in (own.stop - 1, own.start - 1))
        self._specs, self._owners = cut.specs, owners
        self._has_gradient = [spec.dtype.is_floating and place not in cut.inputs for place, spec in enumerate(cut.specs)]

    def expect(self, forward: int, backward: int) -> None:
        """Says how many minibatches the step that begins will take from either side."""
        for link, count in ((self._owners.before, forward), (self._owners.after, backward)):
            if link is not None:
                link.inbox.expect(self._owners.epoch, count)

    def send_forward(self, minibatch: dict[str, Any]) -> Any:
        """Hands a minibatch to the next stage; returns the operation."""
        tensors = [minibatch["tensors"][i] for i in self._made]
        return self._send(self._owners.after, [minibatch["loss"], *tensors, *_targets(minibatch)])

    def take_forward(self, minibatch: dict[str, Any]) -> dict[str, Any]:
        """The minibatch as the stage before has it."""
        targets = _targets(minibatch)
        specs = [self._specs[i] for i in self._used]
        loss, *found = _take(self._owners.before, [_NUMBER, *specs, *map(spec_of, targets)])
        tensors = dict(zip(self._used, found, strict=False))
        given = iter(found[len(specs) :])
        targets = tf.nest.map_structure(lambda each: None if each is None else next(given), minibatch["targets"])
        return {**minibatch, "tensors": tensors, "targets": targets, "loss": loss}

    def send_backward(self, back: dict[str, Any]) -> Any:
        """Hands gradients to the stage before; returns the operation."""
        gradients = [back["tensors"][i] for i in self._used if self._has_gradient[i]]
        return self._send(self._owners.before, [back["share"], back["scale"], *gradients])

    def take_backward(self) -> dict[str, Any]:
        """The gradients of what this stage has made."""
        places = [i for i in self._made if self._has_gradient[i]]
        share, scale, *found = _take(self._owners.after, [_NUMBER, _NUMBER, *(self._specs[i] for i in places)])
        return {"tensors": dict(zip(places, found, strict=True)), "share": share, "scale": scale}

    def _send(self, link: Link | None, tensors: list[Any]) -> Any:
        def put(*arrays: np.ndarray) -> np.int64:
            link.outbox.put(self._owners.epoch, arrays)  # type: ignore[union-attr]
            return np.int64(0)

        return tf.numpy_function(put, tensors, tf.int64, name="to_a_stage").op


def _targets(minibatch: dict[str, Any]) -> list[Any]:
    return [each for each in tf.nest.flatten(minibatch["targets"]) if each is not None]


def _take(link: Link | None, specs: Sequence[tf.TensorSpec]) -> list[Any]:
    kinds = [Kind(spec.shape.rank, spec.dtype.as_numpy_dtype) for spec in specs]

    def get() -> list[np.ndarray]:
        return link.inbox.get(kinds)  # type: ignore[union-attr]

    found = tf.numpy_function(get, [], [spec.dtype for spec in specs], name="from_a_stage")
    for tensor, spec in zip(found, specs, strict=True):
        tensor.set_shape(spec.shape)
    return list(found)
