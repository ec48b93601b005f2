"""The longest message of any backend: MPI, Horovod and many GPU kernels count in 32 bits."""

import numpy as np

MAX_BYTES = 2**30
"""The limit for host arrays, which are split without a copy."""
MAX_ELEMENTS = 2**31 - 1024
"""The limit for the input and the result of a tensor collective. Splitting a tensor copies it."""


def split_array(array: np.ndarray) -> list[np.ndarray]:
    """Splits an array into one or more flat parts of at most `MAX_BYTES` each.

    The parts are views if the array is contiguous.
    """
    flat = array.reshape(-1)
    if flat.nbytes <= MAX_BYTES:
        return [flat]
    length = MAX_BYTES // flat.itemsize
    return [flat[start : start + length] for start in range(0, flat.size, length)]
