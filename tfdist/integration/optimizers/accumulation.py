"""Gradient accumulation under a strategy."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import after_batch, count_replaced_update
from tfdist._compat.optimizers.applying import given_reduced, is_given_reduced
from tfdist.comm.process_group import is_ours
from tfdist.comm.tensors import Gradient
from tfdist.state.placement import ACCUMULATED, set_placement
from tfdist.state.training_state import reduces_every_batch
from tfdist.step.runner import runner_of

UpdateCheck = Callable[[list[Gradient], list[tf.Variable], Callable[[list[Gradient]], None]], None]
"""A function `check(gradients, variables, step)`, which is called in each replica.

It reduces the gradients, and then either calls `step` with them or skips the step.
"""
_check: contextvars.ContextVar[UpdateCheck | None] = contextvars.ContextVar(
    "tfdist_update_check", default=None
)


@contextlib.contextmanager
def checking_updates(check: UpdateCheck) -> Iterator[None]:
    """Passes this replica's accumulated gradients through `check` while the context is open."""
    token = _check.set(check)
    try:
        yield
    finally:
        _check.reset(token)


def accumulates_reduced(
    optimizer: keras.optimizers.Optimizer, strategy: tf.distribute.Strategy
) -> bool:
    """Returns whether each batch's gradients must be all-reduced before they are accumulated.

    An elastic job, for example, requires that.
    """
    if not is_ours(strategy):
        return False
    runner = runner_of(strategy)
    return reduces_every_batch(optimizer, runner.group, has_local_steps=runner.sync.has_local_steps)


def accumulate(
    gradients: list[Gradient],
    variables: list[tf.Variable],
    accumulators: list[tf.Variable],
    next_batch: Callable[[], tuple[tf.Tensor, tf.Tensor]],
    step: Callable[[list[Gradient], bool], None],
    *,
    are_reduced: bool = False,
) -> None:
    """Accumulates gradients, or steps with their means and resets the `accumulators`.

    Every replica must call it.

    `next_batch()` is called once, in cross-replica context. It returns whether a step is due, and
    the number of batches that the step covers. If the gradients `are_reduced`, the accumulators
    stay equal on all replicas. `step` receives the means, and whether they are already reduced.
    """
    check = _check.get()
    if not are_reduced:
        set_placement(accumulators, ACCUMULATED)

    def add(values: list[Gradient]) -> None:
        for total, value in zip(accumulators, values, strict=True):
            total.assign_add(tf.cast(tf.convert_to_tensor(value), total.dtype))

    def finish(values: list[Gradient], batches: tf.Tensor) -> None:
        means = [
            (tf.convert_to_tensor(value) + total) / tf.cast(batches, total.dtype)
            for total, value in zip(accumulators, values, strict=True)
        ]
        if check is None:
            step(means, are_reduced)
        else:
            check(means, variables, lambda reduced: step(reduced, True))
        for total in accumulators:
            total.assign(tf.zeros_like(total))

    # A tf.cond around a collective must be outside of the replicas: each would wait for the others
    # in its own branch.
    def choose(distribution: tf.distribute.Strategy, values: list[Gradient]) -> None:
        if not are_reduced:
            # Some layers give NaN on an empty shard.
            values = runner_of(distribution).context.for_accumulation(values)
        with after_batch(values):
            is_last, batches = next_batch()
        call_replicas = distribution.extended.call_for_each_replica

        def take_step() -> tf.Tensor:
            # Entered once, not per replica: the last thread to leave would restore the flag that
            # another had set.
            with runner_of(distribution).context.accumulated():
                call_replicas(finish, args=(values, batches))
            return tf.zeros([])  # both branches must return the same structure

        def skip_step() -> tf.Tensor:
            call_replicas(add, args=(values,))
            return tf.zeros([])

        tf.cond(is_last, take_step, skip_step)

    tf.distribute.get_replica_context().merge_call(choose, args=(gradients,))


def accumulate_in_keras(
    optimizer: keras.optimizers.Optimizer,
    gradients: list[Gradient],
    variables: list[keras.Variable],
    before: Callable[..., None],
) -> None:
    """Runs Keras's own accumulation, on Keras's own variables.

    When an update is due, `before(optimizer, means, variables, step)` is called. It must call
    `step` with the mean gradients, which it may reduce first.
    """
    steps = optimizer.gradient_accumulation_steps

    def step(means: list[Gradient]) -> None:
        means = optimizer._clip_gradients(means)
        optimizer._apply_weight_decay(variables)
        optimizer._backend_update_step(means, variables, optimizer.learning_rate)

    def update(means: list[Gradient], are_reduced: bool) -> None:
        with given_reduced(optimizer) if are_reduced else contextlib.nullcontext():
            before(optimizer, means, variables, step)

    accumulators = [
        optimizer._accumulated_gradients[optimizer._get_variable_index(variable)].value
        for variable in variables
    ]
    strategy = tf.distribute.get_strategy()
    accumulate(
        gradients,
        variables,
        accumulators,
        lambda: ((optimizer._iterations + 1) % steps == 0, steps),
        update,
        are_reduced=is_given_reduced(optimizer) and accumulates_reduced(optimizer, strategy),
    )
    if optimizer.use_ema:
        optimizer._update_model_variables_moving_average(optimizer._trainable_variables)
        if optimizer.ema_overwrite_frequency:
            optimizer._backend_maybe_overwrite_model_variables(optimizer._trainable_variables)
    count_replaced_update(optimizer)
