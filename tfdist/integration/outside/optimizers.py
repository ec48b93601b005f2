"""Optimizer updates outside of distributed steps, which each rank applies on its own."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence

import tensorflow as tf
from tensorflow.python.saved_model.save_context import in_save_context

from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import optimizer_variables, unwrap
from tfdist.attached import Field, Record
from tfdist.comm.process_group import group_of, is_ours
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError, UsageError
from tfdist.integration.optimizers.adoption import adopt
from tfdist.integration.optimizers.first_use import (
    build_if_read_early,
    build_in_step,
    builds_on_first_use,
)
from tfdist.integration.outside.primary import (
    before_each_call,
    default_strategy,
    is_on_primary,
    is_outside_step,
    mirror,
    on_primary,
)
from tfdist.state.placement import Owned, placement_of
from tfdist.step.global_batch.mesh import variable_of
from tfdist.step.runner import runner_of


class _OptimizerInfo(Record):
    """Whether an optimizer was first used in a distributed step; None if it is unused."""

    is_in_step = Field[bool | None](None)


@patch(
    "In a strategy's scope, Keras's optimizers work only inside of replicas.",
    targets={
        "keras.optimizers.Optimizer": ["apply", "apply_gradients"],
        "keras.optimizers.LossScaleOptimizer": ["apply"],
        "keras.optimizers.legacy.Optimizer": ["apply_gradients"],
        "keras.src.mixed_precision.loss_scale_optimizer.LossScaleOptimizer": ["apply_gradients"],
        "keras.src.mixed_precision.loss_scale_optimizer.LossScaleOptimizerV3": ["apply_gradients"],
    },
)
def patch_undistributed_updates(patch: Patch) -> None:
    """Lets Keras's optimizers apply gradients outside of steps."""
    if KERAS_3:
        name = "apply"
        classes = [keras.optimizers.Optimizer, keras.optimizers.LossScaleOptimizer]
    else:
        name = "apply_gradients"
        scaling = keras_module("src.mixed_precision.loss_scale_optimizer")
        classes = [
            keras.optimizers.Optimizer,
            keras.optimizers.legacy.Optimizer,
            scaling.LossScaleOptimizer,
            scaling.LossScaleOptimizerV3,
        ]
    for cls in classes:
        patch.set(cls, name, allow_outside_steps(getattr(cls, name)))


def allow_outside_steps(method: Callable[..., object]) -> Callable[..., object]:
    """Decorates an optimizer's `apply` or `apply_gradients`, so that it works outside of steps."""

    def apply(
        self: keras.optimizers.Optimizer,
        grads: Sequence[Gradient],
        trainable_variables: Iterable[tf.Variable] | None = None,
    ) -> object:
        if trainable_variables is None:
            return _update(self, self._trainable_variables, lambda: method(self, grads))
        variables = list(trainable_variables)
        return _update(self, variables, lambda: method(self, grads, variables))

    def apply_gradients(
        self: keras.optimizers.Optimizer,
        grads_and_vars: Iterable[tuple[Gradient, tf.Variable]],
        *args: object,
        **kwargs: object,
    ) -> object:
        pairs = list(grads_and_vars)
        variables = [variable for _, variable in pairs]
        return _update(self, variables, lambda: method(self, pairs, *args, **kwargs))

    wrapper: Callable[..., object] = apply_gradients
    if method.__name__ == "apply":
        wrapper = apply
    # This attribute makes AutoGraph skip the wrapper, yet still convert a custom `update_step`.
    vars(wrapper)["autograph_info__"] = None
    return functools.wraps(method)(wrapper)


