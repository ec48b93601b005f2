"""Runs Lamb and LARS on variables whose rows are divided among the ranks.

Both optimizers scale an update by a trust ratio, which is a quotient of two norms. Those norms must
cover the rows of all ranks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.slots import index_of
from tfdist._compat.variables import first_copy, hide_batch_size, unwrap
from tfdist.step.components import Pairs

FullNorms: TypeAlias = Callable[[Sequence[tf.Tensor]], list[tf.Tensor]]
"""A collective that takes this rank's rows of some tensors, and returns the full tensors' norms."""


@contextlib.contextmanager
def lars_on_rows(
    optimizer: keras.optimizers.Optimizer, pairs: Pairs, full_norms: FullNorms
) -> Iterator[None]:
    """Gives `LARS` the full norms of weights and gradients, for the update in this context.

    This is a collective: every rank must enter it.
    """
    # Sparse gradients have no trust ratio.
    dense = [pair for pair in pairs if not isinstance(pair[0], tf.IndexedSlices)]
    tensors = []
    for gradient, variable in dense:
        tensors += [_read_rows(variable), gradient]
    norms = iter(full_norms(tensors))
    by_index = {index_of(optimizer, variable): (next(norms), next(norms)) for _, variable in dense}

    # Keras would track the dictionary.
    object.__setattr__(optimizer, "_full_norms", by_index)
    try:
        yield
    finally:
        object.__delattr__(optimizer, "_full_norms")


@contextlib.contextmanager
def lamb_on_rows(
    optimizer: keras.optimizers.Optimizer, pairs: Pairs, full_norms: FullNorms
) -> Iterator[None]:
    """Corrects the weights after a Lamb update that runs in this context.

    Keras computes the trust ratio from this rank's rows alone. So on exit, the new weights are
    computed again from the updated moments, with the norms of the full tensors. Only the first
    device's weights are corrected, since those are sent to the other ranks.

    This is a collective: every rank must enter it.
    """
    variables = [variable for _, variable in pairs]
    weights = [_read_rows(variable) for variable in variables]
    yield

    with tf.device(weights[0].device):
        step = tf.convert_to_tensor(optimizer.iterations) + 1
        rate = tf.convert_to_tensor(optimizer.learning_rate)
        updates = [_adam_update(optimizer, variable, step) for variable in variables]
    norms = full_norms([*weights, *updates])
    for index, variable in enumerate(variables):
        weight_norm = norms[index]
        update_norm = norms[len(variables) + index]
        copy = first_copy(variable)
        with tf.device(copy.device):
            ratio = tf.where((weight_norm > 0) & (update_norm > 0), weight_norm / update_norm, 1.0)
            factor = tf.cast(ratio, copy.dtype) * tf.cast(rate, copy.dtype)
            copy.assign(weights[index] - factor * updates[index], read_value=False)


def _adam_update(
    optimizer: keras.optimizers.Optimizer, variable: tf.Variable, step: tf.Tensor
) -> tf.Tensor:
    """Returns Lamb's direction from its updated moments."""
    index = index_of(optimizer, variable)
    step = tf.cast(step, variable.dtype)

    def unbiased(moment: keras.Variable, beta: float) -> tf.Tensor:
        return _read_rows(moment) / (1.0 - tf.pow(keras.ops.cast(beta, variable.dtype), step))

    mean = unbiased(optimizer._momentums[index], optimizer.beta_1)
    variance = unbiased(optimizer._velocities[index], optimizer.beta_2)
    return mean / (tf.sqrt(variance) + optimizer.epsilon)


def _read_rows(variable: tf.Variable) -> tf.Tensor:
    """Reads a variable that holds fewer rows than its static shape says."""
    copy = first_copy(unwrap(variable))
    with tf.device(copy.device):
        return hide_batch_size(copy.read_value())
