"""Decides how a graph is divided among the replicas, and reports what that costs.

The result is a `Plan`, from which `builder` creates the operations.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.graph.traversal import user_line
from tfdist.spmd.placement import (
    Dim,
    is_known,
    Multiple,
    NotPartitionableError,
    Placement,
    product,
    REPLICATED,
    Shape,
    Sharded,
    static_length,
)
from tfdist.spmd.positions import SelectionError
from tfdist.spmd.program import Block, Kind, Value
from tfdist.spmd.propagation import Propagation
from tfdist.spmd.scheduling import communicates, Scheduler, walk


@dataclasses.dataclass(frozen=True)
class Gather:
    """A tensor that the plan sends to every replica in full, described for reports.

    Attributes:
        operation: The type of the first operation that needs the whole tensor.
        line: The user's line that created that operation.
        scope: That operation's name scope, which shows its layer.
    """

    operation: str
    line: str
    dtype: tf.DType
    shape: Shape | None
    scope: str = ""

    def num_bytes(self, batch_size: int | None) -> float:
        """Returns the tensor's size for a global batch size; infinite if it is not known."""
        if self.shape is None or self.dtype == tf.string:
            return math.inf
        size: float = self.dtype.size
        for dim in self.shape:
            length = static_length(dim)
            if length is None and isinstance(dim, Multiple) and dim.factor and batch_size:
                length = dim.factor * batch_size
            size *= math.inf if length is None else length
        return size

    def __str__(self) -> str:
        dims = "..." if self.shape is None else ", ".join(map(_describe, self.shape))
        elements = None if self.shape is None or self.dtype == tf.string else product(self.shape)
        size = ""
        if isinstance(elements, Multiple) and elements.factor is not None:
            size = f", {elements.factor * self.dtype.size:,} bytes per sample,"
        elif elements is not None and self.shape and all(map(is_known, self.shape)):
            factors = [dim.factor for dim in self.shape if isinstance(dim, Multiple)]
            if len(factors) == 2:
                lengths = [dim for dim in self.shape if isinstance(dim, int)]
                pair_bytes = product([self.dtype.size, *factors, *lengths])
                size = f", {pair_bytes:,} bytes per pair of samples,"
        scope = f" in {self.scope}" if self.scope and self.operation not in self.scope else ""
        return f"{self.dtype.name}[{dims}]{size} for {self.operation}{scope} at {self.line}"


def _describe(dim: Dim) -> str:
    length = static_length(dim)
    if length is not None:
        return str(length)
    if not isinstance(dim, Multiple):
        return "?"
    return "batch" if dim.factor == 1 else f"{dim.factor or '?'} x batch"


@dataclasses.dataclass
class Plan:
    """How a graph runs on the replicas.

    Attributes:
        inputs: The graph's inputs as the replicas have them.
        block: The nodes to build. Its inputs differ from `inputs` if the whole batch is gathered.
        results: The placement in which each output is returned.
        gathers: The tensors that are gathered, in program order.
        rules: The operation types whose sharding rules the plan relies on.
        graphs: The graph and all that it calls.
        fallback_reason: Why every replica runs the graph on the whole batch; empty if the graph is
            partitioned.
    """

    inputs: list[Value]
    block: Block
    results: list[Placement]
    gathers: list[Gather]
    rules: set[str]
    graphs: list[tf.Graph]
    fallback_reason: str

    @property
    def sharded_fraction(self) -> float:
        """The fraction of the costly operations on samples that run on shards.

        Costly operations are matrix products, convolutions, embedding lookups and the like.
        """
        if self.fallback_reason:
            return 0.0
        are_sharded = []
        for node in walk(self.block):
            is_costly = node.signature is not None and node.signature.is_costly
            if is_costly and any(value.is_data for value in node.inputs):
                are_sharded.append(node.layouts[0].outputs[0] != REPLICATED)
        if not are_sharded:
            return 1.0 if any(value.is_data for value in self.inputs) else 0.0
        return sum(are_sharded) / len(are_sharded)

    @property
    def constants(self) -> set[int]:
        """The static lengths in the graph that may be hard-coded batch sizes.

        These are the lengths that are used together with a batch axis. For example, the set
        contains 32 if the step adds noise of shape `[32, 100]` to its samples.
        """
        dims: list[Dim] = []
        for node in walk(self.block):
            pairs = list(zip(node.inputs, node.layouts[0].inputs, strict=True))
            gathers = any(isinstance(v.placement, Sharded) and p == REPLICATED for v, p in pairs)
            for value, placement in pairs:
                if isinstance(placement, Sharded) and value.shape:
                    dims.append(value.shape[placement.axis])
                elif gathers and value.contents is not None:
                    dims += value.contents.flat
                elif gathers and value.shape:
                    dims.append(value.shape[0])
            if node.kind is Kind.NEW_BATCH and node.layouts[0].batch is not None:
                dims.append(node.layouts[0].batch.size)
            if node.signature and node.signature.is_random and node.outputs[0].shape:
                dims.append(node.outputs[0].shape[0])
        lengths = [static_length(dim) for dim in dims]
        return {length for length in lengths if length is not None and length > 0}