def _update(
    optimizer: keras.optimizers.Optimizer,
    variables: list[tf.Variable],
    apply: Callable[[], object],
) -> object:
    """Calls `apply`; outside of a step, on primary copies and with the strategy hidden."""
    strategy = tf.distribute.get_strategy()
    if not tf.distribute.has_strategy():
        strategy = getattr(optimizer, "_distribution_strategy", None)
    if not is_ours(strategy) or is_on_primary():
        return apply()
    if not is_outside_step(strategy):
        _check_replica_state(optimizer, strategy, is_in_step=True)
        if KERAS_3 and builds_on_first_use(optimizer, strategy):
            build_in_step(optimizer, variables, strategy)
        elif KERAS_3:
            build_if_read_early(optimizer, variables)
        return apply()

    _check_supported(optimizer)
    _check_replica_state(optimizer, strategy, is_in_step=False)
    with on_primary():
        if variables:
            with tf.init_scope(), strategy.scope():
                _build(optimizer, variables, strategy)
        weights = _distributed(variables)
        state = _distributed(optimizer_variables(optimizer))
        name = type(optimizer).__name__

        def begin() -> None:
            _check_unsharded(name, [*weights, *state])
            runner_of(strategy).initial_values.undistributed.record(weights)

        if not in_save_context():
            before_each_call(begin)
        with default_strategy():
            result = apply()
        # Fused kernels write to handles, which `on_primary` does not see.
        mirror([*weights, *state])
    return result


def _build(
    optimizer: keras.optimizers.Optimizer,
    variables: list[tf.Variable],
    strategy: tf.distribute.Strategy,
) -> None:
    """Creates an optimizer's state under the strategy, so that `fit` can continue with it."""
    if not hasattr(optimizer, "build"):  # A legacy optimizer of Keras 2 adds slots at any time.
        build(getattr(optimizer, "inner_optimizer", optimizer), variables)
    elif KERAS_3 and not optimizer.built:
        adopt(optimizer, strategy)
        with keras.name_scope(optimizer.name, caller=optimizer):
            optimizer.build(variables)
        optimizer.built = True
    elif not KERAS_3:
        with tf.name_scope(getattr(optimizer, "name", None) or "optimizer"):
            optimizer.build(variables)


def _distributed(variables: Iterable[tf.Variable]) -> list[tf.Variable]:
    """Returns the distributed variables of a list, without those that predate the strategy."""
    distributed = []
    for variable in map(unwrap, variables):
        if not isinstance(variable, tf.distribute.DistributedValues):
            # `GradientTape.watched_variables` returns copies.
            variable = variable_of(variable.handle)
        if variable is not None:
            distributed.append(variable)
    return distributed


def _check_supported(optimizer: keras.optimizers.Optimizer) -> None:
    for inner in nested(optimizer):
        if getattr(inner, "sees_layers", False):
            raise UnsupportedError(
                "Under a strategy, this optimizer collects its statistics within distributed "
                "steps only. Train with `fit`, or use another optimizer here.",
                optimizer=type(inner).__name__,
            )


def _check_replica_state(
    optimizer: keras.optimizers.Optimizer, strategy: tf.distribute.Strategy, *, is_in_step: bool
) -> None:
    """Refuses an optimizer that holds back gradients both inside and outside of steps.

    Inside, each replica holds one term of their sum; outside, each would hold the full sum.
    """
    if not group_of(strategy).global_world.has_other_replicas:
        return
    for inner in nested(optimizer):
        accumulates = getattr(inner, "gradient_accumulation_steps", None)
        if not accumulates and not getattr(inner, "wants_local", False):
            continue
        info = _OptimizerInfo(inner)
        if info.is_in_step is None:
            info.is_in_step = is_in_step
        if info.is_in_step != is_in_step:
            raise UsageError(
                "This optimizer accumulates gradients on each replica, so it cannot serve both "
                "distributed steps and an undistributed loop. Decorate the loop's step with "
                "@tfdist.data_parallel, or give it an optimizer of its own.",
                optimizer=type(inner).__name__,
            )


def _check_unsharded(optimizer_name: str, variables: Iterable[tf.Variable]) -> None:
    for variable in variables:
        if isinstance(placement_of(variable), Owned):
            raise UsageError(
                "This update needs state that `shard_optimizer` or a pipeline has divided among "
                "the ranks. Apply it after `fit`, which gathers the state when it ends. With "
                "`shard_optimizer`, an optimizer other than the compiled one works at any time.",
                optimizer=optimizer_name,
                variable=variable.name,
            )
