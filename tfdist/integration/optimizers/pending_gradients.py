"""Makes Keras's files hold the gradients that one process would have accumulated.

Between two updates, each replica has one term of their sum, and saving is no collective. So:

```
after an epoch    every replica gets the mean of the terms
to save           a rank multiplies its term by the number of replicas
to load           every replica gets the saved sum, divided by the number of replicas
```
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, MutableMapping

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import accumulators_of
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import copies, optimizers_of, unwrap
from tfdist.comm.process_group import group_of, is_ours
from tfdist.integration.optimizers.accumulation import accumulates_reduced
from tfdist.integration.outside.optimizers import OptimizerInfo
from tfdist.state.chunks import view_of
from tfdist.state.placement import ACCUMULATED, placement_of
from tfdist.state.store import assign
from tfdist.step.runner import runner_of


def average_pending_gradients(model: keras.Model) -> None:
    """Gives all replicas the mean of their accumulated gradients, which keeps the sum.

    This is a collective: every rank must call it. It communicates only between two updates.
    """
    for optimizer in optimizers_of(model):
        count = _count_terms(optimizer)
        if count == 1 or not batches_of_update(optimizer)[0]:
            continue
        group = group_of(model.distribute_strategy)
        group.barrier(lambda: "average the accumulated gradients")
        terms = [one for one in accumulators_of(optimizer) if placement_of(one) is ACCUMULATED]
        totals = group.all_reduce([[view_of(copy) for copy in copies(one)] for one in terms])
        for accumulator, total in zip(terms, totals, strict=True):
            assign(accumulator, total / count)


@patch(
    "Keras would save one replica's part of the accumulated gradients as their sum, and load "
    "their sum as each replica's part.",
    targets={"keras.optimizers.Optimizer": ["save_own_variables", "load_own_variables"]},
)
def patch_pending_gradients(patch: Patch) -> None:
    """Converts between a replica's term and the sum when an optimizer is saved or loaded."""
    cls = keras.optimizers.Optimizer
    save = cls.save_own_variables
    load = cls.load_own_variables

    @functools.wraps(save)
    def save_own_variables(
        self: keras.optimizers.Optimizer, store: MutableMapping[str, np.ndarray]
    ) -> None:
        count = _count_terms(self)
        save(self, store if count == 1 else _Multiplying(store, self, count))

    @functools.wraps(load)
    def load_own_variables(
        self: keras.optimizers.Optimizer, store: Mapping[str, np.ndarray]
    ) -> None:
        load(self, store)
        count = _count_terms(self)
        if count == 1 or len(store.keys()) != len(self.variables):  # Keras has then loaded nothing
            return
        for key, accumulator in _accumulators_by_key(self).items():
            total = np.asarray(store[key])
            if total.any():
                accumulator.assign(total / count)
                # An undistributed loop would take the term for the sum, and is now refused.
                OptimizerInfo(_accumulating(self)).is_in_step = True

    patch.set(cls, "save_own_variables", save_own_variables)
    patch.set(cls, "load_own_variables", load_own_variables)


class _Multiplying:
    """Passes an optimizer's values on to a store, those of accumulators times `count`."""

    def __init__(
        self,
        store: MutableMapping[str, np.ndarray],
        optimizer: keras.optimizers.Optimizer,
        count: int,
    ) -> None:
        self._store = store
        self._optimizer = optimizer
        self._count = count

    @functools.cached_property
    def _keys(self) -> set[str]:
        """The accumulators' keys, which are read late since saving may first create slots."""
        return set(_accumulators_by_key(self._optimizer))

    def __setitem__(self, key: str, value: np.ndarray) -> None:
        self._store[key] = value * self._count if key in self._keys else value


def _accumulators_by_key(optimizer: keras.optimizers.Optimizer) -> dict[str, tf.Variable]:
    ids = set(map(id, accumulators_of(optimizer)))
    variables = map(unwrap, optimizer.variables)
    return {str(index): variable for index, variable in enumerate(variables) if id(variable) in ids}


def _accumulating(optimizer: keras.optimizers.Optimizer) -> keras.optimizers.Optimizer:
    """Returns the innermost optimizer that has accumulators; there must be one."""
    return next(filter(accumulators_of, reversed(nested(optimizer))))


def _count_terms(optimizer: keras.optimizers.Optimizer) -> int:
    """Returns over how many replicas the accumulators are summed; 1 to leave them as they are."""
    accumulators = accumulators_of(optimizer)
    strategy = getattr(accumulators[0], "distribute_strategy", None) if accumulators else None
    if strategy is None or not is_ours(strategy):
        return 1
    inner = _accumulating(optimizer)
    if accumulates_reduced(inner, strategy) or OptimizerInfo(inner).is_in_step is False:
        return 1  # each replica has the sum
    world = group_of(strategy).global_world
    # Here the terms are not those of all replicas of the job, or their number may change.
    if strategy.pipelined or runner_of(strategy).sync.has_local_steps or world.is_elastic:
        return 1
    return world.num_replicas