def plan_graph(
    graph: tf.Graph,
    inputs: Sequence[Value],
    result_placement: Callable[[Value], Placement] = lambda value: REPLICATED,
    *,
    global_randomness: bool = False,
    has_own_seeds: bool = False,
    shards_selections: bool = False,
    has_gathered_inputs: bool = False,
    fallback_reason: str = "",
) -> Plan:
    """Plans a function graph that was traced on the global batch.

    Args:
        graph: The graph.
        inputs: A `Value` for each input, captures included, with its placement on the replicas.
        result_placement: Chooses the placement in which an output is returned.
        global_randomness: Whether random numbers are always drawn for the global batch.
        has_own_seeds: Whether the graph's seeds already differ between replicas.
        shards_selections: Whether the rows that a mask selects may stay on their replicas.
        has_gathered_inputs: Whether ragged or sparse inputs were gathered before the graph.
        fallback_reason: A reason to run on the whole batch, if the caller knows one.
    """
    batches = [value.placement.batch for value in inputs if isinstance(value.placement, Sharded)]

    def attempt(fallback_reason: str) -> Plan:
        if shards_selections:
            with contextlib.suppress(SelectionError):
                return propagate(fallback_reason, shards_selections=True)
        return propagate(fallback_reason, shards_selections=False)

    def propagate(fallback_reason: str, *, shards_selections: bool) -> Plan:
        values = [value.copy() for value in inputs]
        if fallback_reason:
            for value in values:
                value.placement = REPLICATED
        propagation = Propagation(
            batches,
            uses_rules=not fallback_reason,
            shards_selections=shards_selections,
            has_gathered_inputs=has_gathered_inputs,
        )
        block = propagation.block(graph, values)

        scheduler = Scheduler(global_randomness=global_randomness, has_own_seeds=has_own_seeds)
        results = [result_placement(value) for value in block.outputs]
        for value, placement in zip(block.outputs, results, strict=True):
            scheduler.need(value, placement, None)
        scheduler.schedule(block)
        gathers = _gathers(scheduler.uses[::-1])
        graphs = list(propagation.graphs)
        return Plan(
            list(inputs), block, results, gathers, propagation.rules, graphs, fallback_reason
        )

    try:
        num_batches = len(set(batches))
        plan = attempt(fallback_reason)
        # Plan again if batches were merged: knowing that their sizes are equal may avoid a gather.
        if plan.gathers and len(set(batches)) < num_batches:
            plan = attempt(fallback_reason)
    except NotPartitionableError as error:
        return attempt(str(error))
    return plan


def place_without_collectives(
    op: tf.Operation, inputs: Sequence[Value], index: int
) -> Value | None:
    """Returns the `Value` of an operation's output number `index`.

    Returns None if computing that output needs a collective, or cannot be partitioned.
    """
    scheduler = Scheduler(global_randomness=False)
    try:
        block = Propagation([]).block_of_operation(op, inputs)
        result = block.outputs[index]
        scheduler.need(result, result.placement, None)
        scheduler.schedule(block)
    except NotPartitionableError:
        return None
    if any(communicates(value.placement, placement) for value, placement in scheduler.uses):
        return None
    return result


def _gathers(uses: Sequence[tuple[Value, Placement]]) -> list[Gather]:
    gathers: dict[Value, Gather] = {}
    for value, placement in uses:
        if value in gathers or not communicates(value.placement, placement):
            continue
        # The all-reduce of a tensor with a batch axis costs as much as a gather.
        if isinstance(value.placement, Sharded) or value.has_batch_axis:
            op = value.needed[placement]
            if op is not None:
                # Only the marker of a callback is an `IdentityN` that needs a gather.
                operation = "a call" if op.type == "IdentityN" else op.type
                scope = op.name.rpartition("/")[0]
                gathers[value] = Gather(operation, user_line(op), value.dtype, value.shape, scope)
    return list(gathers.values())
