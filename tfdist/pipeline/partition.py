"""The solver that partitions layers into stages."""

import itertools
import math
from collections.abc import Callable, Sequence

from tfdist.errors import InvalidArgumentError


def partition(
    costs: Sequence[float],
    stages: int,
    is_allowed: Callable[[int, int], bool] = lambda start, end: True,
) -> list[int]:
    """Partitions a sequence of layers so as to minimize the cost of the slowest stage.

    ```
    best(n, k) = min over m < n of max(best(m, k - 1), costs[m] + ... + costs[n - 1])
    ```

    Ties go to the least sum of squares, which balances the other stages too. A stage for which
    `is_allowed(start, end)` is false has infinite cost.

    Returns:
        The index of each stage's first layer; the first is 0.

    Example:
        >>> partition([1.0, 1.0, 4.0, 1.0, 1.0, 1.0], 3)
        [0, 2, 3]
    """
    if not 1 <= stages <= len(costs):
        raise InvalidArgumentError(
            "Each stage needs at least one layer: use fewer stages.",
            stages=stages,
            layers=len(costs),
        )
    before = [0.0, *itertools.accumulate(costs)]
    # For the first n layers in k stages: the slowest stage, the sum of squares, and the starts of
    # the stages.
    best: dict[int, tuple[float, float, list[int]]] = {0: (0.0, 0.0, [])}
    for stage in range(stages):
        best = {
            n: min(
                _extend(best[m], before[n] - before[m] if is_allowed(m, n) else math.inf, m)
                for m in best
                if m < n
            )
            for n in range(stage + 1, len(costs) - (stages - stage - 1) + 1)
        }
    return best[len(costs)][2]


def _extend(
    solution: tuple[float, float, list[int]], cost: float, start: int
) -> tuple[float, float, list[int]]:
    slowest, squares, starts = solution
    return max(slowest, cost), squares + cost**2, [*starts, start]
