"""The assignment of pipeline stages to ranks."""

import itertools
from collections.abc import Sequence

from tfdist.errors import InvalidArgumentError


def pipelines_of(size: int, ranks: int, *, has_local_steps: bool = False) -> list[tuple[int, ...]]:
    """Divides `size` ranks into pipelines of `ranks` ranks, each listed in stage order.

    ```
    8 ranks, 4 per pipeline       stage 0   1   2   3
                   pipeline 0    rank  0   2   4   6
                   pipeline 1    rank  1   3   5   7
    ```

    Ranks are numbered host by host, so consecutive ranks tend to share a host. The replicas of a
    stage get consecutive ranks, since the gradients that they all-reduce are larger than the
    activations between stages. With local steps, only the stages of a pipeline wait for each other
    in every step, so these stages get consecutive ranks instead.
    """
    if ranks < 1 or size % ranks:
        raise InvalidArgumentError(
            "`pipelined` must be a positive divisor of the number of ranks.",
            pipelined=ranks,
            ranks=size,
        )
    if has_local_steps:
        return [tuple(range(first, first + ranks)) for first in range(0, size, ranks)]
    return [tuple(range(first, size, size // ranks)) for first in range(size // ranks)]


def neighbours(pipelines: Sequence[Sequence[int]], first: int) -> list[tuple[int, ...]]:
    """Pairs each stage with the next, from stage `first` on; unpaired ranks are alone.

    Calls with `first=0` and `first=1` together cover all neighbours.

    Example:
        >>> neighbours([(0, 1, 2)], 0), neighbours([(0, 1, 2)], 1)
        ([(0, 1), (2,)], [(0,), (1, 2)])
    """
    groups = []
    for ranks in pipelines:
        cuts = [0, *range(2 - first, len(ranks), 2), len(ranks)]
        groups += [tuple(ranks[start:end]) for start, end in itertools.pairwise(cuts)]
    return groups
