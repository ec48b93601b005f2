"""The random state with which a job began, so that its restart can repeat unseeded draws.

It is stored whole, and not as a number: a script may have seeded any of its generators itself.
"""

from __future__ import annotations

import base64
import dataclasses
import os
import random
import secrets
from typing import cast

import numpy as np
from tensorflow.python.eager import context

from tfdist.comm.serialization import dumps, loads
from tfdist.errors import CheckpointError, CommunicationError
from tfdist.state.archives import Archives
from tfdist.state.checkpoint_file import committed
from tfdist.state.random_states import mark_as_unseeded, numpy_part, random_state, set_random_state
from tfdist.state.storage import storage_at, StorageError
from tfdist.state.torch_generator import set_torch_state, torch_state

VARIABLE = "TFDIST_SEEDS_FROM"


@dataclasses.dataclass
class _Start:
    """How the first strategy of this process began.

    Attributes:
        state: The state of all generators when `note_start` was first called.
        had_drawn: Whether the script had drawn from NumPy when a checkpoint first replaced the
            generator's state; None until then.
    """

    seeds: str
    is_numpy_seeded: bool = False
    is_tensorflow_seeded: bool = False
    state: str = ""
    had_drawn: bool | None = None


_starts: list[_Start] = []  # at most one; process-wide, as the generators are


def draw_seeds() -> str:
    """Returns the seeds of the run that `TFDIST_SEEDS_FROM` names, or else this process's own."""
    directory = os.environ.get(VARIABLE)
    stored = _stored_in(directory) if directory and not _starts else ""
    return stored or own_seeds()


def seeds_for_restart(stored: str) -> str:
    """Returns the seeds with which this process can repeat the run that has the `stored` seeds.

    Returns "" if it is too late for that: the script has drawn random numbers since its strategy
    was created, or has seeded TensorFlow.
    """
    if not _starts or _starts[0].state != _current_state() or _starts[0].is_tensorflow_seeded:
        return ""
    numbers, seed, torch = decode(stored)
    if _starts[0].is_numpy_seeded:  # the script keeps its seed, which may have changed on purpose
        numbers, _, torch = decode(own_seeds())
    return _encode((numbers, seed, torch))


def has_other_draws(stored: str) -> bool:
    """Returns whether the script has drawn different random numbers than an earlier run.

    Only NumPy's global generator counts, and `stored` holds the seeds of that run. The result is
    False if the script has seeded NumPy itself, or has not drawn from it yet.
    """
    if not stored or not _starts or _now("").is_numpy_seeded:
        return False
    then, own = (numpy_part(decode(seeds)[0]) for seeds in (stored, _starts[0].seeds))
    return _has_drawn() and not np.array_equal(then, own)


def note_resumption() -> None:
    """Records whether the script has drawn from NumPy, before a checkpoint replaces its state.

    A later `fit` would otherwise mistake the loaded state for draws by the script.
    """
    if _starts:
        _starts[0].had_drawn = _has_drawn()


def _has_drawn() -> bool:
    start = _starts[0]
    if start.had_drawn is not None:
        return start.had_drawn
    return not np.array_equal(numpy_part(decode(start.seeds)[0]), numpy_part(random_state()))


def _now(seeds: str) -> _Start:
    # `np.random.seed` discards the seed sequence that NumPy has started with.
    sequence = np.random.mtrand._rand._bit_generator._seed_seq  # type: ignore[attr-defined]
    return _Start(seeds, sequence is None, context.global_seed() is not None)


def own_seeds() -> str:
    """Returns the state of this process's generators, and a new seed for TensorFlow's."""
    return _encode((random_state(), secrets.randbits(31), torch_state()))


def use_seeds(seeds: str, *, is_unseeded: bool, is_restart: bool = False) -> int:
    """Sets the generators of Python, NumPy and PyTorch, and returns the seed for TensorFlow's.

    Args:
        seeds: A result of `draw_seeds`.
        is_unseeded: Whether the script is known not to have seeded Python's generator.
        is_restart: Whether these seeds replace those with which this process began.
    """
    numbers, seed, torch = decode(seeds)
    set_random_state(numbers)
    set_torch_state(torch)
    if is_unseeded:
        mark_as_unseeded()
    if context.global_seed() is None or is_restart:
        context.context()._rng = random.Random(seed)  # the source of seeds for ops that have none
    if not _starts:
        _starts.append(_now(seeds))
    elif is_restart:
        _starts[0].seeds = seeds
    return seed


def decode(seeds: str) -> tuple[np.ndarray, int, bytes]:
    """Returns the states of Python and NumPy, TensorFlow's seed, and the state of PyTorch."""
    try:
        numbers, seed, torch = cast(tuple[np.ndarray, int, bytes], loads(base64.b64decode(seeds)))
    except (CommunicationError, TypeError, ValueError) as error:
        raise CheckpointError("The stored seeds are damaged.", length=len(seeds)) from error
    return numbers, seed, torch


def set_first_seeds(seeds: str) -> None:
    """Gives a joining worker the seeds with which its job began."""
    _starts[0].seeds = seeds


def note_start() -> None:
    """Notes the state of all generators, before the script goes on to draw from them."""
    _starts[0].state = _starts[0].state or _current_state()


def first_seeds() -> str:
    """Returns the seeds with which this process's first strategy began; empty without one."""
    return _starts[0].seeds if _starts else ""


def _current_state() -> str:
    op_seeds = context.context()._rng.getstate() if hasattr(context.context(), "_rng") else None
    return _encode((random_state(), context.global_seed(), op_seeds, torch_state()))


def _encode(value: object) -> str:
    return base64.b64encode(dumps(value)).decode()


def _stored_in(directory: str) -> str:
    """Returns the seeds of a directory's newest readable checkpoint; empty before the first."""
    storage = storage_at(directory)
    sizes = storage.sizes()
    for name in reversed(committed(sizes)):
        try:
            return str(Archives(storage, name, sizes).about.get("run", {}).get("seeds", ""))
        except StorageError:
            raise
        except CheckpointError:  # `fit` reports the damage
            continue
    return ""
