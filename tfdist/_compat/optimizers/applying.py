"""Builds optimizers and applies local or reduced gradients, on Keras 2 and Keras 3."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.lazy_slots import allocate_slots

Gradients = list[tf.Tensor]
Variables = list[tf.Variable]
_ALL_REDUCE = "_all_reduce_sum_gradients"


def deserialize(
    config: object, custom_objects: Mapping[str, object] | None = None
) -> keras.optimizers.Optimizer:
    """Creates an optimizer from its config; an optimizer is returned as it is."""
    if isinstance(config, dict):
        return keras.optimizers.deserialize(config, custom_objects=custom_objects)
    return config


def build(optimizer: keras.optimizers.Optimizer, variables: Variables) -> None:
    """Creates an optimizer's state for some variables."""
    if not hasattr(optimizer, "build"):
        optimizer._create_all_weights(variables)  # a legacy optimizer of Keras 2
    elif not (KERAS_3 and optimizer.built):
        optimizer.build(variables)
    else:
        allocate_slots(optimizer, variables)


def build_as_in_update(optimizer: keras.optimizers.Optimizer, variables: Variables) -> None:
    """Creates an optimizer's state with the names that its first update would give it."""
    if not hasattr(optimizer, "build"):  # A legacy optimizer of Keras 2 adds slots at any time.
        build(getattr(optimizer, "inner_optimizer", optimizer), variables)
    elif not KERAS_3:
        with tf.name_scope(getattr(optimizer, "name", None) or "optimizer"):
            optimizer.build(variables)
    elif not optimizer.built:
        with keras.name_scope(optimizer.name, caller=optimizer):
            optimizer.build(variables)
        optimizer.built = True


def builds_once() -> bool:
    """Returns whether optimizers have a `built` flag; Keras 2 builds them before every update."""
    return bool(KERAS_3)


def is_built(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether an optimizer has created its state."""
    return bool(optimizer.built if KERAS_3 else getattr(optimizer, "_built", False))


def recreate_variables(
    optimizer: keras.optimizers.Optimizer, strategy: tf.distribute.Strategy
) -> None:
    """Creates the counter and the rate of an unbuilt optimizer again, under a strategy.

    With Keras 2 it does nothing, since a strategy can update those variables as they are.
    """
    if KERAS_3:
        with strategy.scope():
            for variable in optimizer._variables:
                variable._initialize(variable.numpy())


def apply_local(
    optimizer: keras.optimizers.Optimizer, gradients: Gradients, variables: Variables
) -> None:
    """Applies the gradients of one replica, which the optimizer reduces itself."""
    if KERAS_3:
        optimizer.apply(gradients, variables)
    else:
        optimizer.apply_gradients(list(zip(gradients, variables, strict=True)))


def apply_reduced(
    optimizer: keras.optimizers.Optimizer, reduced: Gradients, variables: Variables
) -> None:
    """Applies gradients that are already reduced over all replicas."""
    pairs = list(zip(reduced, variables, strict=True))
    if hasattr(optimizer, "apply_reduced"):
        optimizer.apply_reduced(reduced, variables)
    elif KERAS_3:
        with given_reduced(optimizer):
            optimizer.apply(reduced, variables)
    elif hasattr(optimizer, "aggregate_gradients"):
        optimizer.apply_gradients(pairs, skip_gradients_aggregation=True)
    else:
        optimizer.apply_gradients(pairs, experimental_aggregate_gradients=False)


@contextlib.contextmanager
def given_reduced(optimizer: keras.optimizers.Optimizer) -> Iterator[None]:
    """Makes a Keras 3 optimizer skip its all-reduce.

    The optimizer has no argument for that, so its all-reduce method is replaced within this
    context. Replicas run interleaved, so whichever replica leaves the context last restores the
    method.
    """
    before = vars(optimizer).get(_ALL_REDUCE)  # that of a sharded optimizer, or another replica's
    skip = before if isinstance(before, _SkipAllReduce) else _SkipAllReduce(before)
    object.__setattr__(optimizer, _ALL_REDUCE, skip)
    skip.replicas += 1
    try:
        yield
    finally:
        skip.replicas -= 1
        if not skip.replicas and skip.shadowed is None:
            object.__delattr__(optimizer, _ALL_REDUCE)
        elif not skip.replicas:
            object.__setattr__(optimizer, _ALL_REDUCE, skip.shadowed)


def is_given_reduced(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether a wrapper is passing reduced gradients to a Keras 3 optimizer."""
    return isinstance(vars(optimizer).get(_ALL_REDUCE), _SkipAllReduce)


@dataclasses.dataclass(eq=False)
class _SkipAllReduce:
    shadowed: object
    replicas: int = 0

    def __call__(self, grads_and_vars: object) -> object:
        return grads_and_vars
