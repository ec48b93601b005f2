"""Gradient accumulation under a strategy, and patches of Keras 3's optimizers."""

from __future__ import annotations

from collections.abc import Callable

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import given_reduced, is_given_reduced
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import is_ours
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.state.placement import ACCUMULATED, set_placement
from tfdist.step.components import Pairs
from tfdist.step.runner import runner_of


def accumulate(
    gradients: list[Gradient],
    sums: list[tf.Variable],
    next_batch: Callable[[], tuple[tf.Tensor, tf.Tensor]],
    step: Callable[[list[Gradient]], None],
) -> None:
    """Accumulates gradients in each replica's copy of `sums`, or steps with their means and resets them; called in each replica.

    `next_batch` is called once, across replicas, and returns whether a step is due and of how many batches.
    """
    set_placement(sums, ACCUMULATED)

    def add(values: list[Gradient]) -> None:
        for total, value in zip(sums, values, strict=True):
            total.assign_add(tf.cast(tf.convert_to_tensor(value), total.dtype))

    def finish(values: list[Gradient], batches: tf.Tensor) -> None:
        means = [(tf.convert_to_tensor(v) + s) / tf.cast(batches, s.dtype) for s, v in zip(sums, values, strict=True)]
        step(means)
        for total in sums:
            total.assign(tf.zeros_like(total))

    # A tf.cond around a collective must be outside of the replicas: each would wait for the others in its own branch.
    def choose(distribution: tf.distribute.Strategy, values: list[Gradient]) -> None:
        values = runner_of(distribution).context.for_accumulation(values)  # some layers give NaN on an empty shard
        is_last, batches = next_batch()
        each = distribution.extended.call_for_each_replica

        def take_step() -> tf.Tensor:
            # Entered once, not per replica: the last thread to leave would restore the flag that another had set.
            with runner_of(distribution).context.accumulated():
                each(finish, args=(values, batches))
            return tf.zeros([])  # both branches must return the same structure

        def skip_step() -> tf.Tensor:
            each(add, args=(values,))
            return tf.zeros([])

        tf.cond(is_last, take_step, skip_step)

    tf.distribute.get_replica_context().merge_call(choose, args=(gradients,))


@patch("Keras 3 hides which all-reduces are of gradients, clips before it reduces, and accumulates in a replica's tf.cond.")
def patch_keras_3_optimizers(patch: Patch) -> None:
    """Reduces gradients to their variables, as Keras 2 does, clips them afterwards, and accumulates (keras-team/keras#20582)."""
    cls = keras.optimizers.Optimizer
    original, plain_all_reduce = cls._backend_apply_gradients, cls._all_reduce_sum_gradients

    def all_reduce(self: keras.optimizers.Optimizer, grads_and_vars: Pairs) -> Pairs:
        if not is_ours(tf.distribute.get_strategy()) or tf.distribute.in_cross_replica_context():
            return plain_all_reduce(self, grads_and_vars)
        gradients, variables = zip(*grads_and_vars, strict=True)
        return list(zip(all_reduce_gradients(gradients, variables), variables, strict=True))

    def apply_gradients(self: keras.optimizers.Optimizer, grads: list[Gradient], trainable_variables: list[keras.Variable]) -> None:
        if not is_ours(tf.distribute.get_strategy()):
            original(self, grads, trainable_variables)
            return
        _check_overwriting(self)
        if self.gradient_accumulation_steps:
            _accumulate_in_keras(self, grads, trainable_variables)
        else:
            _clip_reduced(self, grads, trainable_variables, lambda sums: original(self, sums, trainable_variables))

    patch.set(cls, "_backend_apply_gradients", apply_gradients)
    patch.set(cls, "_all_reduce_sum_gradients", all_reduce)


def _clip_reduced(
    optimizer: keras.optimizers.Optimizer,
    gradients: list[Gradient],
    variables: list[keras.Variable],
    step: Callable[[list[Gradient]], None],
) -> None:
    """Runs a step that starts by clipping; if the optimizer clips, the gradients are all-reduced first."""
    clips = any(getattr(optimizer, name, None) for name in ("clipnorm", "clipvalue", "global_clipnorm"))
    reduces_later = not is_given_reduced(optimizer) and not getattr(optimizer, "wants_local", False)
    if not clips or not reduces_later or tf.distribute.in_cross_replica_context():
        step(gradients)
        return
    sums = all_reduce_gradients(gradients, variables)
    with given_reduced(optimizer):
        step(sums)


def _accumulate_in_keras(optimizer: keras.optimizers.Optimizer, gradients: list[Gradient], variables: list[keras.Variable]) -> None:
    """Keras's own accumulation, on Keras's own variables."""
    steps = optimizer.gradient_accumulation_steps

    def step(means: list[Gradient]) -> None:
        means = optimizer._clip_gradients(means)
        optimizer._apply_weight_decay(variables)
        optimizer._backend_update_step(means, variables, optimizer.learning_rate)

    sums = [optimizer._accumulated_gradients[optimizer._get_variable_index(variable)].value for variable in variables]
    accumulate(
        gradients,
        sums,
        lambda: ((optimizer._iterations + 1) % steps == 0, steps),
        lambda means: _clip_reduced(optimizer, means, variables, step),
    )
    if optimizer.use_ema:
        optimizer._update_model_variables_moving_average(optimizer._trainable_variables)
        if optimizer.ema_overwrite_frequency:
            optimizer._backend_maybe_overwrite_model_variables(optimizer._trainable_variables)


def _check_overwriting(optimizer: keras.optimizers.Optimizer) -> None:
    is_wanted = optimizer.use_ema and optimizer.ema_overwrite_frequency
    if is_wanted and not hasattr(optimizer, "_backend_maybe_overwrite_model_variables"):
        raise UnsupportedError(
            "Before version 3.16, Keras cannot overwrite weights with their average inside a strategy's step. Upgrade Keras, or "
            "pass ema_overwrite_frequency=None, with which `fit` does so at its end.",
            ema_overwrite_frequency=optimizer.ema_overwrite_frequency,
        )
