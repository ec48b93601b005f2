"""Plans the messages of `shard_optimizer`: gradients to their owners, and new weights back.

A tensor's owner is the rank that keeps its optimizer state and updates it.
"""

import collections
import enum
import heapq
from collections.abc import Sequence
from typing import NamedTuple

from tfdist.plans import buckets

SPLIT_BY_ROWS = -1
"""Used in place of an owner's rank for a tensor of which each rank updates some rows."""

_MIN_CHUNK_BYTES = 2**20
_SLACK = 1.02  # so that a bias adds no message to those that its kernel fills
# A message cuts a tensor of every owner, so the graph grows with messages times ranks.
_MESSAGES_PER_MODEL = 64


class Route(enum.Enum):
    """How a message is laid out and sent."""

    ROWS = enum.auto()
    """Each rank's shard has an equal part of every tensor."""
    OWNERS = enum.auto()
    """Each rank's shard has the tensors that it owns, padded to the longest shard."""
    ALL_REDUCE = enum.auto()
    """All ranks get all tensors. This sends fewer bytes if the shards would be mostly padding."""


class OwnerMessage(NamedTuple):
    """A message's route and chunks; a chunk is a tensor's index and a range of its bytes."""

    route: Route
    chunks: list[tuple[int, range]]


def bucket_bytes(total_bytes: int, fusion_bytes: int) -> int:
    """Returns the bucket capacity, which grows beyond `fusion_bytes` for a large model."""
    return max(buckets.full_bytes(total_bytes, fusion_bytes), total_bytes // _MESSAGES_PER_MODEL)


def plan_owner_messages(
    sizes_bytes: Sequence[int],
    dtypes: Sequence[str],
    owners: Sequence[int],
    ranks: int,
    fusion_bytes: int,
    *,
    is_compiled: bool,
) -> list[OwnerMessage]:
    """Divides tensors, given in layer order, into messages in the order of the backward pass.

    For a tensor that is `SPLIT_BY_ROWS`, its entry in `sizes_bytes` and the byte ranges of its
    chunks refer to one rank's part. So the number of its chunks does not grow with the ranks.

    Example:
        >>> owners = [SPLIT_BY_ROWS, 0, 1]
        >>> plan = plan_owner_messages([8] * 3, ["float32"] * 3, owners, 2, 64, is_compiled=False)
        >>> [(route.name, chunks) for route, chunks in plan]
        [('OWNERS', [(2, range(0, 8)), (1, range(0, 8))]), ('ROWS', [(0, range(0, 8))])]
    """
    split = [index for index, owner in enumerate(owners) if owner == SPLIT_BY_ROWS]
    owned = [index for index, owner in enumerate(owners) if owner != SPLIT_BY_ROWS]
    split_bytes = [sizes_bytes[index] for index in split]
    owned_bytes = [sizes_bytes[index] for index in owned]
    capacity = bucket_bytes(ranks * sum(split_bytes) + sum(owned_bytes), fusion_bytes)

    split_plan = buckets.plan_buckets(split_bytes, [dtypes[i] for i in split], capacity // ranks)
    owned_plan = buckets.plan_owner_buckets(
        owned_bytes, [dtypes[i] for i in owned], [owners[i] for i in owned], capacity
    )
    # A bucket is ready once the backward pass has reached its earliest layer.
    in_order = heapq.merge(
        _renumber(split_plan, split), _renumber(owned_plan, owned), key=min, reverse=True
    )

    shard_bytes = int(_SLACK * max(fusion_bytes // ranks, capacity // ranks, _MIN_CHUNK_BYTES))
    # In a compiled step cutting and joining are copies, which pay only for a bucket that dwarfs
    # the others.
    if is_compiled:
        shard_bytes = 2 * max([shard_bytes, *sizes_bytes])
    # A rank holds up to four buffers at a time: two messages, each packed and unpacked.
    shard_bytes = min(shard_bytes, buckets.MAX_MESSAGE_BYTES // 4 // ranks)

    messages = []
    one_owner = [0] * len(owners)
    for bucket in in_order:
        route = _choose_route(bucket, sizes_bytes, owners, ranks)
        if route is Route.ALL_REDUCE:
            cut = buckets.cut_owner_bucket(bucket, sizes_bytes, one_owner, shard_bytes * ranks)
        else:
            cut = buckets.cut_owner_bucket(bucket, sizes_bytes, owners, shard_bytes)
        messages += [OwnerMessage(route, chunks) for chunks in cut]
    return messages


def plan_residual_messages(
    sizes_bytes: Sequence[int],
    dtypes: Sequence[str],
    owners: Sequence[int],
    ranks: int,
    fusion_bytes: int,
    *,
    is_compiled: bool,
) -> list[OwnerMessage]:
    """Divides gradients, each with one owner, into messages that have compression residuals.

    This plan is part of the checkpoint format and must not change. A stored residual is laid out
    like its message, and the checkpoint does not record which gradients the message held.
    """
    capacity = buckets.full_bytes(sum(sizes_bytes), fusion_bytes)
    shard_bytes = int(_SLACK * max(fusion_bytes // ranks, _MIN_CHUNK_BYTES))
    if is_compiled:
        shard_bytes = 2 * max([shard_bytes, *sizes_bytes])
    shard_bytes = min(shard_bytes, buckets.sendable_bytes() // ranks)

    messages = []
    for bucket in buckets.plan_owner_buckets(sizes_bytes, dtypes, owners, capacity):
        cut = buckets.cut_owner_bucket(bucket, sizes_bytes, owners, shard_bytes)
        messages += [OwnerMessage(Route.OWNERS, chunks) for chunks in cut]
    return messages


def _renumber(plan: list[list[int]], indices: Sequence[int]) -> list[list[int]]:
    """Maps a plan for a subset of the tensors back to all tensors: i becomes `indices[i]`."""
    return [[indices[position] for position in bucket] for bucket in plan]


def _choose_route(
    bucket: Sequence[int], sizes_bytes: Sequence[int], owners: Sequence[int], ranks: int
) -> Route:
    if owners[bucket[0]] == SPLIT_BY_ROWS:
        return Route.ROWS
    loads = collections.Counter[int]()
    for index in bucket:
        loads[owners[index]] += sizes_bytes[index]
    # An all-reduce sends each byte twice, and has twice the latency.
    saved_bytes = ranks * max(loads.values()) - 2 * loads.total()
    return Route.ALL_REDUCE if saved_bytes > _MIN_CHUNK_BYTES else Route.OWNERS
