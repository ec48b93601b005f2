"""Passes the gradients of an optimizer's replicas to the step runner, which reduces them.

Keras 3 calls `_all_reduce_sum_gradients` in each replica, just before the update. Our replacement
of that method calls `all_reduce_gradients`, whose `merge_call` pauses the replicas' threads and
runs `_all_reduce` once for the rank, on the gradients of all its replicas. `_all_reduce` calls
`StepRunner.exchange`, and hands each replica a copy of the sums.

With a sharded optimizer, only one rank updates each variable: the variable's owner. The functions
that reduce to owners send the sum of a gradient to that rank only.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import given_reduced, is_given_reduced
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import group_of, is_ours
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.accumulation import accumulate_in_keras, accumulates_reduced
from tfdist.integration.optimizers.gradient_hook import owner_of_hook
from tfdist.integration.outside.primary import is_on_primary
from tfdist.integration.variables import are_weights
from tfdist.step.components import Clip, Pairs
from tfdist.step.replicas import in_replica, step_context
from tfdist.step.runner import runner_of


def all_reduce_gradients(
    gradients: Sequence[Gradient], variables: Sequence[tf.Variable]
) -> list[Gradient]:
    """All-reduces gradients.

    This is a collective: every replica must call it.

    `variables` are the weights that the gradients belong to. They let the strategy tell gradients
    from other tensors that it reduces.
    """
    context = tf.distribute.get_replica_context()
    return list(context.merge_call(_all_reduce, args=(_pairs(gradients, variables),)))


def reduce_to_owners(
    gradients: Sequence[Gradient], variables: Sequence[tf.Variable]
) -> list[Gradient]:
    """Reduces gradients to their owners; returns zeros for variables that other ranks update.

    This is a collective: every replica must call it.
    """

    def reduce(strategy: tf.distribute.Strategy, pairs: Pairs) -> list[Gradient]:
        totals = zip(exchange_to_owners(strategy, pairs), pairs, strict=True)
        reduced = []
        for total, (local, _) in totals:
            if total is None:
                reduced.append(tf.zeros_like(strategy.experimental_local_results(local)[0]))
            else:
                reduced.append(total)
        return reduced

    context = tf.distribute.get_replica_context()
    return list(context.merge_call(reduce, args=(_pairs(gradients, variables),)))


def exchange_to_owners(strategy: tf.distribute.Strategy, pairs: Pairs) -> list[Gradient | None]:
    """Reduces gradients to their owners; returns None for variables that other ranks update.

    This is a collective: every rank must call it, in cross-replica context.

    If the update is not sharded, as in a custom training loop, every rank gets all sums.
    """
    runner = runner_of(strategy)
    if current_call() is None or not runner.updater.is_partitioned:
        return _all_reduce(strategy, pairs)
    totals = runner.exchange(pairs, to_owners=True)
    return runner.group.mirror(totals, [variable for _, variable in pairs])


class Clipped(list[Gradient]):
    """Gradients that their owners have already reduced and clipped; do not clip them again."""


def reduce_for_clipping(
    optimizer: keras.optimizers.Optimizer,
    gradients: Sequence[Gradient],
    variables: Sequence[tf.Variable],
    clip: Clip,
) -> list[Gradient]:
    """Reduces gradients that must be clipped before `optimizer` applies them.

    If possible, each gradient is sent only to its owner and clipped there, which halves the
    traffic. The result is then a `Clipped` list. Otherwise the gradients are all-reduced, and the
    caller must still clip them.

    This is a collective: every replica must call it.
    """
    # Keras assigns these gradients to their variables on every rank.
    overwrites = any(getattr(variable, "overwrite_with_gradient", False) for variable in variables)

    def reduce(strategy: tf.distribute.Strategy, pairs: Pairs) -> tuple[list[Gradient], bool]:
        if overwrites or not _clips_shards(strategy, optimizer):
            return _all_reduce(strategy, pairs), False
        runner = runner_of(strategy)
        weights = [weight for _, weight in pairs]
        totals = runner.exchange(pairs, to_owners=True)
        clipped = runner.updater.clip(list(zip(totals, weights, strict=True)), clip)
        return runner.group.mirror(clipped, weights), True

    context = tf.distribute.get_replica_context()
    reduced, is_clipped = context.merge_call(reduce, args=(_pairs(gradients, variables),))
    return Clipped(reduced) if is_clipped else list(reduced)


def _clips_shards(strategy: tf.distribute.Strategy, optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether an optimizer's update is sharded, and needs no full gradients."""
    if not is_ours(strategy) or not runner_of(strategy).updater.can_clip_shards():
        return False
    call = current_call()
    if call is None or is_on_primary() or not call.method.startswith(("fit", "train")):
        return False
    # A custom step's other optimizers are replicated, and gradient noise has the full shape.
    return optimizer in leaves(call.model.optimizer) and owner_of_hook(optimizer) is None


def _all_reduce(strategy: tf.distribute.Strategy, pairs: Pairs) -> list[Gradient]:
    variables = [variable for _, variable in pairs]
    if is_ours(strategy) and are_weights(variables):
        return group_of(strategy).mirror(runner_of(strategy).exchange(pairs), variables)
    return strategy.extended.batch_reduce_to(tf.distribute.ReduceOp.SUM, pairs)


def _pairs(gradients: Sequence[Gradient], variables: Sequence[tf.Variable]) -> Pairs:
    return [
        (gradient, unwrap(variable))
        for gradient, variable in zip(gradients, variables, strict=True)
    ]


