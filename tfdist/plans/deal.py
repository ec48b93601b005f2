"""Who works on what, where each thing is done once."""

from collections.abc import Sequence


def deal(costs: Sequence[float], ranks: int) -> list[int]:
    """Gives each thing to one rank, so that the busiest has at most 4/3 - 1/(3 ranks) of what the best deal gives it.

    ```
    costs [8, 7, 6, 5, 4]        largest first, each to the rank that has least:    rank 0  8 + 5 + 4
                                                                                    rank 1  7 + 6
    ```

    Example:
        >>> deal([8, 7, 6, 5, 4], ranks=2)
        [0, 1, 1, 0, 0]

    Reference:
        Graham 1969, "Bounds on multiprocessing timing anomalies", theorem 2.
    """
    owners, loads = [0] * len(costs), [0.0] * ranks
    for index in sorted(range(len(costs)), key=lambda index: -costs[index]):
        owners[index] = min(range(ranks), key=loads.__getitem__)
        loads[owners[index]] += costs[index]
    return owners
