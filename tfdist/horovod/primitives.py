"""The all-reduce, all-gather and broadcast of dense tensors, with their gradients.

Each is a collective: every rank must call it. Ranks may know different things about a shape while
they trace, as when one has had a short batch, so no message depends on a static shape.
"""

import functools
from collections.abc import Callable, Sequence

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import record

from tfdist.comm.graph_state import graph_state
from tfdist.errors import ArgumentTypeError, InvalidArgumentError
from tfdist.horovod.errors import ScalarGatherError
from tfdist.horovod.job import current_job
from tfdist.horovod.options import Average, Max, Min, Product, ReduceOp
from tfdist.horovod.ordering import run_collective, Shape, shape_of
from tfdist.xla.scopes import outside_xla

# The backends only add.
_BY_GATHERING = {Min: tf.reduce_min, Max: tf.reduce_max, Product: tf.reduce_prod}
_SMALL_BYTES = 32 * 2**10
"""An eager all-reduce of up to this size takes the control plane, which has the least latency."""


def multiply(tensor: tf.Tensor, factor: float) -> tf.Tensor:
    """Scales a tensor in its own dtype; integers are rounded toward zero."""
    if factor == 1:
        return tensor
    if tensor.dtype.is_floating and tensor.dtype.size < 4:  # it would round the factor
        return tf.cast(multiply(tf.cast(tensor, tf.float32), factor), tensor.dtype)
    if tensor.dtype.is_floating:
        return tensor * np.asarray(factor, tensor.dtype.as_numpy_dtype)
    return tf.cast(tf.cast(tensor, tf.float64) * np.float64(factor), tensor.dtype)


def all_reduce(
    tensors: Sequence[tf.Tensor],
    op: ReduceOp,
    prescale: float = 1.0,
    postscale: float = 1.0,
    name: str | None = None,
) -> list[tf.Tensor]:
    """Reduces tensors, in one message for each dtype. Their gradients are reduced alike."""
    for tensor in tensors:
        if not (tensor.dtype.is_floating or tensor.dtype.is_integer):
            raise ArgumentTypeError(
                "`allreduce` takes integers and floats: cast the tensor.", dtype=tensor.dtype.name
            )

    def forward(values: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        scaled = [multiply(value, prescale) for value in values]
        if current_job().size == 1:
            return [multiply(value, postscale) for value in scaled]
        send = functools.partial(_reduce_fused, scaled, op, postscale)
        return run_collective(_purpose(f"allreduce ({op.name})", name), _operands(values), send)

    def with_gradient(*values: tf.Tensor) -> tuple[list[tf.Tensor], Callable[..., list[tf.Tensor]]]:
        specs = [(tf.shape(value), value.dtype) for value in values]

        def backward(*upstream: tf.Tensor | None) -> list[tf.Tensor]:
            dense = [
                tf.zeros(*spec) if gradient is None else tf.convert_to_tensor(gradient)
                for gradient, spec in zip(upstream, specs, strict=True)
            ]
            return all_reduce(dense, op, prescale, postscale, name)

        return forward(values), backward

    if not tensors:
        return []
    if not _may_need_gradient():
        return forward(tensors)
    return list(tf.custom_gradient(with_gradient)(*tensors))


def _may_need_gradient() -> bool:
    """Returns whether a gradient may be taken: in a graph, or while a tape is recording.

    Otherwise callers skip `tf.custom_gradient`, which costs more than a small eager collective.
    """
    return not tf.executing_eagerly() or record.could_possibly_record()


def _reduce_fused(tensors: list[tf.Tensor], op: ReduceOp, postscale: float) -> list[tf.Tensor]:
    if len(tensors) == 1 and tf.executing_eagerly() and tensors[0].shape.num_elements():
        return [_reduce(tensors[0], op, postscale)]
    results = list(tensors)
    for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
        indices = [index for index, tensor in enumerate(tensors) if tensor.dtype == dtype]
        # The last part keeps the message from being empty, which NCCL refuses.
        parts = [*(tf.reshape(tensors[index], [-1]) for index in indices), tf.zeros([1], dtype)]
        total = _reduce(tf.concat(parts, 0), op, postscale)
        *totals, _ = tf.split(total, [tf.size(part) for part in parts])
        for index, part in zip(indices, totals, strict=True):
            results[index] = tf.reshape(part, tf.shape(tensors[index]))
    return results


def _reduce(bucket: tf.Tensor, op: ReduceOp, postscale: float) -> tf.Tensor:
    job = current_job()
    dtype = bucket.dtype
    is_small = tf.executing_eagerly() and bucket.shape.num_elements() * dtype.size <= _SMALL_BYTES
    if dtype.size < 4:  # the sum may overflow where the average does not
        bucket = tf.cast(bucket, tf.float32 if dtype.is_floating else tf.int64)
    if op in _BY_GATHERING:
        total = _BY_GATHERING[op](job.group.all_gather(bucket[None]), 0)
    elif is_small:
        array = bucket.numpy()
        total = tf.constant(job.control.all_reduce_array(np.ravel(array)).reshape(array.shape))
    else:
        total = job.executor.all_reduce_directly(bucket)
    total = multiply(total, postscale)
    if op == Average:
        divide = tf.raw_ops.RealDiv if dtype.is_floating else tf.raw_ops.TruncateDiv
        total = divide(x=total, y=tf.constant(job.size, total.dtype))
    return total if total.dtype == dtype else tf.cast(total, dtype)


def all_gather(tensor: tf.Tensor, name: str | None = None) -> tf.Tensor:
    """Concatenates the tensors of all ranks along axis 0.

    In the backward pass, the gradients of all ranks are averaged, and each rank takes the rows that
    it has contributed.
    """
    job = current_job()
    if tensor.shape.rank == 0:
        raise ScalarGatherError(
            "`allgather` concatenates along axis 0, which a scalar lacks: pass `[value]`.", shape=()
        )
    if job.size == 1:
        return tf.identity(tensor)

    def forward(value: tf.Tensor) -> tf.Tensor:
        operands = [(f"{value.dtype.name} rows", shape_of(value, 1))]
        return run_collective(_purpose("allgather", name), operands, lambda: _gather_rows(value))

    def with_gradient(value: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], tf.Tensor]]:
        shape = tf.shape(value)

        def backward(upstream: tf.Tensor) -> tf.Tensor:
            (average,) = all_reduce([tf.convert_to_tensor(upstream)], Average, name=name)
            start = tf.reduce_sum(all_gather(shape[:1], name)[: job.rank])
            return tf.gather(average, start + tf.range(shape[0]))

        return forward(value), backward

    return tf.custom_gradient(with_gradient)(tensor) if _may_need_gradient() else forward(tensor)


