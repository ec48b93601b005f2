"""Cuts a step's graph into segments for XLA, between the operations that it cannot compile."""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

_CUTS = (0.4, 0.8)
"""The fractions of the gradients' bytes by which a backward pass is cut.

Each cut costs memory and time. The last part is the smallest, since nothing overlaps with it.
"""


class Node(NamedTuple):
    """An operation of a graph.

    Attributes:
        needs: The indices of the nodes that must run before it; all are lower than its own.
        device: The device for which it can be compiled; None if it must run outside of XLA.
    """

    needs: Sequence[int]
    device: str | None


def plan_cuts(
    buckets: Sequence[Sequence[int]], sizes_bytes: Sequence[int], fusion_bytes: int
) -> list[list[int]]:
    """Joins gradient buckets into at most three parts; the backward pass is cut after each part.

    A cut lets the gradients before it be sent while the backward pass continues. A part before a
    cut must have at least three quarters of `fusion_bytes`, since sending less early is not worth
    another segment.

    Example:
        >>> plan_cuts([[4], [3], [2], [1], [0]], [10] * 5, fusion_bytes=20)
        [[4, 3], [2, 1], [0]]
    """
    ends = [0, *itertools.accumulate(sum(sizes_bytes[i] for i in bucket) for bucket in buckets)]
    cuts = [0]
    for fraction in _CUTS:
        allowed = [
            cut
            for cut in range(cuts[-1] + 1, len(buckets))
            if ends[cut] - ends[cuts[-1]] >= 0.75 * fusion_bytes
        ]
        in_time = [cut for cut in allowed if ends[cut] <= fraction * ends[-1]]
        cuts += in_time[-1:] or allowed[:1]
    spans = itertools.pairwise([*cuts, len(buckets)])
    return [list(itertools.chain(*buckets[start:end])) for start, end in spans]


def plan_segments(nodes: Sequence[Node]) -> list[list[int]]:
    """Groups the nodes that can be compiled, such that no path leaves a group and returns to it.

    ```
    barrier -> forward, backward, pack -> all-reduce -> unpack, update
               '------ segment ------'                  '- segment -'
    ```

    Each node gets a level, which rises along each edge that enters a segment from outside. A node
    outside of XLA gets the lowest level that it can have, so that messages leave early. A node that
    can be compiled gets the highest level that it can have. So the forward pass stays with the
    backward pass, although the forward pass need not wait for the barrier, and optimizer state is
    read where it is updated. A segment consists of the nodes of one level and device.

    Example:
        >>> forward, barrier, backward = Node([], "GPU:0"), Node([], None), Node([0, 1], "GPU:0")
        >>> all_reduce, read_state = Node([2], None), Node([], "GPU:0")
        >>> update = Node([3, 4], "GPU:0")
        >>> plan_segments([forward, barrier, backward, all_reduce, read_state, update])
        [[0, 2], [4, 5]]
    """

    def rise(source: int, target: int) -> int:
        device = nodes[target].device
        enters_segment = device is not None and nodes[source].device != device
        return 1 if enters_segment else 0

    lowest: list[int] = []
    for index, node in enumerate(nodes):
        lowest.append(
            max((lowest[source] + rise(source, index) for source in node.needs), default=0)
        )
    levels = [max(lowest, default=0)] * len(nodes)
    for index in reversed(range(len(nodes))):
        if nodes[index].device is None:
            levels[index] = lowest[index]
        for source in nodes[index].needs:
            levels[source] = min(levels[source], levels[index] - rise(source, index))
    segments: dict[tuple[int, str], list[int]] = {}
    for index, node in enumerate(nodes):
        if node.device is not None:
            segments.setdefault((levels[index], node.device), []).append(index)
    return [segments[key] for key in sorted(segments)]
