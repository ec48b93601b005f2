"""Works backward from a graph's results to find which values are needed, in which placements.

Nodes that nothing needs are dropped, along with their collectives. If a replicated value, such as a
dropout mask, is used only in shards, each replica computes only its shard.
"""

import tensorflow as tf

from tfdist.spmd.effects import STATELESS_DRAWS
from tfdist.spmd.layouts import can_slice, keep_per_replica
from tfdist.spmd.placement import (
    is_sum,
    NotPartitionableError,
    Partial,
    PER_REPLICA,
    Placement,
    REPLICATED,
    Sharded,
    SUMMED,
)
from tfdist.spmd.program import Block, Kind, Node, Value


def communicates(source: Placement, target: Placement) -> bool:
    """Returns whether converting between two placements takes a collective."""
    if source == target or (is_sum(source) and target == SUMMED):
        return False
    return isinstance(source, Sharded | Partial)


class Scheduler:
    """Fills in `Value.needed`, and removes unused nodes from blocks.

    Args:
        global_randomness: Whether random numbers are always drawn for the global batch.
        has_own_seeds: Whether the graph's seeds already differ between replicas.

    Attributes:
        uses: Each use of a value, from the last to the first.
    """

    def __init__(self, *, global_randomness: bool, has_own_seeds: bool = False) -> None:
        self._has_own_seeds = has_own_seeds
        self._global_randomness = global_randomness
        self.uses: list[tuple[Value, Placement]] = []

    def need(self, value: Value, placement: Placement, op: tf.Operation | None) -> None:
        """Records that `op` uses a value in a placement. `op` is None for the graph's caller."""
        if value.is_folded:
            return
        if value.is_unused:
            placement = REPLICATED
        is_own = placement == PER_REPLICA or isinstance(placement, Sharded)
        if value.placement == PER_REPLICA and not is_own:
            raise NotPartitionableError(
                "it uses the statistics of a per-replica batch normalization outside of that layer"
            )
        value.needed[placement] = op
        self.uses.append((value, placement))

    def schedule(self, block: Block, *, is_nested: bool = False) -> None:
        """Drops a block's unused nodes, and records what the remaining nodes need.

        Call `need` for the block's outputs first.
        """
        kept = []
        for node in reversed(block.nodes):
            if not node.has_effect and not any(value.needed for value in node.outputs):
                continue
            kept.append(node)
            if node.blocks:
                self._schedule_blocks(node)
            self._compute_on_shards(node)
            is_draw = node.kind is Kind.ONCE and node.op.type in STATELESS_DRAWS
            if is_draw and not is_nested and not self._global_randomness:
                node.kind = Kind.SHARED_DRAW
            for layout in node.layouts:
                for value, placement in zip(node.inputs, layout.inputs, strict=True):
                    if node.is_estimate and value.placement != REPLICATED:
                        placement = value.placement
                    self.need(value, placement, node.op)
        block.nodes = kept[::-1]

    def _compute_on_shards(self, node: Node) -> None:
        signature = node.signature
        if signature is None or signature.blocks is not None or len(node.outputs) != 1:
            return
        (result,) = node.outputs
        if result.placement not in (REPLICATED, PER_REPLICA) or node.has_effect:
            return
        if signature.is_random:
            # A constant seed would give all replicas the same numbers.
            can_vary = (
                self._has_own_seeds
                or node.kind is Kind.ONCE
                or any(value.seed_source for value in node.inputs)
            )
            if self._global_randomness or len(result.needed) > 1 or not can_vary:
                return

        layouts = []
        for sharding in result.needed:
            if not isinstance(sharding, Sharded) or not can_slice(result, sharding):
                return
            label = signature.outputs[0][sharding.axis]
            if label is None:
                return
            layout = signature.along(label, sharding.batch, sharding.blocks, len(node.inputs))
            keep_per_replica(layout, node.inputs)
            layouts.append(layout)
        node.layouts = layouts
        node.kind = Kind.COPY

    def _schedule_blocks(self, node: Node) -> None:
        start = len(self.uses)
        for block in node.blocks:
            if node.kind is Kind.LOOP and block is node.blocks[0]:
                self.need(block.outputs[0], REPLICATED, node.op)
            else:
                for value, result in zip(block.outputs, node.outputs, strict=True):
                    if result.needed or node.kind is Kind.LOOP:
                        self.need(value, result.placement, node.op)
            self.schedule(block, is_nested=True)

        inner = [inner for block in node.blocks for inner in walk(block)]
        defined: set[Value] = set()
        for other in inner:
            defined.update(other.outputs)
        for other in (node, *inner):
            if other.kind is Kind.LOOP:
                defined.update(other.blocks[0].inputs, other.blocks[1].inputs)

        uses = self.uses[start:]
        node.captured = [
            (v, _as_captured(v, placement)) for v, placement in uses if v not in defined
        ]
        converts = any(v in defined and communicates(v.placement, p) for v, p in uses)
        node.communicates = converts or any(map(_is_collective, inner))
        node.is_joint = node.communicates or any(other.kind is Kind.ONCE for other in inner)


def _as_captured(value: Value, placement: Placement) -> Placement:
    """Returns the placement in which a loop or branch captures an outer value.

    A value that may be too short to slice is captured whole, and sliced inside the block. The block
    may run only if the value is long enough, so slicing outside the block could fail.
    """
    is_converted = value.placement not in (placement, PER_REPLICA)
    if is_converted and isinstance(placement, Sharded) and not can_slice(value, placement):
        return REPLICATED
    return placement


def _is_collective(node: Node) -> bool:
    if node.kind is Kind.ONCE:
        return not node.is_estimate and any(value.needed for value in node.outputs)
    return node.kind in (Kind.CALLBACK, Kind.ON_TOTAL)


def walk(block: Block) -> list[Node]:
    """Returns the nodes of a block, with those of its loops and branches."""
    nodes = []
    for node in block.nodes:
        nodes.append(node)
        for inner in node.blocks:
            nodes += walk(inner)
    return nodes
