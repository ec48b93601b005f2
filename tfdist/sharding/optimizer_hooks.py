"""Optimizers that update a part of the variables on each rank."""

from typing import Any

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.optimizers.nested import leaves
from tfdist.integration.optimizers.reduction import exchange_to_owners
from tfdist.step.runner import runner_of

_SUM = "_all_reduce_sum_gradients"
_UPDATES = ("_distributed_tf_update_step", "_distributed_apply_gradients_fn", "_distributed_apply")
"""What updates all variables, outside of the replicas: in Keras 3, in Keras 2, and in its legacy optimizers."""


def shard(optimizer: Any) -> None:
    """Lets an optimizer, or those inside it, update on each rank what the strategy's `OptimizerSharding` gives to it.

    It does so in Keras's own methods; a loop of the user's goes on as before, with all slots on all ranks. More calls do nothing.
    """
    for inner in leaves(optimizer) if optimizer is not None else ():
        if _UPDATES[0 if KERAS_3 else 1] not in vars(inner) and _UPDATES[2] not in vars(inner):
            _hook(inner)


def _hook(inner: Any) -> None:
    name = next(name for name in _UPDATES if hasattr(inner, name))
    update = getattr(inner, name)

    def update_mine(distribution: Any, grads_and_vars: Any, *args: Any, **kwargs: Any) -> Any:
        pairs = list(grads_and_vars)
        if current_call() is None:
            return update(distribution, pairs, *args, **kwargs)
        return runner_of(distribution).update(inner, pairs, lambda owned: update(distribution, owned, *args, **kwargs))

    object.__setattr__(inner, name, update_mine)
    if KERAS_3:
        object.__setattr__(inner, _SUM, _sum_to_owners)


def _sum_to_owners(grads_and_vars: Any) -> list[Any]:
    """In the place of an all-reduce; called in each replica."""
    pairs = [(gradient, variable) for gradient, variable in grads_and_vars if gradient is not None]
    context = tf.distribute.get_replica_context()
    if context is None:
        return pairs
    return list(zip(context.merge_call(exchange_to_owners, args=(pairs,)), [variable for _, variable in pairs], strict=True))
