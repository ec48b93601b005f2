"""The global random generators of Python and NumPy."""

import functools
import random

import numpy as np

_PYTHON = 625
_NUMPY = 624
_GAUSS = 1
_WORDS = 624  # the Mersenne Twister renews these after as many draws
_MAX_RENEWALS = 2000
# Process-wide, as Python's generator is.
_unseeded_states: list[tuple[int, ...]] = []


def mark_as_unseeded() -> None:
    """Records that the script has not seeded Python's generator so far."""
    _unseeded_states[:] = [random.getstate()[1]]


def is_python_unseeded() -> bool:
    """Returns whether Python's generator, which seeds Keras's layers, is known to have no seed."""
    return any(_leads_to(state, random.getstate()[1][:_WORDS]) for state in _unseeded_states)


@functools.lru_cache(maxsize=1)
def _leads_to(state: tuple[int, ...], words: tuple[int, ...]) -> bool:
    """Returns whether up to about a million draws, and no `random.seed`, lie between two states."""
    generator = random.Random()
    generator.setstate((3, state, None))
    for _ in range(_MAX_RENEWALS):
        if generator.getstate()[1][:_WORDS] == words:
            return True
        generator.getrandbits(32 * _WORDS)
    return False


def random_state() -> np.ndarray:
    """Returns the states of both generators as one float64 array of fixed length.

    Their integers are below 2^32, so float64 holds them exactly.
    """
    _, python, gauss = random.getstate()
    _, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    return np.array(
        [*python, np.nan if gauss is None else gauss, *keys, position, has_gauss, cached],
        np.float64,
    )


def numpy_part(state: np.ndarray) -> np.ndarray:
    """Returns what belongs to NumPy's generator in a result of `random_state`."""
    return state[_PYTHON + _GAUSS :]


def set_random_state(state: np.ndarray) -> None:
    """Loads what `random_state` returned."""
    python = state[:_PYTHON]
    gauss = state[_PYTHON]
    rest = numpy_part(state)
    random.setstate(
        (3, tuple(int(number) for number in python), None if np.isnan(gauss) else float(gauss))
    )
    keys = rest[:_NUMPY]
    position, has_gauss, cached = rest[_NUMPY:]
    np.random.set_state(
        ("MT19937", keys.astype(np.uint32), int(position), int(has_gauss), float(cached))
    )
