"""Checks that a strategy runs before training starts."""

from __future__ import annotations

import functools
import logging
from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.calls import Call, is_compiled_outside
from tfdist._compat.keras_version import keras
from tfdist._compat.locations import keras_distribution
from tfdist.cluster.topology import Topology
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.adoption import is_horovod_optimizer

_log = logging.getLogger(__name__)


def check_same_device_type(have_gpus: Sequence[int]) -> None:
    """Refuses a job in which only some ranks see GPUs."""
    if len(set(have_gpus)) > 1:
        message = (
            "Every rank must see GPUs, or none: check the driver, and that containers have "
            "access to the GPUs."
        )
        raise UnsupportedError(
            message, ranks_without_gpu=[rank for rank, has in enumerate(have_gpus) if not has]
        )


def check_call(
    call: Call,
    element_spec: object,
    topology: Topology,
    *,
    is_partitioned: bool = False,
) -> None:
    """Refuses a model or dataset that would give other results than in one process."""
    model = call.model
    replicas = topology.num_replicas
    if is_horovod_optimizer(getattr(model, "optimizer", None)):
        raise UnsupportedError(
            "Pass the plain optimizer to `compile`: the strategy all-reduces the gradients, and "
            "Horovod's DistributedOptimizer would do so once more (Keras 2) or not at all (Keras "
            "3). To keep a Horovod script as it is, remove the strategy, and write `import "
            "tfdist.horovod.tensorflow.keras as hvd`.",
            optimizer=type(model.optimizer).__name__,
        )
    if replicas > 1:
        if not call.method.startswith("predict") and is_compiled_outside(model):
            message = (
                "Call `compile` after `tfdist.distribute()`, or within `strategy.scope()`: "
                "otherwise the logged loss is not reduced over the replicas."
            )
            raise UnsupportedError(message, compiled_outside_scope=model.name)
        _check_batched(model, element_spec)
        if not is_partitioned:
            _check_stateless(model)


def warn_of_idle_replicas(batch_size: int | None, topology: Topology) -> None:
    """Warns if every batch leaves some replicas without a sample."""
    if batch_size is not None and batch_size < topology.num_replicas:
        _log.warning(
            "The batch size %d is global, so only %d of the %d replicas get a sample (%s). "
            "Raise it, or use fewer devices.",
            batch_size,
            batch_size,
            topology.num_replicas,
            topology,
        )


def warn_of_keras_distribution() -> None:
    """Warns once if a `keras.distribution` is set, which only Keras on JAX follows."""
    distribution = keras_distribution()
    if distribution is not None:
        _warn_of_distribution(type(distribution).__name__)


@functools.cache
def _warn_of_distribution(name: str) -> None:
    remedy = "To shard the weights, use tfdist.distribute(shard_weights=True)"
    if name == "DataParallel":
        remedy = "tfdist.distribute() does its job, and `devices=` selects the devices"
    _log.warning("keras.distribution.%s has no effect on TensorFlow. %s.", name, remedy)


def _check_stateless(model: keras.Model) -> None:
    for layer in model._flatten_layers():
        if getattr(layer, "stateful", False) and hasattr(layer, "cell"):
            message = (
                "A recurrent layer with stateful=True has a state for each sample of the whole "
                "batch: train it on one device."
            )
            raise UnsupportedError(message, layer=layer.name)


def _check_batched(model: keras.Model, element_spec: object) -> None:
    """Refuses an unbatched dataset, whose first axis would be mistaken for the batch axis."""
    inputs = getattr(model, "inputs", None) or []
    x = element_spec[0] if isinstance(element_spec, tuple) else element_spec
    if (
        len(inputs) == 1
        and isinstance(x, tf.TensorSpec)
        and x.shape.is_fully_defined()
        and x.shape == inputs[0].shape[1:]
    ):
        message = (
            "A dataset must be batched, but its elements have the shape of one sample: use "
            "dataset.batch(global_batch_size)."
        )
        raise UnsupportedError(message, element_shape=tuple(x.shape))
