"""The barrier before each collective: ranks that disagree raise an error instead of hanging."""

import zlib
from collections.abc import Callable, Sequence
from typing import TypeAlias, TypeVar

import numpy as np
import tensorflow as tf

from tfdist.comm.graph_state import graph_state
from tfdist.errors import UnsupportedError
from tfdist.horovod.compilation import prepare_collective
from tfdist.horovod.job import current_job, Job
from tfdist.horovod.threads import check_thread, mark_current_graph
from tfdist.strategy.one_api import api_in_use
from tfdist.xla.scopes import is_compiled, outside_xla

_Result = TypeVar("_Result")
Shape: TypeAlias = Sequence[int] | tf.Tensor
_MAX_DESCRIBED = 120  # characters


def shape_of(tensor: tf.Tensor, first_axis: int = 0) -> Shape:
    """Returns a tensor's shape from `first_axis` on: a list if it is static, else a tensor."""
    static = tensor.shape[first_axis:]
    return static.as_list() if static.is_fully_defined() else tf.shape(tensor)[first_axis:]


def run_collective(
    purpose: str, operands: Sequence[tuple[str, Shape]], communicate: Callable[[], _Result]
) -> _Result:
    """Communicates after a barrier that compares the purpose and the operands of all ranks.

    Args:
        purpose: The call, with those of its arguments that must be equal.
        operands: The kind and the shape of each tensor.
        communicate: Runs or traces the collective, and returns its tensors.
    """
    job = current_job()
    api_in_use.check_horovod()
    check_thread(purpose)
    if not tf.compat.v1.executing_eagerly_outside_functions():
        raise UnsupportedError(
            "tfdist.horovod does not run in TensorFlow 1's graphs. Remove "
            "`disable_eager_execution`, and use `tf.function`.",
            call=purpose,
        )
    executor = job.executor
    if tf.executing_eagerly():
        job.barrier(f"{purpose} {_describe(operands)}")
        return communicate()

    mark_current_graph()
    prepare_collective()
    # Backends match messages by their number in the function, and compilation changes buckets.
    kind = "a compiled function" if is_compiled() else "a tf.function"
    place = f"in {kind}"
    if sent := graph_state().get("sent"):
        place += f" that has sent {sent} earlier messages"
    with outside_xla(), tf.device("CPU:0"):
        barrier = executor.between_collectives(lambda: _barrier_op(job, purpose, operands, place))
    graph_state()["barrier"] = barrier  # each message of the executor waits for it
    return communicate()


def _barrier_op(
    job: Job, purpose: str, operands: Sequence[tuple[str, Shape]], place: str
) -> tf.Tensor:
    unknown = [shape for _, shape in operands if tf.is_tensor(shape)]
    known = [(kind, None if tf.is_tensor(shape) else shape) for kind, shape in operands]
    # A model's gradients are described once, and not in each step.
    fixed = "" if unknown else _describe(operands)

    def enter(*shapes: np.ndarray) -> np.int64:
        remaining = iter(shapes)
        description = fixed or _describe(
            [(kind, next(remaining) if shape is None else shape) for kind, shape in known]
        )
        job.barrier(f"{purpose} {description} {place}")
        return np.int64(0)

    result = tf.numpy_function(enter, unknown, tf.int64, name="tfdist_barrier")
    result.set_shape([])
    return result


def _describe(operands: Sequence[tuple[str, Shape]]) -> str:
    text = ", ".join(f"{kind} {tuple(map(int, shape))}" for kind, shape in operands)
    if len(text) > _MAX_DESCRIBED:
        checksum = zlib.crc32(text.encode())
        text = f"{text[:_MAX_DESCRIBED]}... of {len(operands)}, checksum {checksum:08x}"
    return f"[{text}]"
