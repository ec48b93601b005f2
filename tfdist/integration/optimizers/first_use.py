"""Builds each optimizer of a custom step on first use, as Keras 3 does in one process.

Under a strategy, Keras builds the compiled optimizer before the step. But a custom step may never
use the compiled optimizer, or may also train variables that the model does not own.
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
from tfdist._compat.optimizers.applying import build_as_in_update, builds_once
from tfdist._compat.optimizers.capabilities import wants_local
from tfdist._compat.optimizers.lazy_slots import (
    allocate_slots,
    allocating_only,
    count_slots,
    listing,
)
from tfdist._compat.optimizers.nested import inside, nested
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import is_ours
from tfdist.errors import InvalidArgumentError
from tfdist.graph.user_code import is_library_module
from tfdist.integration.optimizers.adoption import adopt
from tfdist.step.runner import runner_of

# The variables for which Keras would have built each optimizer.
_postponed: weakref.WeakKeyDictionary[object, list[keras.Variable]] = weakref.WeakKeyDictionary()
# A step has read their state before it existed, which only TensorFlow's second trace repairs.
_read_early: weakref.WeakSet[object] = weakref.WeakSet()
# What `set_weights` got before the step had shown which variables it trains.
_awaiting_slots: weakref.WeakKeyDictionary[object, list[np.ndarray]] = weakref.WeakKeyDictionary()


def build_on_first_use(
    optimizer: keras.optimizers.Optimizer,
    variables: Sequence[keras.Variable],
    strategy: tf.distribute.Strategy,
) -> None:
    """Creates the state that an optimizer lacks, when a step is about to apply it to variables."""
    if not builds_once():
        return
    if _may_wait_for_step(optimizer, strategy):
        _build_in_step(optimizer, variables, strategy)
    elif variables and not optimizer.built and optimizer in _read_early:
        # Creating variables here makes TensorFlow trace the step again. Without `init_scope`, the
        # first step would run the first trace if an initializer cannot be lifted out of the graph.
        with tf.init_scope():
            build_as_in_update(optimizer, list(variables))
    allocate_slots(optimizer, variables)


def _may_wait_for_step(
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
    """Keeps Keras from building the compiled optimizer of a custom step, within this context.

    The optimizer claims to be built meanwhile. Nothing changes if its build cannot wait.
    """
    optimizer = getattr(model, "optimizer", None)
    is_custom = type(model).train_step is not keras.Model.train_step
    if not (is_custom and _may_wait_for_step(optimizer, model.distribute_strategy)):
        yield
        return
    model.optimizer.built = True
    try:
        yield
    finally:
        model.optimizer.built = False
    _postponed[optimizer] = list(model.trainable_variables)


def noting_reads(variables: property) -> property:
    """Wraps `Optimizer.variables` so that reading it in a traced step counts as a first use."""

    def read(optimizer: keras.optimizers.Optimizer) -> list[keras.Variable]:
        if not tf.executing_eagerly() and not optimizer.built:
            strategy = tf.distribute.get_strategy()
            if optimizer in _postponed and is_ours(strategy):
                _build_in_step(optimizer, [], strategy)
            else:
                _read_early.add(optimizer)
        return variables.__get__(optimizer)

    return variables.getter(read)


def building_to_load(load: Callable[..., None]) -> Callable[..., None]:
    """Wraps `load_own_variables` to first build a postponed optimizer, if slots are loaded.

    A callback may restore slots in this way before the first step.
    """

    @functools.wraps(load)
    def run(optimizer: keras.optimizers.Optimizer, store: Mapping[str, object]) -> None:
        if len(store.keys()) > len(optimizer.variables):
            _build_postponed(optimizer)
        with listing(optimizer, len(store.keys())):
            load(optimizer, store)

    return run


def building_to_set(set_weights: Callable[..., None]) -> Callable[..., None]:
    """Wraps `set_weights` to accept an optimizer whose build was postponed.

    Keras refuses an optimizer that is not built.
    """

    @functools.wraps(set_weights)
    def run(optimizer: keras.optimizers.Optimizer, weights: Sequence[object]) -> None:
        if _lacks_slots(optimizer, len(weights)):
            # Only the step can tell whose slots these are.
            _assign(optimizer.variables, weights[: len(optimizer.variables)])
            _awaiting_slots[optimizer] = [np.array(weight) for weight in weights]
            return
        _build_postponed(optimizer)
        with listing(optimizer, len(weights)):
            set_weights(optimizer, weights)

    return run


def _lacks_slots(optimizer: keras.optimizers.Optimizer, count: int) -> bool:
    """Returns whether `count` values include slots, but for only some of the model's variables.

    It is False unless the optimizer's build is still postponed.
    """
    if optimizer not in _postponed or optimizer.built or not _uses_only_given_slots(optimizer):
        return False
    return 0 < count - len(optimizer.variables) < count_slots(optimizer, _postponed[optimizer])


def _assign(variables: Sequence[keras.Variable], values: Sequence[object]) -> None:
    if len(variables) != len(values):
        raise InvalidArgumentError(
            "`set_weights` got the state of an optimizer that trains only some variables, but this "
            "one has slots for others. Restore it with `load_weights` or a checkpoint instead.",
            values=len(values),
            variables=len(variables),
        )
    for variable, value in zip(variables, values, strict=True):
        variable.assign(value)


def build_if_any_rank_has(model: keras.Model) -> None:
    """Builds a custom step's optimizer if a callback has restored its state on another rank.

    This is a collective: every rank must call it.
    """
    strategy = model.distribute_strategy
    is_custom = type(model).train_step is not keras.Model.train_step
    if not (is_custom and strategy.topology.size > 1 and _may_postpone(strategy)):
        return
    optimizer = getattr(model, "optimizer", None)
    count = len(model.optimizer.variables) if getattr(optimizer, "built", False) else 0
    group = runner_of(strategy).group
    counts = group.all_gather_stacked(np.array([count], np.int64), "compare optimizers")
    if counts.max() > count:
        _build_postponed(optimizer)
        allocate_slots(optimizer)


def _build_postponed(optimizer: keras.optimizers.Optimizer) -> None:
    if optimizer in _postponed and not optimizer.built:
        strategy = optimizer._distribution_strategy
        if is_ours(strategy):
            _build_in_step(optimizer, [], strategy)


def _build_in_step(
    optimizer: keras.optimizers.Optimizer,
    variables: Sequence[keras.Variable],
    strategy: tf.distribute.Strategy,
) -> None:
    """Builds an optimizer that a step is about to apply to some variables.

    The compiled optimizer is built for all trainable variables of the model too, because Keras
    builds it for those when it loads a file. The slots of these extra variables are allocated only
    when they are needed.
    """
    expected = [*_postponed.pop(optimizer, []), *variables]
    distinct = list({id(unwrap(variable)): variable for variable in expected}.values())

    def build() -> None:
        adopt(optimizer, strategy)
        first_slot = len(optimizer.variables)
        new = runner_of(strategy).initial_values
        trained = variables if variables and _uses_only_given_slots(optimizer) else distinct
        with strategy.scope(), allocating_only(optimizer, trained, new):
            build_as_in_update(optimizer, distinct)
        if optimizer in _awaiting_slots:
            with strategy.scope():
                _assign(
                    optimizer.variables[first_slot:], _awaiting_slots.pop(optimizer)[first_slot:]
                )

    # A `tf.function` that creates variables is traced twice, but it does not see another thread's.
    if distinct:
        with ThreadPoolExecutor(1, "tfdist-build") as thread:
            thread.submit(build).result()


def _uses_only_given_slots(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether an update is known to touch only the slots of the variables passed to it."""
    is_plain = is_library_module(type(optimizer).__module__) and not inside(optimizer)
    return is_plain and not optimizer.use_ema and not wants_local(optimizer)
