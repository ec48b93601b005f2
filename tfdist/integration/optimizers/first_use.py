"""Builds the optimizers of a custom step when it first uses them, as Keras 3 does in one process.

Under a strategy, Keras builds the compiled optimizer before the step. But a custom step may never
use that one, or may also train variables that the model does not own.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import is_ours
from tfdist.integration.optimizers.adoption import adopt
from tfdist.step.runner import runner_of

# The variables for which Keras would have built each optimizer.
_postponed: weakref.WeakKeyDictionary[object, list[keras.Variable]] = weakref.WeakKeyDictionary()
# A step has read their state before it existed, which only TensorFlow's second trace repairs.
_read_early: weakref.WeakSet[object] = weakref.WeakSet()


def builds_on_first_use(
    optimizer: keras.optimizers.Optimizer, strategy: tf.distribute.Strategy
) -> bool:
    """Returns whether an optimizer is unbuilt, and nothing needs its state before its update."""
    if optimizer is None or optimizer.built or optimizer in _read_early or not is_ours(strategy):
        return False
    # Until it is built, `scale_loss` multiplies by a constant.
    if any(isinstance(inner, keras.optimizers.LossScaleOptimizer) for inner in nested(optimizer)):
        return False
    return _may_postpone(strategy)


def _may_postpone(strategy: tf.distribute.Strategy) -> bool:
    # Sharding and the like place or copy optimizer state before the first step.
    runner = runner_of(strategy)
    return not runner.features and not runner.options.pipelined


@contextlib.contextmanager
def postponing_optimizer(model: keras.Model) -> Iterator[None]:
    """Hides from Keras that the compiled optimizer of a custom step is not built."""
    optimizer = getattr(model, "optimizer", None)
    is_custom = type(model).train_step is not keras.Model.train_step
    if not (is_custom and builds_on_first_use(optimizer, model.distribute_strategy)):
        yield
        return
    model.optimizer.built = True
    try:
        yield
    finally:
        model.optimizer.built = False
    _postponed[optimizer] = list(model.trainable_variables)


def noting_reads(variables: property) -> property:
    """Wraps `Optimizer.variables`, since a step that reads it is a use of the optimizer too."""

    def read(optimizer: keras.optimizers.Optimizer) -> list[keras.Variable]:
        if not tf.executing_eagerly() and not optimizer.built:
            strategy = tf.distribute.get_strategy()
            if optimizer in _postponed and is_ours(strategy):
                build_in_step(optimizer, [], strategy)
            else:
                _read_early.add(optimizer)
        return variables.__get__(optimizer)

    return variables.getter(read)


def build_if_read_early(
    optimizer: keras.optimizers.Optimizer, variables: Sequence[keras.Variable]
) -> None:
    """Builds an optimizer whose state a step has already read, so that the step is traced again."""
    if optimizer.built or optimizer not in _read_early or not variables:
        return
    # If TensorFlow cannot lift an initializer out of a graph, the first step runs the first trace.
    with tf.init_scope(), keras.name_scope(optimizer.name, caller=optimizer):
        optimizer.build(variables)
    optimizer.built = True


def building_to_load(load: Callable[..., None]) -> Callable[..., None]:
    """Wraps `load_own_variables`, by which a callback may restore slots before the first step."""

    @functools.wraps(load)
    def run(optimizer: keras.optimizers.Optimizer, store: Mapping[str, object]) -> None:
        if len(store.keys()) > len(optimizer.variables):
            _build_postponed(optimizer)
        load(optimizer, store)

    return run


def building_to_set(set_weights: Callable[..., None]) -> Callable[..., None]:
    """Wraps `set_weights`, which refuses an optimizer that is not built."""

    @functools.wraps(set_weights)
    def run(optimizer: keras.optimizers.Optimizer, weights: Sequence[object]) -> None:
        _build_postponed(optimizer)
        set_weights(optimizer, weights)

    return run


def build_if_any_rank_has(model: keras.Model) -> None:
    """Builds a custom step's optimizer if a callback has restored its state on another rank.

    This is a collective: every rank must call it.
    """
    strategy = model.distribute_strategy
    is_custom = type(model).train_step is not keras.Model.train_step
    if not (is_custom and strategy.topology.size > 1 and _may_postpone(strategy)):
        return
    optimizer = getattr(model, "optimizer", None)
    is_built = np.array([getattr(optimizer, "built", False)], np.int64)
    if runner_of(strategy).group.all_gather_stacked(is_built, "compare optimizers").any():
        _build_postponed(optimizer)


def _build_postponed(optimizer: keras.optimizers.Optimizer) -> None:
    if optimizer in _postponed and not optimizer.built:
        strategy = optimizer._distribution_strategy
        if is_ours(strategy):
            build_in_step(optimizer, [], strategy)


def build_in_step(
    optimizer: keras.optimizers.Optimizer,
    variables: Sequence[keras.Variable],
    strategy: tf.distribute.Strategy,
) -> None:
    """Builds an optimizer that a step is about to apply to some variables.

    The compiled one also gets all of the model's, for which Keras builds it when it loads a file.
    """
    expected = [*_postponed.pop(optimizer, []), *variables]
    distinct = list({id(unwrap(variable)): variable for variable in expected}.values())

    def build() -> None:
        adopt(optimizer, strategy)
        with strategy.scope(), keras.name_scope(optimizer.name, caller=optimizer):
            optimizer.build(distinct)
        optimizer.built = True

    # A `tf.function` that creates variables is traced twice, but it does not see another thread's.
    if distinct:
        with ThreadPoolExecutor(1, "tfdist-build") as thread:
            thread.submit(build).result()
