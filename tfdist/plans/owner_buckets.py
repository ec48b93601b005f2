"""Gradient bucketing for reduce-scatter, where each gradient goes to its owning rank only."""

from collections.abc import Sequence

_MAX_PADDING = 1.05


def plan_owner_buckets(
    sizes_bytes: Sequence[int], dtypes: Sequence[str], owners: Sequence[int], fusion_bytes: int
) -> list[list[int]]:
    """Groups tensors, given in layer order, into buckets of one dtype in which all owners have shards of similar size.

    ```
    owner         0   0   1   1
    sizes_bytes  [8,  8,  8,  8]      a reduce-scatter gives each rank equally much, so all shards are padded
    buckets      [[3, 1], [2, 0]]     to the longest one: [3, 2] would send 16 bytes of padding
    ```

    The shortest shard takes its owner's last remaining tensor, which the backward pass produces first. A bucket is full once it has
    `fusion_bytes` and at most 5 % of padding.
    """
    buckets = []
    for dtype in dict.fromkeys(reversed(dtypes)):
        left = {owner: [index for index, each in enumerate(owners) if each == owner and dtypes[index] == dtype] for owner in owners}
        while any(left.values()):
            buckets.append(_fill(left, sizes_bytes, fusion_bytes))
    return buckets


def _fill(left: dict[int, list[int]], sizes_bytes: Sequence[int], fusion_bytes: int) -> list[int]:
    """Removes the tensors of one bucket from the owners' remaining ones."""
    bucket: list[int] = []
    shard_bytes = dict.fromkeys(left, 0)
    while any(left.values()):
        total_bytes, sent_bytes = sum(shard_bytes.values()), max(shard_bytes.values()) * len(shard_bytes)
        if bucket and total_bytes >= fusion_bytes and sent_bytes <= _MAX_PADDING * total_bytes:
            break
        owner = min((owner for owner in left if left[owner]), key=lambda owner: (shard_bytes[owner], -left[owner][-1]))
        bucket.append(left[owner].pop())
        shard_bytes[owner] += sizes_bytes[bucket[-1]]
    return bucket
