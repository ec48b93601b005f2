"""Routes an optimizer's update through the step runner, which applies it to this rank's shard.

Only sharded optimizers and pipelines install the hook. Otherwise every rank
updates all variables with Keras's own code, and `StepRunner.update` is not called.
"""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import leaves
from tfdist.integration.optimizers.reduction import exchange_to_owners
from tfdist.integration.outside.primary import is_on_primary
from tfdist.step.components import Pairs
from tfdist.step.runner import runner_of

_UPDATES = ("_distributed_tf_update_step", "_distributed_apply_gradients_fn", "_distributed_apply")
"""The cross-replica update method in Keras 3, in Keras 2, and in its legacy optimizers."""


def hook_updates(
    optimizer: keras.optimizers.Optimizer | None, *, reduces_to_owners: bool = True
) -> None:
    """Installs the hook on each innermost optimizer that does not have it yet.

    In a custom training loop the hook runs the ordinary update, so every rank keeps all state.
    """
    if optimizer is None:
        return
    for inner in leaves(optimizer):
        name = next(name for name in _UPDATES if hasattr(inner, name))
        if name not in vars(inner):
            _hook(inner, name)
            if KERAS_3 and reduces_to_owners:
                object.__setattr__(inner, "_all_reduce_sum_gradients", _reduce_to_owners)


def _hook(inner: keras.optimizers.Optimizer, name: str) -> None:
    update = getattr(inner, name)

    def update_shard(
        distribution: tf.distribute.Strategy, grads_and_vars: Pairs, *args: object, **kwargs: object
    ) -> object:
        pairs = list(grads_and_vars)
        if current_call() is None or is_on_primary():
            return update(distribution, pairs, *args, **kwargs)
        return runner_of(distribution).update(
            inner, pairs, lambda owned: update(distribution, owned, *args, **kwargs)
        )

    @tf.autograph.experimental.do_not_convert
    def update_then_average(
        distribution: tf.distribute.Strategy, grads_and_vars: Pairs, **kwargs: object
    ) -> object:
        # Keras 2 averages within the update, where a rank lacks the new weights of the others.
        pairs = list(grads_and_vars)
        inner.use_ema = False
        try:
            result = update_shard(distribution, pairs, **kwargs)
        finally:
            inner.use_ema = True
        variables = [variable for _, variable in pairs]
        inner._update_model_variables_moving_average(variables)
        if inner.ema_overwrite_frequency:
            is_due = inner.iterations % inner.ema_overwrite_frequency == 0
            tf.cond(
                is_due,
                lambda: inner._overwrite_model_variables_with_average_value(variables),
                lambda: None,
            )
        return result

    if not KERAS_3 and getattr(inner, "use_ema", False):
        object.__setattr__(inner, name, update_then_average)
    else:
        object.__setattr__(inner, name, update_shard)


def _reduce_to_owners(grads_and_vars: Pairs) -> Pairs:
    """Replaces the optimizer's all-reduce; called in each replica."""
    pairs = [(gradient, variable) for gradient, variable in grads_and_vars if gradient is not None]
    context = tf.distribute.get_replica_context()
    if context is None:
        return pairs
    totals = context.merge_call(exchange_to_owners, args=(pairs,))
    variables = [variable for _, variable in pairs]
    return list(zip(totals, variables, strict=True))
