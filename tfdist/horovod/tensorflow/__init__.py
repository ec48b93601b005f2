"""Replaces `horovod.tensorflow`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tfdist.horovod.basics import *  # noqa: F403
from tfdist.horovod.collectives import *  # noqa: F403
from tfdist.horovod.keras import functions
from tfdist.horovod.objects import *  # noqa: F403
from tfdist.horovod.options import *  # noqa: F403
from tfdist.horovod.options import Average, Compression, Compressor, ReduceOp
from tfdist.horovod.refusals import global_process_set as global_process_set
from tfdist.horovod.refusals import missing_attribute
from tfdist.horovod.runner import run as run
from tfdist.horovod.tape import DistributedGradientTape as DistributedGradientTape

if TYPE_CHECKING:
    from keras.optimizers import Optimizer

__getattr__ = missing_attribute


def DistributedOptimizer(  # noqa: N802
    optimizer: Optimizer,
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
) -> Optimizer:
    """Is `tfdist.horovod.keras.DistributedOptimizer`, with its arguments in another order."""
    return functions.DistributedOptimizer(
        optimizer,
        compression=compression,
        sparse_as_dense=sparse_as_dense,
        gradient_predivide_factor=gradient_predivide_factor,
        op=op,
        backward_passes_per_step=backward_passes_per_step,
        average_aggregated_gradients=average_aggregated_gradients,
        process_set=process_set,
    )
