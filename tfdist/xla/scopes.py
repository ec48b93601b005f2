"""Scopes and markers by which traced code controls what XLA compiles."""

import contextlib
import enum
import itertools
from collections.abc import Sequence

import tensorflow as tf

from tfdist.attached import Field, Record

_ATTRIBUTE = "_tfdist_outside_xla"
WAITS_FOR_GPU = "_tfdist_waits_for_gpu"
"""The attribute of a boundary at which the host waits until the GPU has run the segment."""
NO_GPU_WAIT = "_tfdist_no_gpu_wait"
"""The attribute of an operation on the host that needs a GPU's kernels only to be queued."""


class XlaInfo(Record):
    """How a graph is compiled."""

    compiled_devices = Field[tuple[str, ...]](())
    """The devices for which XLA compiles the graph; empty if the graph is not compiled."""
    after_last_cut = Field[list[tf.Tensor]]()
    """The tensors of the segment after the latest cut by `cut_backward_pass`."""


class Outside(enum.IntEnum):
    """Why an operation runs outside of XLA."""

    HOST = 1
    """XLA has no kernel for the operation, or a kernel that does nothing, as for an assertion."""
    DYNAMIC = 2
    """The shapes of its results vary from step to step, and each new shape would be compiled.

    Their consumers stay out too.
    """
    BOUNDARY = 3
    """The operation exists only to end a segment."""


def is_compiled(graph: tf.Graph | None = None) -> bool:
    """Returns whether a graph, by default the current one, is part of a compiled step."""
    return bool(compiled_devices(graph))


def is_compiled_for_gpus() -> bool:
    """Returns whether the current graph is part of a compiled step that runs on GPUs."""
    return any("GPU" in device for device in compiled_devices())


def compiled_devices(graph: tf.Graph | None = None) -> Sequence[str]:
    """Returns the devices of the compiled step that a graph is part of; empty if there is none."""
    if graph is None and not tf.executing_eagerly():
        graph = tf.compat.v1.get_default_graph()
    while graph is not None and not XlaInfo(graph).compiled_devices:
        graph = getattr(graph, "outer_graph", None)
    return XlaInfo(graph).compiled_devices


def outside_xla(reason: Outside = Outside.HOST) -> contextlib.AbstractContextManager[None]:
    """Keeps the operations created in this scope out of the segments of a compiled step.

    Within an outer scope whose reason is `DYNAMIC`, an inner scope keeps that reason.
    """
    if not is_compiled():
        return contextlib.nullcontext()
    graph = tf.compat.v1.get_default_graph()
    outer = graph._attr_scope_map.get(_ATTRIBUTE)
    if outer and outer.i == Outside.DYNAMIC:
        return graph._attr_scope({_ATTRIBUTE: outer})
    return graph._attr_scope({_ATTRIBUTE: tf.compat.v1.AttrValue(i=reason)})


def reason_of(node: tf.compat.v1.NodeDef) -> Outside | None:
    """Returns the reason of the `outside_xla` scope around an operation; None if there was none."""
    if _ATTRIBUTE in node.attr:
        return Outside(node.attr[_ATTRIBUTE].i)
    return None


def end_segment(tensors: Sequence[tf.Tensor | tf.Operation]) -> tf.Operation:
    """Returns a no-op that waits for `tensors`, and ends their segment.

    Operations that depend on the no-op go into a later segment.
    """
    with outside_xla(Outside.BOUNDARY), tf.control_dependencies(list(tensors)):
        return tf.no_op("tfdist_end_segment")


def cut_backward_pass(
    values: list[list[tf.Tensor]],
    parts: list[list[int]],
    *,
    waits: bool,
    awaited: Sequence[tf.Tensor] = (),
) -> None:
    """Cuts the compiled backward pass into one segment for each part of the gradients.

    A compiled function returns all of its results at once. Without cuts, no gradient could be sent
    before the whole backward pass has finished.

    Args:
        values: The copies of each gradient. Entries are replaced in place by tensors that wait for
            the previous part.
        parts: For each part, the indices of its gradients in `values`.
        waits: Whether the host waits for a GPU to run each segment before it queues the next.
            TensorFlow makes NCCL wait for all queued kernels, and if the host ran ahead, those
            would be the whole backward pass.
        awaited: What else the later segments wait for.
    """
    graph = tf.compat.v1.get_default_graph()
    for earlier, later in itertools.pairwise(parts):
        finished = [copy for index in earlier for copy in values[index]]
        attributes = {}
        if waits and any("GPU" in copy.device for copy in finished):
            attributes[WAITS_FOR_GPU] = tf.compat.v1.AttrValue(b=True)
        with graph._attr_scope(attributes):
            boundaries = [end_segment(finished)]
        if awaited:
            boundaries.append(end_segment(awaited))
        with tf.control_dependencies(boundaries):
            for index in later:
                values[index] = list(map(identity, values[index]))
        XlaInfo(graph).after_last_cut = values[later[0]]


def without_gpu_wait() -> contextlib.AbstractContextManager[None]:
    """Lets host operations in this scope start once the GPU kernels before them are queued.

    The operations do not wait for those kernels to finish. This takes effect in a compiled step,
    and only for control dependencies.
    """
    if not is_compiled():
        return contextlib.nullcontext()
    return tf.compat.v1.get_default_graph()._attr_scope(
        {NO_GPU_WAIT: tf.compat.v1.AttrValue(b=True)}
    )


def after_last_cut() -> list[tf.Tensor]:
    """Returns tensors of the last segment of a backward pass; none if it was not cut."""
    return XlaInfo.after_last_cut.get(tf.compat.v1.get_default_graph(), [])


def identity(tensor: tf.Tensor) -> tf.Tensor:
    """Applies `tf.identity` on the tensor's device, so that current control dependencies apply."""
    with tf.device(tensor.device):
        return tf.identity(tensor)
