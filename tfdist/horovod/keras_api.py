"""The functions of `horovod.keras`, whose signatures differ from those of `horovod.tensorflow`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras, keras_module
from tfdist.errors import CheckpointError
from tfdist.horovod import collectives
from tfdist.horovod.gradients import GradientReducer
from tfdist.horovod.optimizer import distribute, distributed_copy
from tfdist.horovod.options import Average, Compression, Compressor, ReduceOp
from tfdist.horovod.process_set import check_process_set, global_process_set

__all__ = ["DistributedOptimizer", "allgather", "allreduce", "broadcast", "load_model"]


def DistributedOptimizer(  # noqa: N802
    optimizer: keras.optimizers.Optimizer,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Compressor = Compression.none,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: ReduceOp = Average,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: object = None,
    process_set: object = global_process_set,
    scale_local_gradients: bool = True,
) -> keras.optimizers.Optimizer:
    """Returns a new optimizer with the same settings, which averages gradients over all ranks.

    Clipping and loss scaling act on the reduced gradients.

    Args:
        optimizer: A Keras optimizer. As in Horovod, its state is not copied.
        name: Has no effect.
        device_dense: Has no effect: gradients stay on their GPU.
        device_sparse: Has no effect.
        compression: `Compression.fp16` halves the bytes between hosts.
        sparse_as_dense: Whether the gradients of embeddings are sent as whole tables.
        gradient_predivide_factor: Gradients are divided by it before the sum, and multiplied after.
        op: `Average` or `Sum`.
        backward_passes_per_step: The number of batches whose gradients are summed for one update.
        average_aggregated_gradients: Whether that sum is divided by their number.
        num_groups: Has no effect: gradients are always fused into buckets.
        groups: Has no effect.
        process_set: Must be the default.
        scale_local_gradients: Whether the gradients of the variables that are passed to the
            result's `register_local_var`, and so not reduced, are divided by `size()`.

    Example:
        >>> import tfdist.horovod.keras as hvd
        >>> hvd.init()
        >>> model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1 * hvd.size())), "mse")
        >>> history = model.fit(x, y, verbose=0)
        >>> hvd.shutdown()
    """
    check_process_set(process_set)
    reducer = GradientReducer(
        compression, sparse_as_dense, op, gradient_predivide_factor, scale_local_gradients
    )
    return distributed_copy(
        optimizer, reducer, backward_passes_per_step, averages_passes=average_aggregated_gradients
    )


def load_model(
    filepath: str | os.PathLike[str],
    custom_optimizers: Iterable[type] | None = None,
    custom_objects: Mapping[str, object] | None = None,
    compression: Compressor = Compression.none,
    legacy_opts: bool = False,
) -> keras.Model:
    """Loads a model whose optimizer keeps its state, and averages gradients over all ranks.

    One rank may call it alone, if `BroadcastGlobalVariablesCallback` follows.

    Args:
        filepath: A file that Keras can load.
        custom_optimizers: Your own optimizer classes.
        custom_objects: Your other classes and functions, by name.
        compression: As for `DistributedOptimizer`.
        legacy_opts: Has no effect: the file says which optimizer it has.

    Raises:
        CheckpointError: If the state in an `.h5` file does not fit the optimizer.
    """
    classes: dict[str, object] = {cls.__name__: cls for cls in custom_optimizers or ()}
    model = keras.models.load_model(filepath, custom_objects={**classes, **(custom_objects or {})})
    optimizer = getattr(model, "optimizer", None)
    if optimizer is None:
        return model
    # Keras 3 builds the optimizer of such a file for no variables, and `fit` would fail.
    if getattr(optimizer, "built", False) and not optimizer._trainable_variables:
        model.optimizer = type(optimizer).from_config(optimizer.get_config())
        _restore_from_h5(model, os.fspath(filepath))
    distribute(model.optimizer, GradientReducer(compression))
    return model


def _restore_from_h5(model: keras.Model, path: str) -> None:
    """Gives a model's new optimizer the state in an `.h5` file, which Keras 3 only writes."""
    import h5py

    h5 = keras_module("src.legacy.saving.legacy_h5_format")
    with tf.io.gfile.GFile(path, "rb") as stream, h5py.File(stream, "r") as file:
        group = file.get("optimizer_weights")
        names = [] if group is None else h5.load_attributes_from_hdf5_group(group, "weight_names")
        values = [group[name][()] for name in names]
    if not values:
        return
    optimizer = model.optimizer
    if len(values) > len(optimizer.variables):  # else it was saved before its first update
        optimizer.build(model.trainable_variables)
    if [value.shape for value in values] != [tuple(one.shape) for one in optimizer.variables]:
        raise CheckpointError(
            "The optimizer's state in this file does not fit its optimizer, as when Keras 2 has "
            "saved it. To go on with a new optimizer, use `keras.models.load_model(path, "
            "compile=False)`, and compile the model. Save checkpoints as .keras instead of .h5.",
            path=path,
            saved_variables=len(values),
            optimizer_variables=len(optimizer.variables),
        )
    for variable, value in zip(optimizer.variables, values, strict=True):
        variable.assign(value)


def allreduce(
    value: object,
    name: str | None = None,
    average: bool | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    op: ReduceOp | None = None,
    compression: Compressor = Compression.none,
) -> tf.Tensor:
    """Returns the average of a number, list or array over all ranks, or another `op` of it."""
    return collectives.allreduce(
        value,
        average,
        compression=compression,
        op=op,
        prescale_factor=prescale_factor,
        postscale_factor=postscale_factor,
        name=name,
    )


def allgather(value: object, name: str | None = None) -> tf.Tensor:
    """Concatenates the lists or arrays of all ranks along axis 0."""
    return collectives.allgather(value, name)


def broadcast(value: object, root_rank: int, name: str | None = None) -> tf.Tensor:
    """Returns the number, list or array of one rank."""
    return collectives.broadcast(value, root_rank, name)
