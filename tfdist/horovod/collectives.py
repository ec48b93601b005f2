"""The collectives on tensors and variables, with the signatures of `horovod.tensorflow`.

Every rank must call them in the same order, eagerly or in a `tf.function`. The arguments that
choose a device or a name scope have no effect.
"""

from collections.abc import Iterable

import tensorflow as tf

from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import Gradient
from tfdist.horovod import primitives
from tfdist.horovod.errors import NotSupportedError
from tfdist.horovod.job import current_job
from tfdist.horovod.options import Average, Compression, Compressor, ReduceOp, resolve_op, Sum
from tfdist.horovod.ordering import run_collective
from tfdist.horovod.process_set import check_process_set, global_process_set
from tfdist.horovod.reduced import mark_reduced, signature_of
from tfdist.horovod.slices import patch_sparse_updates

__all__ = [
    "allgather",
    "allreduce",
    "broadcast",
    "broadcast_",
    "broadcast_variables",
    "grouped_allreduce",
    "join",
]
_unconverted = tf.autograph.experimental.do_not_convert


@_unconverted
def allreduce(
    tensor: Gradient,
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Compressor = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    process_set: object = global_process_set,
    ignore_name_scope: bool = False,
) -> Gradient:
    """Returns `postscale_factor * op(prescale_factor * tensor)` over all ranks.

    `op` is `Average` (the default), `Sum`, `Min`, `Max` or `Product`. The tensor must have one
    shape and dtype on all ranks. The slices of a `tf.IndexedSlices` are gathered.

    Example:
        >>> import tfdist.horovod.tensorflow as hvd
        >>> hvd.init()
        >>> float(hvd.allreduce(tf.constant(2.0), op=hvd.Sum, postscale_factor=3))
        6.0
        >>> hvd.shutdown()
    """
    return grouped_allreduce(
        [tensor],
        average,
        compression=compression,
        op=op,
        prescale_factor=prescale_factor,
        postscale_factor=postscale_factor,
        process_set=process_set,
        name=name,
    )[0]


@_unconverted
def grouped_allreduce(
    tensors: Iterable[Gradient],
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Compressor = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: object = global_process_set,
    ignore_name_scope: bool = False,
    name: str | None = None,
) -> list[Gradient]:
    """Applies `allreduce` to several tensors, in one message for each dtype."""
    check_process_set(process_set)
    op = resolve_op(op, average)
    results = reduce_together(tensors, compression, op, prescale_factor, postscale_factor, name)
    job = current_job()
    if job.size > 1:
        for result in results:
            mark_reduced(result)
            job.reduced_by_script.add(signature_of(result))
    return results


def reduce_together(
    tensors: Iterable[Gradient],
    compression: Compressor = Compression.none,
    op: ReduceOp = Average,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
) -> list[Gradient]:
    """Does what `grouped_allreduce` does, without marking the results as reduced by the script."""
    results = list(tensors)
    dense = {}
    for index, tensor in enumerate(results):
        if isinstance(tensor, tf.IndexedSlices):
            results[index] = _reduce_slices(tensor, op, prescale_factor * postscale_factor, name)
        else:
            dense[index] = compression.compress(tf.convert_to_tensor(tensor))
    compressed = [tensor for tensor, _ in dense.values()]
    totals = primitives.all_reduce(compressed, op, prescale_factor, postscale_factor, name)
    for (index, (_, context)), total in zip(dense.items(), totals, strict=True):
        results[index] = compression.decompress(total, context)
    return results


def _reduce_slices(
    slices: tf.IndexedSlices, op: ReduceOp, factor: float, name: str | None
) -> tf.IndexedSlices:
    if op not in (Average, Sum):
        raise NotSupportedError(
            "Slices can only be summed or averaged. Convert them to a tensor.", op=op.name
        )
    patch_sparse_updates()
    values = primitives.multiply(allgather(slices.values, name), factor)
    if op == Average:
        values /= current_job().size  # as in Horovod, integers become floats
    return tf.IndexedSlices(values, allgather(slices.indices, name), slices.dense_shape)


@_unconverted
def allgather(
    tensor: tf.Tensor,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: object = global_process_set,
) -> tf.Tensor:
    """Concatenates the tensors of all ranks along axis 0, where their lengths may differ."""
    check_process_set(process_set)
    return primitives.all_gather(tf.convert_to_tensor(tensor), name)


@_unconverted
def broadcast(
    tensor: tf.Tensor,
    root_rank: int,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: object = global_process_set,
) -> tf.Tensor:
    """Returns the tensor of `root_rank`. All ranks must pass the same shape and dtype."""
    check_process_set(process_set)
    return primitives.broadcast(tf.convert_to_tensor(tensor), int(root_rank), name)


@_unconverted
def broadcast_(
    variables: Iterable[tf.Variable],
    root_rank: int,
    name: str | None = None,
    process_set: object = global_process_set,
) -> list[tf.Tensor]:
    """Assigns to variables the values that they have on `root_rank`, and returns those values."""
    check_process_set(process_set)
    return primitives.broadcast_each(
        list(map(unwrap, variables)),
        int(root_rank),
        name,
        lambda variable, value: tf.convert_to_tensor(variable.assign(value)),
    )


@_unconverted
def broadcast_variables(
    variables: Iterable[tf.Variable],
    root_rank: int,
    process_set: object = global_process_set,
    inplace: bool = False,
) -> tf.Operation | None:
    """Gives the variables of a model or an optimizer the values that they have on one rank.

    Keras 3 lists the seeds of dropout among a model's variables. They are left out, so that each
    rank keeps drawing its own numbers, as on Keras 2. The tables of Keras 2's lookup layers are
    left out too. In a `tf.function`, it returns an operation to wait for.
    """
    shared = [
        variable
        for variable in variables
        if not hasattr(variable, "num_tensors") and variable.name != "seed_generator_state"
    ]
    return tf.group(broadcast_(shared, root_rank, process_set=process_set))


@_unconverted
def join() -> tf.Tensor:
    """Waits for all ranks, and returns the highest rank.

    Unlike in Horovod, other ranks cannot go on training meanwhile. If one runs another collective
    instead of `join`, the ranks raise `RankMismatchError`.
    """
    size = current_job().size
    if size > 1:
        run_collective("join", [], tuple)
    return tf.constant(size - 1)
