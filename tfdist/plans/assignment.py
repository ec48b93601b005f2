"""Load balancing by longest processing time first (LPT)."""

from collections.abc import Collection, Mapping, Sequence


def assign_to_ranks(costs: Sequence[float], ranks: int) -> list[int]:
    """Returns a rank for each item, so that the ranks' total costs are balanced.

    The highest total is at most 4/3 - 1 / (3 * ranks) times the optimum.

    ```
    costs [8, 7, 6, 5, 4]    largest first, each to the least loaded rank:    rank 0  8 + 5 + 4
                                                                              rank 1  7 + 6
    ```

    Example:
        >>> assign_to_ranks([8, 7, 6, 5, 4], ranks=2)
        [0, 1, 1, 0, 0]

    Reference:
        Graham 1969, "Bounds on multiprocessing timing anomalies", theorem 2.
    """
    owners = [0] * len(costs)
    loads = [0.0] * ranks
    for index in sorted(range(len(costs)), key=lambda index: -costs[index]):
        owners[index] = min(range(ranks), key=loads.__getitem__)
        loads[owners[index]] += costs[index]
    return owners


def assign_holders(
    sizes: Sequence[int], holders: Sequence[Collection[int]], hosts: Mapping[int, str]
) -> list[list[int]]:
    """Assigns each item to two of the ranks in `hosts`, on different hosts if there are several.

    `hosts` maps each rank to its host, and `holders[i]` are the ranks that hold item i now. An item
    stays with such a rank unless the rank would exceed its fair share of the total size. So little
    is sent when ranks join or leave.

    Example:
        >>> assign_holders([5, 5], [{0, 1}, {1}], hosts={0: "a", 1: "a", 2: "b", 3: "b"})
        [[0, 2], [1, 3]]
    """
    assigned = [list[int]() for _ in sizes]
    loads = dict.fromkeys(hosts, 0)
    share = 2 * sum(sizes) / len(hosts)
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        chosen = assigned[index]
        for _ in range(min(2, len(hosts))):
            free = [rank for rank in hosts if rank not in chosen]
            free = [rank for rank in free if not chosen or hosts[rank] != hosts[chosen[0]]] or free
            keepers = [
                rank
                for rank in free
                if rank in holders[index] and loads[rank] + sizes[index] / 2 <= share
            ]
            chosen.append(min(keepers or free, key=loads.__getitem__))
            loads[chosen[-1]] += sizes[index]
    return assigned


def assign_within_hosts(sizes: Sequence[int], hosts: Mapping[int, str]) -> list[list[int]]:
    """Assigns each item to one rank of every host.

    Example:
        >>> assign_within_hosts([5, 4], hosts={0: "a", 1: "a", 2: "b"})
        [[0, 2], [1, 2]]
    """
    by_host = []
    for host in dict.fromkeys(hosts.values()):
        host_ranks = [rank for rank in hosts if hosts[rank] == host]
        owners = assign_to_ranks(sizes, len(host_ranks))
        by_host.append([host_ranks[owner] for owner in owners])
    return [list(ranks) for ranks in zip(*by_host, strict=True)]