@patch(
    "Keras 3 hides which all-reduces are of gradients, clips before it reduces, and accumulates "
    "in a replica's tf.cond.",
    targets={
        "keras.optimizers.Optimizer": [
            "_backend_apply_gradients",
            "_all_reduce_sum_gradients",
            "_clip_gradients",
            "_overwrite_variables_directly_with_gradients",
        ]
    },
)
def patch_keras_3_optimizers(patch: Patch) -> None:
    """Makes Keras 3 reduce gradients before it clips them.

    As in Keras 2, the reduction is told which variable each gradient belongs to.

    It also makes accumulation work under a strategy (keras-team/keras#20582).
    """
    cls = keras.optimizers.Optimizer
    original = cls._backend_apply_gradients
    plain_all_reduce = cls._all_reduce_sum_gradients
    plain_clip = cls._clip_gradients
    plain_overwrite = cls._overwrite_variables_directly_with_gradients

    def overwrite(
        self: keras.optimizers.Optimizer, grads: list[Gradient], variables: list[keras.Variable]
    ) -> object:
        if in_replica() and not is_given_reduced(self):
            grads = _with_global_new_values(grads, variables)
        return plain_overwrite(self, grads, variables)

    def clip_once(self: keras.optimizers.Optimizer, grads: list[Gradient]) -> list[Gradient]:
        return grads if isinstance(grads, Clipped) else plain_clip(self, grads)

    def all_reduce(self: keras.optimizers.Optimizer, grads_and_vars: Pairs) -> Pairs:
        if not is_ours(tf.distribute.get_strategy()) or tf.distribute.in_cross_replica_context():
            return plain_all_reduce(self, grads_and_vars)
        gradients, variables = zip(*grads_and_vars, strict=True)
        return list(zip(all_reduce_gradients(gradients, variables), variables, strict=True))

    def apply_gradients(
        self: keras.optimizers.Optimizer,
        grads: list[Gradient],
        trainable_variables: list[keras.Variable],
    ) -> None:
        strategy = tf.distribute.get_strategy()
        if not is_ours(strategy):
            original(self, grads, trainable_variables)
            return
        _check_overwriting(self)
        VariableInfo(unwrap(self._iterations)).counts_steps = True
        if self.gradient_accumulation_steps and accumulates_reduced(self, strategy):
            if is_given_reduced(self):
                reduced = grads
            else:
                reduced = all_reduce_gradients(grads, trainable_variables)
            with given_reduced(self):
                accumulate_in_keras(self, reduced, trainable_variables, _clip_reduced)
        elif self.gradient_accumulation_steps:
            accumulate_in_keras(self, grads, trainable_variables, _clip_reduced)
        else:
            _clip_reduced(
                self,
                grads,
                trainable_variables,
                lambda reduced: original(self, reduced, trainable_variables),
            )

    patch.set(cls, "_backend_apply_gradients", apply_gradients)
    patch.set(cls, "_all_reduce_sum_gradients", all_reduce)
    patch.set(cls, "_clip_gradients", clip_once)
    patch.set(cls, "_overwrite_variables_directly_with_gradients", overwrite)


def _with_global_new_values(
    gradients: Sequence[Gradient], variables: Sequence[keras.Variable]
) -> list[Gradient]:
    """Reduces the "gradients" that Keras assigns to their variables, such as float8 scales.

    This is a collective: every replica must call it.
    """
    gradients = list(gradients)
    indices = [
        index
        for index, variable in enumerate(variables)
        if getattr(variable, "overwrite_with_gradient", False) and gradients[index] is not None
    ]
    if not indices:
        return gradients
    if not runner_of(tf.distribute.get_strategy()).has_global_outputs:
        step_context().refuse_unless_for_replicas("each would compute its own float8 scales")
        return gradients
    # A partitioned step has divided each value into the replicas' terms.
    context = tf.distribute.get_replica_context()
    totals = context.all_reduce("SUM", [gradients[index] for index in indices])
    for index, total in zip(indices, totals, strict=True):
        gradients[index] = total
    return gradients


def _clip_reduced(
    optimizer: keras.optimizers.Optimizer,
    gradients: list[Gradient],
    variables: list[keras.Variable],
    step: Callable[[list[Gradient]], None],
) -> None:
    """Calls `step`, which clips and applies gradients; if the optimizer clips, reduces them first.

    Clipping is not linear: the sum of clipped gradients is not what one process would apply.
    """
    clips = any(
        getattr(optimizer, name, None) for name in ("clipnorm", "clipvalue", "global_clipnorm")
    )
    reduces_later = not is_given_reduced(optimizer) and not getattr(optimizer, "wants_local", False)
    if not clips or not reduces_later or tf.distribute.in_cross_replica_context():
        step(gradients)
        return
    reduced = reduce_for_clipping(optimizer, gradients, variables, optimizer._clip_gradients)
    with given_reduced(optimizer):
        step(reduced)


def _check_overwriting(optimizer: keras.optimizers.Optimizer) -> None:
    is_wanted = optimizer.use_ema and optimizer.ema_overwrite_frequency
    if is_wanted and not hasattr(optimizer, "_backend_maybe_overwrite_model_variables"):
        raise UnsupportedError(
            "Before version 3.16, Keras cannot overwrite weights with their average inside a "
            "strategy's step. Upgrade Keras, or pass ema_overwrite_frequency=None: `fit` then "
            "overwrites them when it ends.",
            ema_overwrite_frequency=optimizer.ema_overwrite_frequency,
        )
