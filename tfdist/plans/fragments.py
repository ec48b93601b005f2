"""Model fragments that are synchronized one after the other."""

from collections.abc import Sequence


def plan_fragments(sizes: Sequence[int], count: int) -> list[slice]:
    """Splits a list of weights into `count` contiguous fragments of similar total size.

    A weight is never split, so fewer than `count` weights give one fragment each.

    Example:
        >>> plan_fragments([4, 4, 2, 6, 8], count=3)
        [slice(0, 2, None), slice(2, 4, None), slice(4, 5, None)]
    """
    total = sum(sizes)
    before = 0
    first = 0
    fragments: list[slice] = []
    for index, size in enumerate(sizes):
        before += size
        left = len(sizes) - index - 1
        is_full = before * count >= total * (len(fragments) + 1)
        if (is_full or left < count - len(fragments)) and (len(fragments) < count - 1 or not left):
            fragments.append(slice(first, index + 1))
            first = index + 1
    return fragments


def count_fragment_syncs(steps: int, every_steps: int, fragments: int) -> int:
    """Returns the number of fragment synchronizations that are due after `steps` steps.

    Example:
        >>> [count_fragment_syncs(steps, every_steps=6, fragments=4) for steps in range(7)]
        [0, 0, 1, 2, 2, 3, 4]
    """
    return steps * fragments // every_steps
