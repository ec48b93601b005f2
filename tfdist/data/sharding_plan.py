"""Plans which transformations of an input pipeline a rank applies to its own samples only.

By default every rank iterates the same dataset and keeps its shard of each batch. Run as written,
the pipeline would decode all samples on every rank. The plan finds the maps that can wait until the
shard has been taken, and `datasets.sharded_map` rebuilds the pipeline accordingly.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, Literal

from tfdist.data.causes import Reason, Unsharded
from tfdist.data.table import name_of, Shard, shard_of, TRANSFORMATIONS

BATCHES = tuple(kind for kind in TRANSFORMATIONS if shard_of(kind) is Shard.BATCH)
_KEEPS_ELEMENTS = (Shard.ORDER, Shard.FIXED_ORDER)
_NEEDS_ALL_SAMPLES = {
    Shard.FILTER: Unsharded.FILTERS,
    Shard.READER: Unsharded.READS,
    Shard.BATCH: Unsharded.OTHER,
    Shard.ALL: Unsharded.OTHER,
}
_SMALL_BYTES = 1024
_TIMES_LARGER = 4

Scope = Literal["global", "unmapped", "local"]
"""The samples to which a rank applies a transformation.

- "global": all samples, as written.
- "unmapped": all samples, but before an upstream `map`, which is deferred.
- "local": only the rank's own samples.
"""


@dataclasses.dataclass(frozen=True, eq=False)
class Node:
    """A transformation in an input pipeline."""

    kind: str  # such as "map"
    inputs: tuple[Node, ...] = ()
    # Returns why the transformation needs all samples, or a whole batch. It may be costly, so it is
    # evaluated on demand.
    why_global: Callable[[], Reason | None] = lambda: None
    # None if elements differ in shape, so that they cannot be batched.
    element_bytes: int | None = 0
    # The `tf.data.Dataset` that it creates; this module does not import TensorFlow.
    dataset: Any = None
    # Whether this is the `map` that ends a `records` dataset, and reads the records.
    reads_records: bool = False

    def walk(self) -> Iterator[Node]:
        """Yields this node and all upstream of it."""
        yield self
        for node in self.inputs:
            yield from node.walk()


@dataclasses.dataclass(frozen=True, eq=False)
class ShardingPlan:
    """The scope of a transformation, and the plans of its inputs."""

    node: Node
    scope: Scope
    inputs: tuple[ShardingPlan, ...] = ()  # empty where the search ended
    # Why it is global, if that keeps upstream transformations from being sharded.
    reason: Reason | None = None

    def walk(self) -> Iterator[ShardingPlan]:
        """Yields this plan and all upstream of it."""
        yield self
        for plan in self.inputs:
            yield from plan.walk()

    def global_nodes(self) -> list[Node]:
        """Returns the last node of each branch that runs on all samples as written.

        The pipeline is unchanged up to and including these nodes.
        """
        if self.scope == "global":
            return [self.node]
        return [node for plan in self.inputs for node in plan.global_nodes()]

    @property
    def reasons(self) -> list[Reason]:
        """The reasons why transformations need all samples, the last transformation first."""
        return [plan.reason for plan in self.walk() if plan.reason]

    @property
    def is_sharded(self) -> bool:
        """Whether some `map` is applied to a rank's own samples only."""
        return any(plan.node.kind == "map" and plan.scope == "local" for plan in self.walk())

    @property
    def has_global_map(self) -> bool:
        """Whether some `map` is applied to all samples."""
        return any(node.kind == "map" for last in self.global_nodes() for node in last.walk())


def plan_samples(dataset: Node) -> ShardingPlan:
    """Finds the maps that can wait until some samples of an unbatched dataset have been chosen."""
    return _of_samples(dataset)


def plan_sharding(dataset: Node) -> ShardingPlan:
    """Finds what can be done after sharding, from the end of a pipeline to its source.

    ```
    as written     from_tensor_slices -> shuffle -> map(decode) -> batch -> prefetch
    all samples    from_tensor_slices -> shuffle -> batch
    own samples                                     take shard -> map(decode) -> batch
    ```

    A map can be moved after transformations that only select or reorder elements. The search ends
    at the first transformation that needs all samples. If no map can be sharded, everything is
    global.
    """
    plan = _of_batches(dataset)
    return plan if plan.is_sharded else _all_global(plan)


def with_global_caches(node: Node) -> Node:
    """Marks caches as global, since cached shards become stale in an elastic job."""
    if node.kind == "cache":
        return dataclasses.replace(node, why_global=lambda: Reason(Unsharded.CACHE_IS_ELASTIC))
    return dataclasses.replace(node, inputs=tuple(map(with_global_caches, node.inputs)))


def _all_global(plan: ShardingPlan) -> ShardingPlan:
    return ShardingPlan(plan.node, "global", tuple(map(_all_global, plan.inputs)), plan.reason)


