"""What a strategy refuses before anything is trained."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call, is_compiled_outside, is_trained_on
from tfdist.cluster.topology import Topology
from tfdist.errors import RankMismatchError
from tfdist.integration.optimizers.adoption import is_horovod_optimizer

_KNOWN = np.arange(1, 8, dtype=np.float32)
_TIMES = (1, 2000)


def check_same_devices(topology: Topology) -> None:
    """Refuses ranks with different numbers of devices."""
    if len(set(topology.devices)) > 1:
        counts = ", ".join(f"{count} on rank {rank}" for rank, count in enumerate(topology.devices))
        raise ValueError(
            "Every rank must hold the same number of devices, so that each has the same part of a batch. Received: " + counts + "."
        )


def check_same_kind(have_gpus: Sequence[int]) -> None:
    """Refuses ranks of which some see GPUs and some do not."""
    if len(set(have_gpus)) > 1:
        ranks = ", ".join(str(rank) for rank, has in enumerate(have_gpus) if not has)
        raise ValueError(
            "Every rank must see GPUs, or none: look for the driver, and for what gives GPUs to a container. Received: no GPU on "
            f"rank {ranks}."
        )


def check_call(call: Call, element_spec: Any, batch_size: int | None, topology: Topology) -> None:
    """Refuses what would train or count otherwise than one process, and batches with fewer rows than there are replicas."""
    if is_horovod_optimizer(getattr(call.model, "optimizer", None)):
        raise ValueError(
            "Give `compile` the plain optimizer: the strategy sums the gradients, and Horovod's DistributedOptimizer would sum "
            "them once more (Keras 2) or not at all (Keras 3). Received: an optimizer made by Horovod's DistributedOptimizer."
        )
    if topology.num_replicas > 1 and not call.method.startswith("predict") and is_compiled_outside(call.model):
        raise ValueError(
            "Call `compile` within `strategy.scope()`, where the model is made: only there is the loss, which callbacks go by, "
            "counted over all replicas. Received: a model that was compiled outside of the scope."
        )
    if topology.num_replicas > 1:
        _check_batched(call.model, element_spec)
        _check_stateless(call.model)
    # Rows to validate on come later; there, replicas may be without any.
    if is_trained_on(call) and batch_size is not None and batch_size < topology.num_replicas:
        raise ValueError(
            "The batch size is that of all replicas together, so it must be at least their number. Received: "
            f"batch size={batch_size}, replicas={topology.num_replicas} ({topology})."
        )


def _check_stateless(model: Any) -> None:
    for layer in model._flatten_layers():
        if getattr(layer, "stateful", False) and hasattr(layer, "cell"):
            raise ValueError(
                "A recurrent layer with stateful=True goes on with row i of a batch where that of the last one ended, and replicas "
                f"have some rows each: train it on one process and one device. Received: {layer.name!r}."
            )


def _check_batched(model: Any, element_spec: Any) -> None:
    """Refuses a dataset of single examples, whose numbers would be divided as if they were rows."""
    inputs, x = getattr(model, "inputs", None) or [], element_spec[0] if isinstance(element_spec, tuple) else element_spec
    if len(inputs) == 1 and isinstance(x, tf.TensorSpec) and x.shape.is_fully_defined() and x.shape == inputs[0].shape[1:]:
        raise ValueError(
            "A dataset must be batched before it is trained on by several replicas: dataset.batch(global_batch_size). Received: "
            f"elements of the shape {x.shape}, which is that of one of the model's rows."
        )


def check_shuffle(is_unseeded: bool) -> None:
    """Refuses a dataset that each rank shuffles in another way."""
    if is_unseeded:
        raise ValueError(
            "Each rank takes its rows of each batch, so all must shuffle alike; this one was shuffled without a seed before "
            "the strategy was made. Make the strategy first, or use shuffle(..., seed=1). Received: a shuffle without a seed."
        )


def check_reduction(strategy: Any) -> None:
    """Sums a known gradient by the paths that optimizers use: one for few numbers, one for many."""

    def known() -> Any:
        context = tf.distribute.get_replica_context()
        factor = tf.cast(context.replica_id_in_sync_group + 1, tf.float32)
        return [context.all_reduce(tf.distribute.ReduceOp.SUM, factor * tf.tile(_KNOWN, [times])) for times in _TIMES]

    replicas = strategy.num_replicas_in_sync
    expected = _KNOWN * replicas * (replicas + 1) / 2
    # Called by its name, it would be counted as one function that is traced again by each strategy, and TensorFlow would warn.
    # The base class's `run`, because ours would choose a Keras package before the program has.
    reduction = tf.function(lambda: tf.distribute.Strategy.run(strategy, known), autograph=False).get_concrete_function()
    received = [each for total in reduction() for each in strategy.experimental_local_results(total)]
    for rows in (np.reshape(each, [-1, len(_KNOWN)]) for each in received):
        if not (rows == expected).all():
            raise RankMismatchError(
                f"A known gradient must come out of the sum over {replicas} replicas as {expected}; this engine does not add "
                f"rightly. Received: {rows[(rows != expected).any(1)][0]} on rank {strategy.rank} of {strategy}."
            )
