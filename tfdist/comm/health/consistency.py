"""Checks that all ranks enter a barrier for the same purpose, and builds the error if not.

A purpose is a text that says what a rank is about to do.
"""

import functools
import re
import zlib
from collections.abc import Sequence

import numpy as np

from tfdist.errors import RankMismatchError

_PREAMBLE = re.compile(
    r"\s*$|\t|  (?!\(0\))|Traceback|Graph execution error|Detected at node|Node: "
    r"|<stack traces|\d+ root error"
)
SAME_STEPS = (
    "Every rank must run the same steps: call fit, evaluate and predict on all ranks, with the "
    "same data and epochs."
)


def mismatch(
    texts: Sequence[str], left: np.ndarray, advice: str, *, has_failure: bool
) -> RankMismatchError:
    """Builds the error that lists what each rank was about to do, or why it has left.

    `texts` holds each rank's purpose, or its reason for leaving where `left` is true.
    """
    gone = [f"rank {rank} left ({text})" for rank, text in enumerate(texts) if left[rank]]
    present = [
        f"rank {rank} was about to: {text}" for rank, text in enumerate(texts) if not left[rank]
    ]
    if has_failure:
        return RankMismatchError(
            "A rank has failed, and the others cannot continue without it.",
            ranks="; ".join(gone + present),
        )
    return RankMismatchError(advice, ranks="; ".join(gone + present))


def describe_error(error: BaseException) -> str:
    r"""Summarizes an error in one short line, for other ranks.

    TensorFlow gives the cause only after the stack that built the operation.

    Example:
        >>> stack = "Graph execution error:\n\nDetected at node a:\n  File b\nNode: 'a'\n"
        >>> describe_error(OSError(stack + "{{node a}} No memory"))
        'OSError: No memory'
    """
    lines = re.sub(r"\{\{.*?\}\} ?", "", str(error)).splitlines()
    causes = dict.fromkeys(line.strip() for line in lines if not _PREAMBLE.match(line))
    # Only TensorFlow's causes span several lines.
    if "[[" not in str(error):
        causes = dict.fromkeys(list(causes)[:1])
    return f"{type(error).__name__}: {' '.join(causes or lines[:1])}"[:400]


@functools.lru_cache(maxsize=64)
def terms(text: str) -> tuple[int, int, int, int]:
    """Returns four integers whose sums over ranks show whether all have the same text.

    ```
    a, b = the two halves of a checksum of the text          terms: a, a^2, b, b^2
    all P ranks have the same a   <=>   P * sum of a^2 = (sum of a)^2
    ```

    So the check takes the log P rounds of an all-reduce, and no rank reads the texts of all others.
    """
    first, second = divmod(zlib.crc32(text.encode()), 2**16)
    return first, first**2, second, second**2


def are_equal(sums: Sequence[int], count: int) -> bool:
    """Returns whether `count` ranks had the same text, given the sums of their terms.

    Example:
        >>> are_equal([a + b for a, b in zip(terms("fit"), terms("fit"))], 2)
        True
        >>> are_equal([a + b for a, b in zip(terms("fit"), terms("evaluate"))], 2)
        False
    """
    first, first_squared, second, second_squared = map(int, sums)
    return count * first_squared == first**2 and count * second_squared == second**2
