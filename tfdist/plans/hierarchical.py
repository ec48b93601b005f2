"""Hierarchical all-reduce: inside the hosts first, then over the slower network between them."""

import itertools
from collections.abc import Iterator, Sequence

import numpy as np

from tfdist.errors import InvalidArgumentError
from tfdist.plans.plan import in_each, in_turn, Plan, shard_bounds, side_by_side, transfers
from tfdist.plans.ring import ring, ring_all_gather, ring_reduce_scatter


def hierarchical(hosts: Sequence[Sequence[int]], length: int) -> Plan:
    """Plans a reduce-scatter in each host, an all-reduce across hosts, and a local all-gather.

    ```
    p = 4, hosts (0 1) (2 3), shards A B
    inside    0 -B> 1   0 <A- 1          2 -B> 3   2 <A- 3           add
    across    0 -A"> 2  0 <A'- 2         1 -B"> 3  1 <B'- 3          add (A' A" are halves of A)
              0 -A'> 2  0 <A"- 2         1 -B'> 3  1 <B"- 3          replace
    inside    0 -A> 1   0 <B- 1          2 -A> 3   2 <B- 3           replace

    p = 6, hosts (0 1 2) (3 4 5), shards A B C
    inside    rings of 3 in each host: rank 0 and 3 get A, 1 and 4 get B, 2 and 5 get C
    across    A between 0 and 3, B between 1 and 4, C between 2 and 5, at once
    inside    rings of 3
    ```

    `0 -B> 1` means that rank 0 sends shard B to rank 1.

    Cost, with p ranks and k ranks per host: `2(k - 1) + 2(p/k - 1)` rounds. Each rank sends
    `2(length / k)(1 - k/p)` elements to other hosts, so a host's link carries as much as it would
    with one rank per host.

    Args:
        hosts: The ranks of each host. All hosts need the same number of ranks; if they differ, use
            `hierarchical_master`.
        length: The number of elements in the array.

    Example:
        >>> len(hierarchical([[0, 1], [2, 3]], 8).rounds())
        4

    Reference:
        Jia et al. 2018, arXiv 1807.11205, section 3.3 has the version with masters; this one, which
        users of NCCL know from Horovod's hierarchical all-reduce, keeps every rank of a host busy.
    """
    per_host = len(hosts[0])
    if any(len(ranks) != per_host for ranks in hosts):
        raise InvalidArgumentError(
            "algorithm='hierarchical' needs the same number of ranks on every host; use "
            "algorithm='hierarchical_master'.",
            ranks_per_host=[len(ranks) for ranks in hosts],
        )
    shards = itertools.pairwise(shard_bounds(length, per_host).tolist())
    between = [
        ring(len(hosts), end - start).placed(ranks, start, per_host * len(hosts), length)
        for ranks, (start, end) in zip(zip(*hosts, strict=True), shards, strict=True)
    ]
    return in_turn(
        in_each(ring_reduce_scatter, hosts, length),
        side_by_side(*between),
        in_each(ring_all_gather, hosts, length),
    )


def hierarchical_master(hosts: Sequence[Sequence[int]], length: int) -> Plan:
    """Plans a reduce to each host's master, an all-reduce among masters, and a local broadcast.

    ```
    p = 4, hosts (0 1) (2 3), shards A B
    to the master     0 -B> 1   0 <A- 1          2 -B> 3   2 <A- 3       add
                      1 -B> 0                    3 -B> 2                 replace
    masters           0 -AB/2> 2   0 <AB/2- 2    and again               add, replace
    from the master   0 -B> 1                    2 -B> 3                 replace
                      0 -A> 1   0 <B- 1          2 -A> 3   2 <B- 3       replace

    p = 6, hosts (0 1 2) (3 4 5), shards A B C
    to the master     rings of 3, then 1 -B> 0, then 2 -C> 0 (3 likewise)
    masters           0 and 3
    from the master   0 -B> 1, 0 -C> 2 (3 likewise), then rings of 3
    ```

    Cost, with k ranks per host: `4(k - 1) + 2(p/k - 1)` rounds; a master sends `2 length (1 - k/p)`
    elements across.

    The arguments are those of `hierarchical`, but hosts may have different numbers of ranks. The
    first rank of each host is that host's master.

    Example:
        >>> len(hierarchical_master([[0, 1], [2, 3]], 8).rounds())
        6

    Reference:
        Jia et al. 2018, arXiv 1807.11205, section 3.3: p = 1024, k = 16 takes 186 rounds where a
        ring takes 2046.
    """
    masters = ring(len(hosts), length).placed(
        [ranks[0] for ranks in hosts], 0, sum(map(len, hosts)), length
    )
    return in_turn(
        in_each(_to_master, hosts, length), masters, in_each(_from_master, hosts, length)
    )


def _to_master(size: int, length: int) -> Plan:
    return in_turn(ring_reduce_scatter(size, length), _one_by_one(size, length, to_master=True))


def _from_master(size: int, length: int) -> Plan:
    return in_turn(_one_by_one(size, length, to_master=False), ring_all_gather(size, length))


def _one_by_one(size: int, length: int, *, to_master: bool) -> Plan:
    """Gathers the shards to rank 0, or scatters them from it, one per round."""

    def rounds() -> Iterator[np.ndarray]:
        bounds = shard_bounds(length, size)
        for rank in range(1, size):
            source, destination = (rank, 0) if to_master else (0, rank)
            yield transfers([source], [destination], bounds[rank], bounds[rank + 1], add=False)

    return Plan(size, length, rounds)
