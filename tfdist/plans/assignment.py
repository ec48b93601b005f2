"""Load balancing by longest processing time first (LPT)."""

from collections.abc import Sequence


def assign_to_ranks(costs: Sequence[float], ranks: int) -> list[int]:
    """Assigns each item to a rank; the highest load is at most 4/3 - 1/(3 ranks) times the optimum.

    ```
    costs [8, 7, 6, 5, 4]        largest first, each to the least loaded rank:      rank 0  8 + 5 + 4
                                                                                    rank 1  7 + 6
    ```

    Example:
        >>> assign_to_ranks([8, 7, 6, 5, 4], ranks=2)
        [0, 1, 1, 0, 0]

    Reference:
        Graham 1969, "Bounds on multiprocessing timing anomalies", theorem 2.
    """
    owners, loads = [0] * len(costs), [0.0] * ranks
    for index in sorted(range(len(costs)), key=lambda index: -costs[index]):
        owners[index] = min(range(ranks), key=loads.__getitem__)
        loads[owners[index]] += costs[index]
    return owners
