"""The interface of a subgroup: collectives among a subset of the ranks."""

from __future__ import annotations

import abc
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import tensorflow as tf


class Subgroup(abc.ABC):
    """Collective operations on tensors among the ranks of a group, in the order of their ranks.

    All ranks of the group must call the same methods in the same order; `name` is the same on all
    of them. They work in a `tf.function` and eagerly.

    Attributes:
        size: The number of ranks in the group.
        rank: This process's index among them, from 0.
    """

    size: int
    rank: int

    @abc.abstractmethod
    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Sums the ranks' 1-D tensors, and returns this rank's shard out of `size` equal ones.

        May write to `tensor`.
        """

    @abc.abstractmethod
    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Sums the ranks' 1-D tensors. May write to `tensor`."""

    @abc.abstractmethod
    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Concatenates the ranks' 1-D tensors, which must have equal lengths."""

    @abc.abstractmethod
    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Sends row r of a matrix of `size` rows to rank r.

        Returns the rows that were received, by rank.
        """