def _gather_rows(value: tf.Tensor) -> tf.Tensor:
    job = current_job()
    is_number = value.dtype.is_floating or value.dtype.is_integer
    if tf.executing_eagerly() and is_number and not job.group.device and 0 not in value.shape[1:]:
        # The backend would send it the same way, after several operations of TensorFlow.
        array = np.asarray(value)
        return tf.constant(job.control.all_gather_array(array.view(np.uint8)).view(array.dtype))
    shape = tf.shape(value)
    gathered = job.group.all_gather(tf.reshape(value, [shape[0], tf.reduce_prod(shape[1:])]))
    result = tf.reshape(gathered, tf.concat([tf.shape(gathered)[:1], shape[1:]], 0))
    result.set_shape(tf.TensorShape([None]).concatenate(value.shape[1:]))
    return result


def broadcast(tensor: tf.Tensor, root: int, name: str | None = None) -> tf.Tensor:
    """Returns the tensor of rank `root` on every rank.

    In the backward pass, the root gets the average of all ranks' gradients, and the other ranks get
    zeros.
    """

    @tf.custom_gradient
    def copy(value: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], tf.Tensor]]:
        def backward(upstream: tf.Tensor) -> tf.Tensor:
            (average,) = all_reduce([tf.convert_to_tensor(upstream)], Average, name=name)
            # Zeros that do not depend on the all-reduce would let TensorFlow prune it.
            return tf.where(_is_root(root), average, tf.zeros_like(average))

        return broadcast_each([value], root, name, lambda _, received: received)[0], backward

    return copy(tensor)


def _is_root(root: int) -> tf.Tensor:
    """Returns whether this rank is the root, as a tensor that TensorFlow cannot fold away."""
    is_root = current_job().rank == root
    if current_job().size == 1:
        return tf.constant(is_root)
    with outside_xla(), tf.device("CPU:0"):
        return tf.ensure_shape(tf.numpy_function(lambda: is_root, [], tf.bool), [])


def broadcast_each(
    values: Sequence[tf.Tensor | tf.Variable],
    root: int,
    name: str | None,
    store: Callable[[tf.Variable, tf.Tensor], tf.Tensor],
) -> list[tf.Tensor]:
    """Broadcasts through host memory, and returns `store(value, received)` for each value.

    The values are sent one by one, so that a model is never in memory twice.
    """
    job = current_job()
    check_root(root)
    for value in values:
        if value.dtype in (tf.string, tf.variant, tf.resource):
            raise ArgumentTypeError(
                "`broadcast` takes numbers and booleans. Use `broadcast_object`.",
                dtype=value.dtype.name,
            )
    if job.size == 1:
        return [store(value, tf.identity(value)) for value in values]

    def exchange(array: np.ndarray) -> np.ndarray:
        data = np.array(array).reshape(-1).view(np.uint8)  # MPI lacks some of the dtypes
        return job.control.broadcast_array(data, root).view(array.dtype).reshape(array.shape)

    def receive(value: tf.Tensor) -> tf.Tensor:
        if tf.executing_eagerly():
            return tf.constant(exchange(np.asarray(value)))
        with tf.device("CPU:0"), tf.control_dependencies([graph_state()["barrier"]]):
            received = job.group.between_collectives(
                lambda: tf.numpy_function(exchange, [value], value.dtype, name="tfdist_broadcast")
            )
        received.set_shape(value.shape)
        return received

    return run_collective(
        _purpose(f"broadcast from rank {root}", name),
        _operands(values),
        lambda: [store(value, receive(tf.convert_to_tensor(value))) for value in values],
    )


def check_root(root: int) -> None:
    """Refuses a root that is no rank of the job."""
    size = current_job().size
    if root not in range(size):
        raise InvalidArgumentError(
            "`root_rank` must be a rank of the job.", root_rank=root, size=size
        )


def _purpose(call: str, name: str | None) -> str:
    return f"{call} {name!r}" if name else call


def _operands(tensors: Sequence[tf.Tensor]) -> list[tuple[str, Shape]]:
    return [(tensor.dtype.name, shape_of(tensor)) for tensor in tensors]
