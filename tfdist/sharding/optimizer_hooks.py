"""Hooks that make an optimizer update only this rank's shard of the variables."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import leaves
from tfdist.integration.optimizers.reduction import exchange_to_owners
from tfdist.step.components import Pairs
from tfdist.step.runner import runner_of

_UPDATES = ("_distributed_tf_update_step", "_distributed_apply_gradients_fn", "_distributed_apply")
"""The cross-replica update method in Keras 3, in Keras 2, and in its legacy optimizers."""


def shard(optimizer: keras.optimizers.Optimizer | None) -> None:
    """Hooks an optimizer, or those inside it, to update only what `OptimizerSharding` assigns to this rank; idempotent.

    This applies within Keras's methods; a custom training loop keeps the whole optimizer state on every rank.
    """
    for inner in leaves(optimizer) if optimizer is not None else ():
        if _UPDATES[0 if KERAS_3 else 1] not in vars(inner) and _UPDATES[2] not in vars(inner):
            _hook(inner)


def _hook(inner: keras.optimizers.Optimizer) -> None:
    name = next(name for name in _UPDATES if hasattr(inner, name))
    update = getattr(inner, name)

    def update_shard(distribution: tf.distribute.Strategy, grads_and_vars: Pairs, *args: object, **kwargs: object) -> object:
        pairs = list(grads_and_vars)
        if current_call() is None:
            return update(distribution, pairs, *args, **kwargs)
        return runner_of(distribution).update(inner, pairs, lambda owned: update(distribution, owned, *args, **kwargs))

    object.__setattr__(inner, name, update_shard)
    if KERAS_3:
        object.__setattr__(inner, "_all_reduce_sum_gradients", _reduce_to_owners)


def _reduce_to_owners(grads_and_vars: Pairs) -> Pairs:
    """Replaces the optimizer's all-reduce; called in each replica."""
    pairs = [(gradient, variable) for gradient, variable in grads_and_vars if gradient is not None]
    context = tf.distribute.get_replica_context()
    if context is None:
        return pairs
    return list(zip(context.merge_call(exchange_to_owners, args=(pairs,)), [variable for _, variable in pairs], strict=True))
