"""Adapts a user's optimizer to the strategy."""

from __future__ import annotations

import functools
import operator
import threading
from collections.abc import Callable, Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import is_built, recreate_variables
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import unwrap
from tfdist.attached import Field, Record
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError


class _NadamInfo(Record):
    """The position in Nadam's schedule before the first replica's update."""

    counter = Field[int]()


def adopt(optimizer: keras.optimizers.Optimizer, strategy: tf.distribute.Strategy) -> None:
    """Moves an optimizer that was created outside of a strategy's scope to that strategy.

    The optimizers that it wraps are moved too. TensorFlow would refuse such an optimizer (with
    Keras 2, only if it has `use_ema`), but a user who passes it to `compile` in the scope clearly
    wants it distributed.
    """
    for inner in nested(optimizer):
        if getattr(inner, "_distribution_strategy", strategy) is not strategy:
            _move(inner, strategy)


def _move(optimizer: keras.optimizers.Optimizer, strategy: tf.distribute.Strategy) -> None:
    if is_built(optimizer):
        raise UnsupportedError(
            "This optimizer was built before `distribute()` or outside of the strategy's scope, so "
            "its state is not distributed. Create a new one, and pass it to `compile`.",
            optimizer=type(optimizer).__name__,
        )
    recreate_variables(optimizer, strategy)
    optimizer._distribution_strategy = strategy


def is_horovod_optimizer(optimizer: keras.optimizers.Optimizer) -> bool:
    """Returns whether this optimizer, or one inside it, is Horovod's `DistributedOptimizer`."""
    return any(
        hasattr(inner, "_allreduce_grads") or type(inner).__module__.startswith("horovod")
        for inner in nested(optimizer)
    )


def make_replica_safe(optimizer: keras.optimizers.Optimizer) -> None:
    """Makes tensorflow-addons' MultiOptimizer thread-safe.

    MultiOptimizer keeps gradients in its attributes, where one replica would overwrite the
    gradients of another. Other optimizers are left unchanged.
    """
    if type(optimizer).__name__ == "MultiOptimizer" and hasattr(optimizer, "optimizer_specs"):
        specs = optimizer.optimizer_specs
        optimizer.optimizer_specs = [
            spec if isinstance(spec, _ReplicaSpec) else _ReplicaSpec(spec) for spec in specs
        ]


class _ReplicaSpec(dict[str, object]):
    """A dictionary whose entry "gv" is thread-local."""

    def __init__(self, spec: Mapping[str, object]) -> None:
        super().__init__(spec)
        self._own = threading.local()

    def __setitem__(self, key: str, value: object) -> None:
        if key == "gv":
            self._own.gv = value
        else:
            super().__setitem__(key, value)

    def __getitem__(self, key: str) -> object:
        return self._own.gv if key == "gv" else super().__getitem__(key)


@patch(
    "Keras 2's Nadam counts its schedule in a Python number, so the copies of a weight diverge "
    "under any strategy.",
    targets={"keras.optimizers.Nadam": ["update_step"]},
)
def patch_nadam(patch: Patch) -> None:
    """Makes Nadam update all copies of a weight at the same position in its momentum schedule.

    Each copy of the weight also uses the copy of the schedule's variable that is on its device.
    """
    update = keras.optimizers.Nadam.update_step

    @functools.wraps(update)
    def update_step(
        self: keras.optimizers.Optimizer, gradient: Gradient, variable: tf.Variable
    ) -> None:
        product = self._u_product
        attributes = vars(self)
        devices = [component.device for component in getattr(product, "values", ())]
        if not devices:
            update(self, gradient, variable)
            return
        copy = devices.index(variable.device)
        if copy == 0:
            _NadamInfo(self).counter = self._u_product_counter
        self._u_product_counter = _NadamInfo(self).counter
        # Keras's attribute tracking would add this copy to checkpoints, so bypass it.
        attributes["_u_product"] = product.values[copy]
        try:
            update(self, gradient, variable)
        finally:
            attributes["_u_product"] = product

    patch.set(keras.optimizers.Nadam, "update_step", update_step)


@patch(
    "`assign_add` copies a buffer that a rollback snapshot still holds; `assign(variable + "
    "value)` reuses that of `value`.",
    targets={"keras.optimizers.Optimizer": ["assign_add", "assign_sub"]},
)
def patch_out_of_place_updates(patch: Patch) -> None:
    """Makes Keras 3's optimizers update out of place, so that a snapshot needs no copy."""
    optimizer = keras.optimizers.Optimizer
    patch.set(optimizer, "assign_add", _assigning(optimizer.assign_add, operator.add))
    patch.set(optimizer, "assign_sub", _assigning(optimizer.assign_sub, operator.sub))


def _assigning(
    original: Callable[..., None], combine: Callable[..., tf.Tensor]
) -> Callable[..., None]:
    @functools.wraps(original)
    def change(self: keras.optimizers.Optimizer, variable: tf.Variable, value: Gradient) -> None:
        if isinstance(value, tf.IndexedSlices):
            original(self, variable, value)
        else:
            old = tf.convert_to_tensor(unwrap(variable))
            self.assign(variable, combine(old, tf.cast(value, old.dtype)))

    return change
