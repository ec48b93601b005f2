"""Optimizer updates outside of distributed steps, which each rank applies on its own."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import tensorflow as tf
from tensorflow.python.saved_model.save_context import in_save_context

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import build_as_in_update, builds_once
from tfdist._compat.optimizers.interception import Update
from tfdist._compat.optimizers.lazy_slots import allocate_slots
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import optimizer_variables, unwrap
from tfdist.attached import Field, Record
from tfdist.comm.process_group import group_of, is_ours
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError, UsageError
from tfdist.integration.optimizers.adoption import adopt
from tfdist.integration.optimizers.first_use import build_on_first_use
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


class OptimizerInfo(Record):
    """Whether an optimizer was first used in a distributed step; None if it is unused."""

    is_in_step = Field[bool | None](None)


def apply_anywhere(update: Update, gradients: Sequence[Gradient]) -> object:
    """Applies gradients, inside or outside of a distributed step.

    Outside of a step, the optimizer runs with the strategy hidden. It updates the copy of each
    variable on the first device, and the result is then copied to the other devices.
    """
    optimizer, variables = update.optimizer, update.variables
    strategy = tf.distribute.get_strategy()
    if not tf.distribute.has_strategy():
        strategy = getattr(optimizer, "_distribution_strategy", None)
    if not is_ours(strategy) or is_on_primary():
        return update.apply(gradients)
    if not is_outside_step(strategy):
        _check_replica_state(optimizer, strategy, is_in_step=True)
        build_on_first_use(optimizer, variables, strategy)
        return update.apply(gradients)

    _check_supported(optimizer)
    _check_replica_state(optimizer, strategy, is_in_step=False)
    with on_primary():
        if variables:
            with tf.init_scope(), strategy.scope():
                _build(optimizer, variables, strategy)
        weights = _distributed(variables)
        state = _distributed(optimizer_variables(optimizer))
        name = type(optimizer).__name__
        initial_values = runner_of(strategy).initial_values
        is_in_loop = _is_in_loop()

        def begin() -> None:
            _check_unsharded(name, [*weights, *state])
            initial_values.undistributed.record(weights, is_in_loop=is_in_loop)
            initial_values.assignments.record_update(weights)

        if not in_save_context():
            before_each_call(begin)
        with default_strategy():
            result = update.apply(gradients)
        # Fused kernels write to handles, which `on_primary` does not see.
        mirror([*weights, *state])
    # A traced function has no such hook after its call, so ranks compare what it started from.
    initial_values.assignments.record_update(weights)
    return result


def _build(
    optimizer: keras.optimizers.Optimizer,
    variables: list[tf.Variable],
    strategy: tf.distribute.Strategy,
) -> None:
    """Creates an optimizer's state under the strategy, so that `fit` can continue with it."""
    if builds_once() and not optimizer.built:
        adopt(optimizer, strategy)
    build_as_in_update(optimizer, variables)
    allocate_slots(optimizer, variables)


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


def _is_in_loop() -> bool:
    """Returns whether the body of a loop is being traced, or a function that it calls."""
    graph = tf.compat.v1.get_default_graph()
    while graph.building_function:
        # AutoGraph turns a loop over a dataset into `Dataset.scan`.
        if type(graph).__name__ == "WhileBodyFuncGraph" or graph.name.startswith("Dataset_"):
            return True
        graph = graph.outer_graph
    return False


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
    """Refuses an optimizer that keeps gradients, if it is used both in and outside of steps.

    Accumulation, for example, keeps gradients for a later update. Inside a step each replica keeps
    only its own term of their sum, but outside each replica would keep the full sum.
    """
    if not group_of(strategy).global_world.has_other_replicas:
        return
    for inner in nested(optimizer):
        accumulates = getattr(inner, "gradient_accumulation_steps", None)
        if not accumulates and not getattr(inner, "wants_local", False):
            continue
        info = OptimizerInfo(inner)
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
