"""Which optimizer state a rank of an elastic job holds."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import copies, first_copy
from tfdist.comm.tensors import host_variable
from tfdist.state.placement import Owned, PER_RANK, REPLICATED

Slots: TypeAlias = list[tf.Variable]
"""The slots that one optimizer has for one weight."""
UNSHARDED = (1, -1)
"""The role outside of `fit`: every rank holds the state, and whichever is rank 0 sends."""


class Redundant(Owned):
    """Held by the ranks on which it is not empty, so that a snapshot also restores who holds it."""

    def __init__(
        self, slot: tf.Variable, role: tf.Variable, is_by_host: Callable[[], bool]
    ) -> None:
        self._copy = first_copy(slot)
        self._role = role
        self._is_by_host = is_by_host

    @property
    def key(self) -> str:  # type: ignore[override]
        return PER_RANK.key if self._is_by_host() else REPLICATED.key

    @property
    def is_whole(self) -> bool:  # type: ignore[override]
        return is_filled(self._copy)

    def local_range(self, variable: tf.Variable) -> range:
        # `model.save` has filled it with another host's values.
        is_borrowed = self._is_by_host() and not self._role.numpy()[0]
        return range(0) if is_borrowed else super().local_range(variable)

    def write_local(self, variable: tf.Variable, values: np.ndarray) -> None:
        if self.local_range(variable):
            super().write_local(variable, values)


def role_of(shard: Slots) -> tf.Variable:
    """Whether this rank holds a shard, and whether it sends the new weight."""
    if "tfdist_role" not in vars(shard[0]):
        shard[0].tfdist_role = host_variable(UNSHARDED, tf.int64)
    return shard[0].tfdist_role


def free(shard: Slots) -> None:
    """Empties the slots, in a graph or eagerly."""
    for copy in (copy for slot in shard for copy in copies(slot)):
        with tf.device(copy.device):
            empty = tf.raw_ops.PlaceholderWithDefault(
                input=tf.zeros([0, *copy.shape[1:]], copy.dtype), shape=None
            )
            tf.raw_ops.AssignVariableOp(resource=copy.handle, value=empty)


def is_filled(copy: tf.Variable) -> bool:
    """Whether a copy has its values, and was not freed."""
    return bool(
        copy.shape
        == tf.raw_ops.VariableShape(input=copy.handle, out_type=tf.int64).numpy().tolist()
    )
