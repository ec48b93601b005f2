"""What an optimizer of the user's needs, to be used under a strategy."""

import functools
import operator
import threading
from collections.abc import Callable, Mapping
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import unwrap


def adopt(optimizer: Any, strategy: Any) -> None:
    """Lets an optimizer, and those inside it, be used under a strategy in whose scope they were not made.

    Keras remembers where an optimizer was made, and TensorFlow refuses it elsewhere (Keras 2 only if it keeps an average of the
    weights); a user who gives one to `compile` in the scope means it for the strategy.
    """
    for each in nested(optimizer):
        if getattr(each, "_distribution_strategy", strategy) is not strategy:
            _move(each, strategy)


def _move(optimizer: Any, strategy: Any) -> None:
    if optimizer.built if KERAS_3 else getattr(optimizer, "_built", False):
        raise ValueError(
            "An optimizer that has trained outside of the strategy's scope keeps its slots there. Make a new one for this "
            f"strategy. Received: {type(optimizer).__name__}, built elsewhere."
        )
    if KERAS_3:
        with strategy.scope():
            for variable in optimizer._variables:
                variable._initialize(variable.numpy())
    optimizer._distribution_strategy = strategy


def is_horovod_optimizer(optimizer: Any) -> bool:
    """Whether Horovod's `DistributedOptimizer` made this optimizer, or one inside it."""
    return any(hasattr(o, "_allreduce_grads") or type(o).__module__.startswith("horovod") for o in nested(optimizer))


def make_replica_safe(optimizer: Any) -> None:
    """Lets the replicas of one process use tensorflow-addons' MultiOptimizer.

    It keeps the gradients of a step in its own attributes, where replicas, which run as threads in turn, overwrite each other's.
    """
    if type(optimizer).__name__ == "MultiOptimizer" and hasattr(optimizer, "optimizer_specs"):
        specs = optimizer.optimizer_specs
        optimizer.optimizer_specs = [spec if isinstance(spec, _ReplicaSpec) else _ReplicaSpec(spec) for spec in specs]


class _ReplicaSpec(dict[str, Any]):
    """A dictionary whose entry "gv" is each thread's own."""

    def __init__(self, spec: Mapping[str, Any]) -> None:
        super().__init__(spec)
        self._own = threading.local()

    def __setitem__(self, key: str, value: Any) -> None:
        if key == "gv":
            self._own.gv = value
        else:
            super().__setitem__(key, value)

    def __getitem__(self, key: str) -> Any:
        return self._own.gv if key == "gv" else super().__getitem__(key)


def patch_nadam() -> None:
    """Lets all copies of a variable take the same step of Keras 2's Nadam.

    While a step is traced, it counts in a Python number how often it has multiplied its schedule, which is in a variable. Each
    device's copy of a weight met another number, and another device's variable: the copies came apart, in silence, under every
    strategy.
    """
    update = keras.optimizers.Nadam.update_step

    @functools.wraps(update)
    def update_step(self: Any, gradient: Any, variable: Any) -> None:
        product, attributes = self._u_product, vars(self)
        devices = [each.device for each in getattr(product, "values", ())]
        if not devices:
            update(self, gradient, variable)
            return
        copy = devices.index(variable.device)
        if copy == 0:
            self.tfdist_counter = self._u_product_counter
        self._u_product_counter = self.tfdist_counter
        # Past Keras's own way to set an attribute, which would also put it into checkpoints.
        attributes["_u_product"] = product.values[copy]
        try:
            update(self, gradient, variable)
        finally:
            attributes["_u_product"] = product

    keras.optimizers.Nadam.update_step = update_step


@functools.cache
def keep_old_values() -> None:
    """Lets somebody hold the values that Keras 3's optimizers change, without a copy; more calls do nothing.

    ```
    variable.assign_add(value)               TensorFlow first copies what somebody holds
    variable.assign(variable + value)        the sum is put where `value` was
    ```
    """
    optimizer = keras.optimizers.Optimizer
    optimizer.assign_add = _assigning(optimizer.assign_add, operator.add)
    optimizer.assign_sub = _assigning(optimizer.assign_sub, operator.sub)


def _assigning(original: Any, combine: Callable[[Any, Any], Any]) -> Any:
    @functools.wraps(original)
    def change(self: Any, variable: Any, value: Any) -> None:
        if isinstance(value, tf.IndexedSlices):
            original(self, variable, value)
        else:
            old = tf.convert_to_tensor(unwrap(variable))
            self.assign(variable, combine(old, tf.cast(value, old.dtype)))

    return change
