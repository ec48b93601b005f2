"""Optimizer slots that only some ranks hold, and that are empty on all other ranks.

Here a shard is the slots of one weight, such as its two Adam moments. The ranks that keep and
update a shard are its holders. `ShardStore` chooses the holders, and copies slots between ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import copies, first_copy
from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.tensors import host_variable
from tfdist.state.offload import storage_of
from tfdist.state.placement import Owned, PER_RANK, REPLICATED

Slots: TypeAlias = list[tf.Variable]
"""The slots that one optimizer has for one weight."""
UNSHARDED = (1, -1)
"""The value of `role_of` outside of `fit`: every rank holds the slots, and rank 0 is the sender."""


class _ShardInfo(Record):
    """The variable that says which part of the optimizer state a rank holds."""

    role = Field[tf.Variable]()


class Redundant(Owned):
    """The placement of a slot that several ranks hold.

    There is no list of holders: a rank holds the slot if its copy is not empty. So restoring the
    slot from a snapshot also restores which ranks hold it.
    """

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
        return _has_values(self._copy)

    def mark_per_host(self) -> None:
        """Does nothing: `ShardStore` already tracks whether each host has different slot values."""

    def equalize_hosts(self, variable: tf.Variable, group: ProcessGroup) -> None:
        """Does nothing: `ShardStore.replicate_slots` gives all hosts the same slot values."""

    def local_range(self, variable: tf.Variable) -> range:
        # `model.save` may have filled the slot with another host's values, which do not count as
        # local.
        is_borrowed = self._is_by_host() and not self._role.numpy()[0]
        return range(0) if is_borrowed else super().local_range(variable)

    def write_local(self, variable: tf.Variable, values: np.ndarray) -> None:
        if self.local_range(variable):
            super().write_local(variable, values)


def role_of(shard: Slots) -> tf.Variable:
    """Returns the variable with this rank's role for a shard, and creates it on first use.

    The variable has two flags: whether this rank holds the shard, and whether this rank sends the
    updated weight to the other ranks.
    """
    if not _ShardInfo.role.is_set(shard[0]):
        _ShardInfo(shard[0]).role = host_variable(UNSHARDED, tf.int64)
    return _ShardInfo(shard[0]).role


def set_holders(shard: Slots, holders: Sequence[int], rank: int) -> None:
    """Sets this rank's role for a shard, and frees the slots unless this rank is in `holders`.

    The first rank in `holders` is the one that sends the updated weight.
    """
    role_of(shard).assign([int(rank in holders), int(rank == holders[0])])
    if rank not in holders:
        free(shard)


def free(shard: Slots) -> None:
    """Empties the slots, in a graph or eagerly."""
    for slot in shard:
        for copy in copies(slot):
            with tf.device(copy.device):
                zeros = tf.zeros([0, *copy.shape[1:]], copy.dtype)
                # Hides the shape, which TensorFlow would compare with the variable's.
                empty = tf.raw_ops.PlaceholderWithDefault(input=zeros, shape=None)
                tf.raw_ops.AssignVariableOp(resource=copy.handle, value=empty)


def is_filled(shard: Slots) -> bool:
    """Returns whether this rank has the values of all the slots."""
    return all(_has_values(first_copy(slot)) for slot in shard)


def _has_values(copy: tf.Variable) -> bool:
    shape = tf.raw_ops.VariableShape(input=storage_of(copy).handle, out_type=tf.int64)
    return bool(copy.shape == shape.numpy().tolist())
