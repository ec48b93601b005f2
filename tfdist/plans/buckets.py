"""Gradient bucketing: which gradients are all-reduced or reduce-scattered together."""

import bisect
import collections
import heapq
import itertools
from collections.abc import Sequence

from tfdist.plans.segments import plan_cuts

DEFAULT_FUSION_BYTES = 16 * 2**20
MAX_MESSAGE_BYTES = 2**32
"""The size to which oversized messages are cut: 2^30 floats, since XLA and MPI count in int32."""
_SMALL_BYTES = 2**20
_LEAST_BUCKETS = 8
_MAX_PADDING = 1.05
_CUT_BYTES = 256  # a slice that starts at a multiple of this is no copy


def plan_gradients(
    sizes_bytes: Sequence[int], dtypes: Sequence[str], fusion_bytes: int = DEFAULT_FUSION_BYTES
) -> list[list[int]]:
    """Groups a step's gradients, given in layer order, into buckets of their indices.

    The buckets are in reverse layer order, in which a backward pass produces gradients. The first
    and last buckets are kept small, and `full_bytes` gives the capacity of the others.

    Example:
        >>> plan_gradients([2**20] * 4, ["float32"] * 4)
        [[3], [2], [1], [0]]
    """
    return plan_buckets(
        sizes_bytes, dtypes, full_bytes(sum(sizes_bytes), fusion_bytes), _SMALL_BYTES, _SMALL_BYTES
    )


def plan_large_buckets(
    sizes_bytes: Sequence[int],
    dtypes: Sequence[str],
    fusion_bytes: int = DEFAULT_FUSION_BYTES,
    max_bytes: int = MAX_MESSAGE_BYTES,
) -> list[list[int]]:
    """Plans a few large buckets: one for each part into which `plan_cuts` cuts a backward pass.

    This is for steps that are compiled for GPUs, where the host waits for each message. A part with
    more than `max_bytes` gets several buckets. If `fusion_bytes` is not the default, the result is
    that of `plan_gradients`.

    Example:
        >>> plan_large_buckets([2**24] * 5, ["float32"] * 5)
        [[4, 3], [2, 1], [0]]
        >>> plan_large_buckets([2**24] * 5, ["float32"] * 5, max_bytes=2**24)
        [[4], [3], [2], [1], [0]]
    """
    small = plan_gradients(sizes_bytes, dtypes, fusion_bytes)
    if fusion_bytes != DEFAULT_FUSION_BYTES:
        return small
    large = []
    for part in map(sorted, plan_cuts(small, sizes_bytes, fusion_bytes)):
        sizes = [sizes_bytes[index] for index in part]
        for bucket in plan_buckets(sizes, [dtypes[index] for index in part], max_bytes):
            large.append([part[position] for position in bucket])
    return large


