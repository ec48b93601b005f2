"""Functions of `horovod.tensorflow` that only change another function's signature."""

from __future__ import annotations

from collections.abc import Iterable

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.comm.tensors import Gradient
from tfdist.horovod import collectives, keras_api
from tfdist.horovod.options import Average, Compression, Compressor, ReduceOp, Sum
from tfdist.horovod.process_set import global_process_set


def DistributedOptimizer(  # noqa: N802
    optimizer: keras.optimizers.Optimizer,
    name: str | None = None,
    use_locking: bool = False,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Compressor = Compression.none,
    sparse_as_dense: bool = False,
    backward_passes_per_step: int = 1,
    op: ReduceOp = Average,
    gradient_predivide_factor: float = 1.0,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: object = None,
    process_set: object = global_process_set,
    scale_local_gradients: bool = True,
) -> keras.optimizers.Optimizer:
    """Is `tfdist.horovod.keras.DistributedOptimizer`, with its arguments in another order."""
    return keras_api.DistributedOptimizer(
        optimizer,
        compression=compression,
        sparse_as_dense=sparse_as_dense,
        gradient_predivide_factor=gradient_predivide_factor,
        op=op,
        backward_passes_per_step=backward_passes_per_step,
        average_aggregated_gradients=average_aggregated_gradients,
        process_set=process_set,
        scale_local_gradients=scale_local_gradients,
    )


@tf.autograph.experimental.do_not_convert
def _allreduce(
    tensor: Gradient,
    name: str | None = None,
    op: ReduceOp = Sum,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    ignore_name_scope: bool = False,
    process_set: object = global_process_set,
) -> Gradient:
    """Is `allreduce`, but sums by default."""
    return _grouped_allreduce(
        [tensor], name, op, prescale_factor, postscale_factor, process_set=process_set
    )[0]


@tf.autograph.experimental.do_not_convert
def _grouped_allreduce(
    tensors: Iterable[Gradient],
    name: str | None = None,
    op: ReduceOp = Sum,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    ignore_name_scope: bool = False,
    process_set: object = global_process_set,
) -> list[Gradient]:
    """Is `grouped_allreduce`, but sums by default."""
    return collectives.grouped_allreduce(
        tensors,
        op=op,
        prescale_factor=prescale_factor,
        postscale_factor=postscale_factor,
        process_set=process_set,
        name=name,
    )
