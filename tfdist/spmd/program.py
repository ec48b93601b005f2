"""The partitioner's intermediate representation: a traced graph, annotated with placements.

A `Value` stands for a tensor, a `Node` for an operation, and a `Block` for a graph. Propagation
creates them, scheduling prunes them, and the builder turns them into operations.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping, Sequence
from typing import Protocol, TypeAlias

import numpy as np
import tensorflow as tf

from tfdist.spmd.placement import (
    Batch,
    Dim,
    is_known,
    most_specific,
    Multiple,
    Placement,
    REPLICATED,
    Shape,
)
from tfdist.spmd.signature import Layout, Signature

Locals: TypeAlias = list[tf.Tensor]
"""One tensor for each local replica."""


class Variable(Protocol):
    """A variable of which each replica has a copy."""

    @property
    def dtype(self) -> tf.DType:
        """The dtype of its value."""

    @property
    def is_summed(self) -> bool:
        """Whether its value is the sum of the copies, as for metric state."""

    def record_write(self) -> None:
        """Records that the copies were given different values, to be reduced after the step."""

    def read_total(self) -> tf.Tensor:
        """Returns the sum of all replicas' copies. This is a collective."""


@dataclasses.dataclass(eq=False)
class Value:
    """What is known of a tensor of the traced graph.

    Attributes:
        dtype: Its dtype.
        shape: Its global shape; None if even the rank is unknown.
        leading_dim: The length of its first axis, if that is known before its rank.
        placement: The placement in which its operation produces it.
        contents: For a small integer tensor, such as a shape: a `Dim` for each element.
        broadcast_axes: Set if the tensor lists the axes over which a gradient is summed to undo a
            broadcast. Has an entry for each axis: whether that axis is summed, or None if that is
            known only at run time.
        indexed_length: For positions, or coordinates that begin with a position: the length of the
            axis that they index. Set only if each replica's positions lie in its own shard.
        element: For a tensor list or an optional: what it holds; None while it holds nothing.
        list_length: For a tensor list: its length, if that is a multiple of a batch size.
        declared_shapes: For a tensor list: the element shapes that it may have been created with.
        variable: For a handle: its variable, if each replica has a copy.
        is_data: Whether it derives from samples or random numbers, and not from weights alone.
        seed_source: The node that computes it from a seed generator's state, if one does.
        linear_source: The node that computes it from other partial sums, if one does.
        is_reduced: For a partial result: whether an earlier operation already needs it reduced.
        is_unused: Whether it is a placeholder that only pads the outputs of a branch.
        needed: Maps each placement in which the tensor is used to the first operation that uses
            that placement.
    """

    dtype: tf.DType
    shape: Shape | None
    placement: Placement = REPLICATED
    leading_dim: Dim = None
    contents: np.ndarray | None = None
    broadcast_axes: tuple[bool | None, ...] | None = None
    indexed_length: Multiple | None = None
    element: Value | None = None
    list_length: Dim = None
    declared_shapes: frozenset[Value] = frozenset()
    variable: Variable | None = None
    is_data: bool = False
    seed_source: Node | None = None
    linear_source: Node | None = None
    is_reduced: bool = False
    is_unused: bool = False
    needed: dict[Placement, tf.Operation | None] = dataclasses.field(default_factory=dict)

    @classmethod
    def of(cls, tensor: tf.Tensor) -> Value:
        """Returns a replicated value with what TensorFlow knows of a tensor."""
        return cls(tensor.dtype, static_shape(tensor))

    def copy(self) -> Value:
        """Returns a new value with the same facts, but no record of its uses or its producer."""
        return dataclasses.replace(
            self, needed={}, is_reduced=False, seed_source=None, linear_source=None
        )

    def refine(self, shape: Shape | None) -> None:
        """Merges another description of this value's shape into `shape`."""
        if self.shape is None:
            self.shape = shape
        elif shape is not None and shape != self.shape and len(shape) == len(self.shape):
            self.shape = tuple(map(most_specific, zip(self.shape, shape, strict=True)))
        if self.shape and self.leading_dim is not None:
            self.shape = (self.leading_dim, *self.shape[1:])

    @property
    def is_folded(self) -> bool:
        """Whether all its elements are constants or known multiples of a batch size.

        The operation that computes such a value need not run.
        """
        return self.contents is not None and all(map(is_known, self.contents.flat))

    @property
    def has_batch_axis(self) -> bool:
        return any(isinstance(dim, Multiple) for dim in self.shape or ())


class Kind(enum.Enum):
    """How the builder treats a node."""

    COPY = "each replica runs the operation"
    ONCE = "each rank runs it once, and all replicas take the results of the last rank"
    SHARED_DRAW = "all replicas draw the same random numbers, from a seed that they share"
    SHAPE = "the global shape or size of a tensor that is not gathered"
    OBSERVE = "prints, logs or checks the replica's own tensors"
    SEED = "a seed of which each replica may derive its own"
    CONVERT = "only changes the placement of a value"
    LOCAL_MEAN = "turns a replica's part of a mean into the mean over its own samples"
    READ_SUM = "reads a summed variable"
    WRITE_LOCAL = "gives the copies of a variable different values"
    ON_TOTAL = "needs a summed variable to hold its total"
    NEW_BATCH = "divides the first axis of a replicated tensor among the replicas"
    SELECT = "finds the positions that each shard of a mask selects"
    LOCAL_LOOKUP = "looks up positions that lie in the replica's own shard"
    LOCAL_SCATTER = "scatters to positions that lie in the replica's own shard"
    CALLBACK = "calls Python code that is written for replicas"
    COMPILED_CALL = "calls a function with `jit_compile`, which is its block"
    LOOP = "a loop; its blocks are the condition and the body"
    BRANCH = "a conditional; its blocks are the branches"


@dataclasses.dataclass(eq=False)
class Node:
    """An operation of the traced graph.

    Attributes:
        layouts: The layouts in which it runs; several if its result is needed in several shardings.
        has_effect: Whether it runs even if nothing uses its outputs.
        is_estimate: Whether its results are only logged. Such a node never communicates; each
            replica estimates the global inputs from its local tensors.
        attributes: Overrides of the operation's attributes.
        captured: The outer values that its blocks use, with their placements.
        is_joint: Whether its blocks must be built once for all local replicas, and not for each.
        communicates: Whether its blocks may run a collective.
    """

    op: tf.Operation
    inputs: list[Value]
    outputs: list[Value]
    layouts: list[Layout]
    kind: Kind = Kind.COPY
    signature: Signature | None = None
    has_effect: bool = False
    is_estimate: bool = False
    attributes: Mapping[str, tf.compat.v1.AttrValue] = dataclasses.field(default_factory=dict)
    blocks: Sequence[Block] = ()
    captured: Sequence[tuple[Value, Placement]] = ()
    is_joint: bool = False
    communicates: bool = False


@dataclasses.dataclass
class Block:
    """The nodes of a graph in program order, with nested functions inlined."""

    inputs: list[Value]
    nodes: list[Node]
    outputs: list[Value]


def static_shape(tensor: tf.Tensor) -> Shape | None:
    """Returns the static shape of a tensor; None if its rank is unknown."""
    shape = tensor.shape
    return None if shape.rank is None else tuple(shape)


def batch_of(placement: Placement) -> Batch | None:
    """Returns the batch of a `Sharded` or `Partial` placement; None if there is none."""
    return getattr(placement, "batch", None)
