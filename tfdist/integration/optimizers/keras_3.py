"""Gradients of several batches, for a single step."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import given_reduced, is_given_reduced
from tfdist.comm.process_group import is_ours
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.state.placement import ACCUMULATED, set_placement
from tfdist.step.runner import runner_of


def accumulate(
    gradients: list[Any], sums: list[tf.Variable], next_batch: Callable[[], tuple[Any, Any]], step: Callable[[list[Any]], None]
) -> None:
    """Adds gradients to sums, or takes a step with the means and begins anew; called in each replica.

    Each replica has its own copies of the sums. `next_batch` is called once, outside of the replicas, and returns whether a step is
    due, and of how many batches; `step` takes it in a replica, given the means over the batches.
    """
    set_placement(sums, ACCUMULATED)

    def add(values: list[Any]) -> None:
        for total, value in zip(sums, values, strict=True):
            total.assign_add(tf.cast(tf.convert_to_tensor(value), total.dtype))

    def finish(values: list[Any], batches: Any) -> None:
        means = [(tf.convert_to_tensor(v) + s) / tf.cast(batches, s.dtype) for s, v in zip(sums, values, strict=True)]
        step(means)
        for total in sums:
            total.assign(tf.zeros_like(total))

    # A condition around what replicas do together must be outside of them: each would wait for the others in its own branch.
    def choose(distribution: Any, values: list[Any]) -> None:
        # Some layers make NaN of no rows.
        values = runner_of(distribution).context.for_accumulation(values)
        is_last, batches = next_batch()
        each = distribution.extended.call_for_each_replica

        def take_step() -> Any:
            # Said once, not in each replica: they are threads, of which the last to leave would leave it as it found it.
            with runner_of(distribution).context.accumulated():
                return _nothing(each(finish, args=(values, batches)))

        tf.cond(is_last, take_step, lambda: _nothing(each(add, args=(values,))))

    tf.distribute.get_replica_context().merge_call(choose, args=(gradients,))


def patch_keras_3_optimizers() -> None:
    """Makes Keras 3's optimizers say which sums are gradients, clip these sums, and accumulate, under our strategy.

    Keras 2 sums gradients to their variables; Keras 3 sums them like anything else. To accumulate, it puts the condition of a step
    inside the replicas, which TensorFlow refuses (keras-team/keras#20582). Two methods are wrapped; they do as before under every
    other strategy.
    """
    cls = keras.optimizers.Optimizer
    original, plain_sum = cls._backend_apply_gradients, cls._all_reduce_sum_gradients

    def sum_to_variables(self: Any, grads_and_vars: Any) -> Any:
        if not is_ours(tf.distribute.get_strategy()) or tf.distribute.in_cross_replica_context():
            return plain_sum(self, grads_and_vars)
        gradients, variables = zip(*grads_and_vars, strict=True)
        return list(zip(all_reduce_gradients(gradients, variables), variables, strict=True))

    def apply_gradients(self: Any, grads: list[Any], trainable_variables: list[Any]) -> None:
        if not is_ours(tf.distribute.get_strategy()):
            original(self, grads, trainable_variables)
            return
        _check_overwriting(self)
        if self.gradient_accumulation_steps:
            _accumulate_in_keras(self, grads, trainable_variables)
        else:
            _clip_sums(self, grads, trainable_variables, lambda sums: original(self, sums, trainable_variables))

    cls._backend_apply_gradients, cls._all_reduce_sum_gradients = apply_gradients, sum_to_variables


def _clip_sums(optimizer: Any, gradients: list[Any], variables: list[Any], step: Callable[[list[Any]], None]) -> None:
    """Takes a step, which begins by clipping what it is given: the sums over all replicas, if there is something to clip."""
    clips = any(getattr(optimizer, name, None) for name in ("clipnorm", "clipvalue", "global_clipnorm"))
    sums_later = not is_given_reduced(optimizer) and not getattr(optimizer, "wants_local", False)
    if not clips or not sums_later or tf.distribute.in_cross_replica_context():
        step(gradients)
        return
    sums = all_reduce_gradients(gradients, variables)
    with given_reduced(optimizer):
        step(sums)


def _accumulate_in_keras(optimizer: Any, gradients: list[Any], variables: list[Any]) -> None:
    """What Keras's own method does, with Keras's own variables."""
    steps = optimizer.gradient_accumulation_steps

    def step(means: list[Any]) -> None:
        means = optimizer._clip_gradients(means)
        optimizer._apply_weight_decay(variables)
        optimizer._backend_update_step(means, variables, optimizer.learning_rate)

    sums = [optimizer._accumulated_gradients[optimizer._get_variable_index(variable)].value for variable in variables]
    accumulate(
        gradients,
        sums,
        lambda: ((optimizer._iterations + 1) % steps == 0, steps),
        lambda means: _clip_sums(optimizer, means, variables, step),
    )
    if optimizer.use_ema:
        optimizer._update_model_variables_moving_average(optimizer._trainable_variables)
        if optimizer.ema_overwrite_frequency:
            optimizer._backend_maybe_overwrite_model_variables(optimizer._trainable_variables)


def _check_overwriting(optimizer: Any) -> None:
    is_wanted = optimizer.use_ema and optimizer.ema_overwrite_frequency
    if is_wanted and not hasattr(optimizer, "_backend_maybe_overwrite_model_variables"):
        raise ValueError(
            "Before version 3.16, Keras cannot overwrite weights with their average inside of a strategy's step. Install a newer "
            "one, or use ema_overwrite_frequency=None, by which fit does so at its end. Received: "
            f"ema_overwrite_frequency={optimizer.ema_overwrite_frequency}."
        )


def _nothing(result: Any) -> Any:
    """The branches of a condition must return the same."""
    del result
    return tf.zeros([])
