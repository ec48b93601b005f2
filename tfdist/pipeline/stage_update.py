"""Updates some of the stages with an optimizer that was built for the whole model."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Iterator, Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_reduced
from tfdist._compat.optimizers.capabilities import wants_local
from tfdist._compat.optimizers.nested import leaves, nested
from tfdist._compat.updates import (
    average_without_update,
    narrowed_attributes,
    rescale,
    without_loss_scale,
)
from tfdist._compat.variables import unwrap
from tfdist.compatibility import Feature
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.update_hook import hook_updates
from tfdist.pipeline.stage_exchange import ReplicaExchange
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.step.components import Pairs
from tfdist.step.features import optimizer_features
from tfdist.step.model_partition import is_tied
from tfdist.step.runner import runner_of

_MAX_REDUCTIONS = 1000  # of a stage's update


def update_stage(
    optimizer: keras.optimizers.Optimizer,
    pairs: Pairs,
    owners: StageRanks | None,
    stage: int | None,
) -> None:
    """Reduces and applies gradients, some of which may be None.

    `stage` is the first of the stages to update, or None for all.
    """
    variables = [variable for _, variable in pairs]
    step = runner_of(tf.distribute.get_strategy()).context.step
    # Other ranks wait for the gradient of a tied weight; the all-reduce would overwrite constant
    # zeros.
    if owners is not None:
        pairs = [
            (tf.minimum(tf.abs(unwrap(v)), 0) if g is None and is_tied(v) else g, v)
            for g, v in pairs
        ]
    pairs = [(gradient, variable) for gradient, variable in pairs if gradient is not None]
    with contextlib.ExitStack() as stack:
        if stage is not None:
            for inner in leaves(optimizer):
                stack.enter_context(_override(inner, narrowed_attributes(inner, variables)))
                if not pairs:
                    average_without_update(inner, variables)
        if owners is not None:
            _update_over_ranks(optimizer, pairs, owners)
        elif pairs:
            if step is not None and stage is not None:
                # Compression finds its residuals by this number, and a pipeline that fills or
                # drains updates only some stages.
                stack.enter_context(step.override(num_reductions=_MAX_REDUCTIONS * (stage + 1)))
            optimizer.apply_gradients(pairs)


def _update_over_ranks(
    optimizer: keras.optimizers.Optimizer, pairs: Pairs, owners: StageRanks
) -> None:
    runner = runner_of(tf.distribute.get_strategy())
    variables = [variable for _, variable in pairs]
    exchange = ReplicaExchange(runner, owners, variables)
    is_local = any(map(wants_local, nested(optimizer)))
    if not pairs and (
        is_local or {Feature.GLOBAL_CLIPPING, Feature.KFAC} & optimizer_features(optimizer).keys()
    ):
        message = (
            "With this optimizer, each rank of a pipeline needs a weight that has a gradient: "
            "change `balance`."
        )
        raise UnsupportedError(message, optimizer=type(optimizer).__name__, rank=runner.group.rank)
    if owners.is_sharded:
        hook_updates(optimizer, reduces_to_owners=False)
    with contextlib.ExitStack() as stack:
        stack.enter_context(_override(runner, {"stage": exchange}))
        for inner in leaves(optimizer):
            if getattr(inner, "global_clipnorm", None):
                stack.enter_context(_override(inner, _clipping(inner, exchange)))
        # Zero if this pipeline's data has ended.
        gradients = [
            runner.context.weighted(gradient, may_branch=False)[0] for gradient, _ in pairs
        ]
        in_local_step = runner.group.in_local_step
        if is_local:
            gradients = (
                _spread_overflow(optimizer, gradients, owners) if in_local_step else gradients
            )
            # Set this rank's share of the gradient noise that a callback may add.
            with runner.context.override_share(tf.constant(1 / exchange.size)):
                optimizer.apply_gradients(list(zip(gradients, variables, strict=True)))
            return
        if in_local_step:  # the sync policy may delay the gradients or add to them
            gradients = without_loss_scale(optimizer, gradients)
        totals = tf.distribute.get_replica_context().merge_call(
            lambda _: exchange.exchange(gradients)
        )
        totals = _spread_overflow(
            optimizer, rescale(optimizer, totals) if in_local_step else totals, owners
        )
        if pairs:
            apply_reduced(optimizer, totals, variables)


def _spread_overflow(
    optimizer: keras.optimizers.Optimizer, gradients: list[tf.Tensor], owners: StageRanks
) -> list[tf.Tensor]:
    """Makes the gradients NaN if any stage has overflowed, so that all stages skip the step.

    Without loss scaling, it does nothing.
    """
    if not hasattr(optimizer, "dynamic_growth_steps"):
        return gradients
    runner = runner_of(tf.distribute.get_strategy())
    context = tf.distribute.get_replica_context()
    own = tf.cast(
        ~tf.reduce_all([tf.reduce_all(tf.math.is_finite(gradient)) for gradient in gradients]),
        tf.float32,
    )
    if runner.group.in_local_step:
        flags = owners.along.all_gather(own[None], "tfdist.stage.flag")
    else:
        flags = context.all_reduce("SUM", own)
    factor = tf.where(tf.reduce_sum(flags) > 0, math.nan, 1.0)
    return [gradient * tf.cast(factor, gradient.dtype) for gradient in gradients]


def _clipping(inner: keras.optimizers.Optimizer, exchange: ReplicaExchange) -> dict[str, object]:
    """Returns attributes that make an optimizer clip by the norm of all stages."""

    def clip_pairs(pairs: Pairs) -> Pairs:  # as legacy optimizers do
        gradients, variables = zip(*pairs, strict=True)
        return list(zip(exchange.clip(gradients, inner.global_clipnorm), variables, strict=True))

    return {
        "_clip_gradients": functools.partial(exchange.clip, norm=inner.global_clipnorm),
        "_global_clipnorm_fn": clip_pairs,
    }


@contextlib.contextmanager
def _override(target: object, attributes: Mapping[str, object]) -> Iterator[None]:
    """Overrides attributes temporarily, without Keras's tracking."""
    before = {name: value for name, value in vars(target).items() if name in attributes}
    vars(target).update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            del vars(target)[name]
        vars(target).update(before)
