"""The global random generators of Python and NumPy."""

import random

import numpy as np

_PYTHON = 625
_NUMPY = 624
_GAUSS = 1
# Process-wide, as Python's generator is.
_unseeded_gauss: list[float] = []


def mark_as_unseeded() -> None:
    """Lets `is_python_unseeded` notice a later `random.seed`, which drops the cached Gaussian."""
    while random.getstate()[2] is None:
        random.gauss(0, 1)
    _unseeded_gauss[:] = [random.getstate()[2]]


def is_python_unseeded() -> bool:
    """Returns whether Python's generator, which seeds Keras's layers, is known to have no seed."""
    return random.getstate()[2] in _unseeded_gauss


def random_state() -> np.ndarray:
    """Their states as one array of fixed length; integers below 2^32 are exact in float64."""
    _, python, gauss = random.getstate()
    _, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    return np.array(
        [*python, np.nan if gauss is None else gauss, *keys, position, has_gauss, cached],
        np.float64,
    )


def set_random_state(state: np.ndarray) -> None:
    """Loads what `random_state` returned."""
    python = state[:_PYTHON]
    gauss = state[_PYTHON]
    rest = state[_PYTHON + _GAUSS :]
    random.setstate(
        (3, tuple(int(number) for number in python), None if np.isnan(gauss) else float(gauss))
    )
    keys = rest[:_NUMPY]
    position, has_gauss, cached = rest[_NUMPY:]
    np.random.set_state(
        ("MT19937", keys.astype(np.uint32), int(position), int(has_gauss), float(cached))
    )