def full_bytes(total_bytes: int, fusion_bytes: int) -> int:
    """Returns the bucket capacity: an eighth of the total, or 1 MiB if that is more.

    The capacity never exceeds `fusion_bytes`. The last bucket cannot overlap with the backward
    pass, so it should be a small part of the total.
    """
    return min(fusion_bytes, max(_SMALL_BYTES, total_bytes // _LEAST_BUCKETS))


def plan_buckets(
    sizes_bytes: Sequence[int],
    dtypes: Sequence[str],
    fusion_bytes: int = DEFAULT_FUSION_BYTES,
    first_bytes: int | None = None,
    last_bytes: int = 0,
) -> list[list[int]]:
    """Groups tensors, given in layer order, into buckets that are reduced as one message each.

    ```
    layer          1        2        3        4     backward produces layer 4's gradient first
    sizes_bytes   [40,      8,       8,       8]    fusion_bytes = 16
    buckets       [[3, 2],           [1], [0]]      reverse order; a larger tensor goes alone
                    8+8               8    40
    ```

    A bucket holds one dtype, and at most `fusion_bytes` unless a single tensor is larger. Tensors
    of several dtypes fill one open bucket for each dtype; buckets are ordered by their first
    tensor. The network is idle until the first bucket is full, so that one closes at `first_bytes`.
    No computation overlaps with the last bucket, so its final `last_bytes` are split off.

    Example:
        >>> plan_buckets([8, 8, 8, 8], ["float32"] * 4, fusion_bytes=32, last_bytes=8)
        [[3, 2, 1], [0]]

    Reference:
        Sergeev and Del Balso 2018, arXiv 1802.05799, section 4 (tensor fusion). There the threshold
        is filled by what is ready when a cycle ends; here the plan is the same on every rank by
        construction. A short first bucket: Li et al. 2020, arXiv 2006.15704, section 4.2.
    """
    fusion_bytes = min(fusion_bytes, sendable_bytes())
    buckets: list[list[int]] = []
    open_buckets: dict[str, tuple[list[int], int]] = {}
    for index in reversed(range(len(sizes_bytes))):
        bucket, filled_bytes = open_buckets.get(dtypes[index], ([], 0))
        is_full = len(buckets) == 1 and first_bytes is not None and filled_bytes >= first_bytes
        if not bucket or is_full or filled_bytes + sizes_bytes[index] > fusion_bytes:
            bucket = []
            filled_bytes = 0
            buckets.append(bucket)
        bucket.append(index)
        open_buckets[dtypes[index]] = (bucket, filled_bytes + sizes_bytes[index])
    if not buckets or not last_bytes:
        return buckets
    *others, last = buckets
    left_bytes = list(itertools.accumulate(sizes_bytes[index] for index in reversed(last)))
    cut = len(last) - bisect.bisect_right(left_bytes, last_bytes)
    return [*others, *(part for part in (last[:cut], last[cut:]) if part)]


def sendable_bytes() -> int:
    """Returns the most bytes that one message can have: almost 2^31 floats.

    The margin below 2^31 leaves room for alignment.
    """
    return int(1.999 * MAX_MESSAGE_BYTES)


def message_spans(count: int, item_bytes: int) -> list[range]:
    """Divides items of one size into runs that fit in a message each.

    If all items fit in one message, they form one run, even above `MAX_MESSAGE_BYTES`. The
    compression residuals in checkpoints have that layout.

    Example:
        >>> message_spans(5, 2**31)
        [range(0, 2), range(2, 4), range(4, 5)]
    """
    if 0 < count * item_bytes <= sendable_bytes():
        return [range(count)]
    step = max(1, MAX_MESSAGE_BYTES // item_bytes)
    return [range(start, min(start + step, count)) for start in range(0, count, step)]


def plan_owner_buckets(
    sizes_bytes: Sequence[int], dtypes: Sequence[str], owners: Sequence[int], fusion_bytes: int
) -> list[list[int]]:
    """Groups tensors, in layer order, into buckets of one dtype with shards of similar size.

    ```
    owner         0   0   1   1
    sizes_bytes  [8,  8,  8,  8]      a reduce-scatter pads all shards to the longest one:
    buckets      [[3, 1], [2, 0]]     [3, 2] would send 16 bytes of padding
    ```

    A shard is the tensors in a bucket that one rank owns. A bucket is filled by repeatedly
    extending its shortest shard with that owner's last remaining tensor, which the backward pass
    produces first. A bucket is full once it has `fusion_bytes` and at most 5 % of padding. So a
    bucket may be large: see `cut_owner_bucket`.
    """
    buckets = []
    for dtype in dict.fromkeys(reversed(dtypes)):
        remaining: dict[int, list[int]] = {owner: [] for owner in owners}
        for index, owner in enumerate(owners):
            if dtypes[index] == dtype:
                remaining[owner].append(index)
        while any(remaining.values()):
            buckets.append(_fill(remaining, sizes_bytes, fusion_bytes))
    return buckets


def cut_owner_bucket(
    bucket: Sequence[int], sizes_bytes: Sequence[int], owners: Sequence[int], shard_bytes: int
) -> list[list[tuple[int, range]]]:
    """Cuts a bucket into messages with about `shard_bytes` at most for each owner.

    Each message is a list of pairs: a tensor's index, and a range of that tensor's bytes.

    The shards of all owners are cut at the same offsets, even in the middle of a tensor. That
    bounds the memory, and adds no padding except for alignment.

    Example:
        >>> cut_owner_bucket([2, 1, 0], [512, 1024, 512], [0, 1, 0], 512)
        [[(2, range(0, 512)), (1, range(0, 512))], [(1, range(512, 1024)), (0, range(0, 512))]]
    """
    starts = {}
    ends = collections.Counter[int]()
    for index in bucket:
        starts[index] = ends[owners[index]]
        ends[owners[index]] += sizes_bytes[index]
    longest = max(1, *ends.values())
    messages: list[list[tuple[int, range]]] = [[] for _ in range(0, longest, shard_bytes)]
    step = -(-longest // len(messages))
    for index, start in starts.items():
        size = sizes_bytes[index]
        if not size:
            messages[0].append((index, range(0)))
        for number in range(start // step, -(-(start + size) // step)):
            first = _aligned_cut(number * step - start, size)
            end = _aligned_cut((number + 1) * step - start, size)
            if first < end:
                messages[number].append((index, range(first, end)))
    return [message for message in messages if message]


def _aligned_cut(offset: int, size: int) -> int:
    """Rounds an offset up to a multiple of `_CUT_BYTES`, within a tensor of `size` bytes."""
    aligned = (offset + _CUT_BYTES - 1) // _CUT_BYTES * _CUT_BYTES
    return min(max(aligned, 0), size)


def _fill(
    remaining: dict[int, list[int]], sizes_bytes: Sequence[int], fusion_bytes: int
) -> list[int]:
    """Removes the tensors of one bucket from the owners' remaining ones."""
    bucket: list[int] = []
    total_bytes = 0
    longest_bytes = 0
    # The shortest shard comes first, and of equal ones that with the latest tensor.
    shards = [(0, -indices[-1], owner) for owner, indices in remaining.items() if indices]
    heapq.heapify(shards)
    while shards:
        sent_bytes = longest_bytes * len(remaining)
        if bucket and total_bytes >= fusion_bytes and sent_bytes <= _MAX_PADDING * total_bytes:
            break
        shard_bytes, _, owner = heapq.heappop(shards)
        index = remaining[owner].pop()
        bucket.append(index)
        shard_bytes += sizes_bytes[index]
        total_bytes += sizes_bytes[index]
        longest_bytes = max(longest_bytes, shard_bytes)
        if remaining[owner]:
            heapq.heappush(shards, (shard_bytes, -remaining[owner][-1], owner))
    return bucket