def _of_batches(node: Node, *, is_end: bool = True) -> ShardingPlan:
    """Plans a transformation that yields batches.

    `is_end` means that no later transformation looks into the batches, so their padding can be
    completed after the pipeline.
    """
    if node.kind in BATCHES:
        reason = None if is_end and node.kind == "padded_batch" else node.why_global()
        samples = _of_samples(node.inputs[0], has_fixed_shards=node.kind != "rampable")
        if reason or not samples.is_sharded:
            return ShardingPlan(node, "global", (_all_global(samples),), reason)
        return ShardingPlan(node, "local", (samples,))
    reason = _why_global(node)
    if reason or not node.inputs:
        return ShardingPlan(node, "global", reason=reason)
    is_end = is_end and shard_of(node.kind) in _KEEPS_ELEMENTS
    inputs = tuple(_of_batches(upstream, is_end=is_end) for upstream in node.inputs)
    if node.kind == "shuffle":
        return _of_shuffle(node, inputs[0], "local")
    return ShardingPlan(node, "local", inputs)


def _of_samples(node: Node, *, has_fixed_shards: bool = False) -> ShardingPlan:
    """Plans a transformation that yields samples.

    `has_fixed_shards` means that the samples are batched in this order. A rank then gets the same
    samples in every pass, and can cache them.
    """
    if node.reads_records:
        return ShardingPlan(node, "local", (ShardingPlan(node.inputs[0], "global"),))
    reason = _why_global(node)
    if reason:
        return ShardingPlan(node, "global", reason=reason)
    are_fixed = has_fixed_shards and shard_of(node.kind) in (Shard.MAP, Shard.FIXED_ORDER)
    inputs = tuple(_of_samples(upstream, has_fixed_shards=are_fixed) for upstream in node.inputs)
    if node.kind == "cache" and inputs[0].is_sharded and not has_fixed_shards:
        return ShardingPlan(node, "global", reason=Reason(Unsharded.CACHE_MOVES))
    if node.kind == "shuffle":
        return _of_shuffle(node, inputs[0], "unmapped")
    if node.kind == "map":
        reason = _why_not_deferred(node, inputs)
        if reason:
            return ShardingPlan(node, "global", reason=reason)
        return ShardingPlan(node, "local", inputs)
    if not any(plan.is_sharded for plan in inputs):
        return ShardingPlan(node, "global", inputs)
    return ShardingPlan(node, "local" if node.kind == "cache" else "unmapped", inputs)


def _of_shuffle(node: Node, upstream: ShardingPlan, scope: Scope) -> ShardingPlan:
    """Plans a shuffle.

    Rebuilding a shuffle needs its seed generator, which is costly to find. So a shuffle is rebuilt
    only if that lets a map before it be sharded.
    """
    if not upstream.is_sharded:
        return ShardingPlan(node, "global", (_all_global(upstream),))
    reason = node.why_global()
    if reason:
        return ShardingPlan(node, "global", reason=reason)
    return ShardingPlan(node, scope, (upstream,))


def _why_global(node: Node) -> Reason | None:
    if node.kind == "shuffle":
        return None  # see `_of_shuffle`
    if node.kind == "filter" and any(upstream.reads_records for upstream in node.walk()):
        return Reason(Unsharded.FILTERS_RECORDS)
    if cause := _NEEDS_ALL_SAMPLES.get(shard_of(node.kind)):
        return Reason(cause, name_of(node.kind)) if node.inputs else None
    return node.why_global()


def _why_not_deferred(node: Node, inputs: tuple[ShardingPlan, ...]) -> Reason | None:
    """Returns why a map cannot wait until its input is batched and sharded; None if it can."""
    sizes = [source.element_bytes for plan in inputs for source in plan.global_nodes()]
    if None in sizes:
        return Reason(Unsharded.UNEQUAL_SHAPES)
    if node.element_bytes is None:
        return None
    if sum(filter(None, sizes)) > max(_SMALL_BYTES, _TIMES_LARGER * node.element_bytes):
        return Reason(Unsharded.LARGE_INPUT)
    return None


def explain_plan(plan: ShardingPlan, size: int) -> str:
    """Formats a table of the transformations, the last first.

    Each line shows the samples to which one of `size` ranks applies the transformation.
    """
    scopes = {
        "global": "all",
        "unmapped": "all, before they are mapped",
        "local": f"its own, 1 of {size}",
    }

    def lines_of(subplan: ShardingPlan) -> Iterator[tuple[str, str]]:
        node = subplan.node
        description = scopes[subplan.scope]
        if subplan.reason:
            description += f". {subplan.reason.with_remedy()}"
        if node.reads_records:
            yield "records", description
            return
        yield name_of(node.kind), description
        for upstream in subplan.inputs or [ShardingPlan(one, "global") for one in node.inputs]:
            yield from lines_of(upstream)

    lines = [("", "samples per rank"), *lines_of(plan)]
    width = max(len(kind) for kind, _ in lines)
    return "\n".join(f"{kind:<{width}}  {text}" for kind, text in lines)
