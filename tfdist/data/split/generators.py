"""Seeds the random generators of Python input code under `shard_input`.

Each rank runs the same Python code on different samples. While that code shuffles, all ranks must
draw the same numbers, or their shares would overlap. While it augments, they must draw different
numbers, or all would apply the same augmentations. So the generators are reseeded for each purpose.
"""

import contextlib
import inspect
import itertools
import pickle
import random
import types
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import cast

import numpy as np
from tensorflow.python.eager import context

from tfdist.attached import Field, Record
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.torch_generator import imported_torch

_GENERATORS = (random.Random, np.random.RandomState, np.random.Generator)
# Enough for a dataset that holds a composition of transforms, each with its generator.
_MAX_DEPTH = 8
_MAX_ITEMS = 64
_MAX_OBJECTS = 10_000  # at each depth


class SourceInfo(Record):
    """What tfdist attaches to a user's `PyDataset`, or to the dataset of a `DataLoader`."""

    generators = Field[tuple[object, ...]]()
    """The random generators that the dataset draws from, but that are not its attributes."""


def common_seed(group: ProcessGroup) -> int:
    """Returns a seed that rank 0 has drawn. This is a collective: every rank must call it."""
    seed = int(np.random.randint(2**31))
    return int(group.barrier(lambda: "seed the input", seed if group.rank == 0 else 0))


def seed_generators(owner: object, *key: int) -> Callable[[], None]:
    """Seeds the global generators and the generators of the dataset `owner`, from `key`.

    Returns a function that restores their previous states.
    """
    torch = imported_torch()
    attributes = [*getattr(owner, "__dict__", {}).values(), *SourceInfo.generators.get(owner, ())]
    op_seeds = getattr(context.context(), "_rng", None)  # seeds eager `tf.random`
    candidates = [random, np.random, op_seeds, torch and torch.default_generator, *attributes]
    restore = contextlib.ExitStack()
    # Generators in the same state get the same seed, so that an image and its mask are still
    # augmented alike.
    numbers: dict[bytes, int] = {}

    def seed_for(state: object) -> int:
        number = numbers.setdefault(_digest(state), len(numbers))
        return zlib.crc32(repr((*key, number)).encode())

    for generator in {id(candidate): candidate for candidate in candidates}.values():
        if generator is random or type(generator) is random.Random:
            restore.callback(generator.setstate, generator.getstate())
            generator.seed(seed_for(generator.getstate()))
        elif generator is np.random or isinstance(generator, np.random.RandomState):
            restore.callback(generator.set_state, generator.get_state())
            generator.seed(seed_for(generator.get_state()))
        elif isinstance(generator, np.random.Generator):
            bits = generator.bit_generator
            restore.callback(setattr, bits, "state", bits.state)
            bits.state = type(bits)(seed_for(bits.state)).state
        elif torch is not None and isinstance(generator, torch.Generator):
            restore.callback(generator.set_state, generator.get_state())
            generator.manual_seed(seed_for(generator.get_state().numpy()))
    return restore.close


@contextlib.contextmanager
def seeded(owner: object, *key: int) -> Iterator[None]:
    """Applies `seed_generators` to a block."""
    restore = seed_generators(owner, *key)
    try:
        yield
    finally:
        restore()


@contextlib.contextmanager
def seeded_by_rank(owner: object, group: ProcessGroup) -> Iterator[None]:
    """Seeds the generators differently on each rank in a block, and alike on all ranks after it.

    This is a collective: every rank must enter it.
    """
    seed = common_seed(group)
    seed_generators(owner, seed, group.rank)
    try:
        yield
    finally:
        seed_generators(owner, seed)


def adopt_drawn_generators(owner: object, read: Callable[[], object]) -> None:
    """Finds the generators that `read` draws from, so that `seed_generators` seeds them too.

    It searches the objects that the dataset `owner` holds, and the globals and closures of its
    methods. A generator whose state changes during `read` is recorded in `SourceInfo`.
    """
    states = [(generator, pickle.dumps(generator)) for generator in _reachable_generators(owner)]
    read()
    known = (*getattr(owner, "__dict__", {}).values(), *SourceInfo.generators.get(owner, ()))
    drawn = [
        generator
        for generator, state in states
        if pickle.dumps(generator) != state and not any(generator is other for other in known)
    ]
    if drawn and hasattr(owner, "__dict__"):
        SourceInfo(owner).generators = (*SourceInfo.generators.get(owner, ()), *drawn)


def _reachable_generators(owner: object) -> Iterator[object]:
    level = [owner]
    for method in (getattr(type(owner), name, None) for name in ("__getitem__", "on_epoch_end")):
        if inspect.isfunction(method):
            level += [one for one in method.__globals__.values() if type(one) in _GENERATORS]
            for cell in method.__closure__ or ():
                with contextlib.suppress(ValueError):  # its variable has no value yet
                    level.append(cell.cell_contents)
    seen: set[int] = set()
    for _ in range(_MAX_DEPTH):
        new = {id(value): value for value in level if id(value) not in seen}
        seen.update(new)
        yield from (value for value in new.values() if type(value) in _GENERATORS)
        level = [held for value in new.values() for held in _held_by(value)][:_MAX_OBJECTS]


def _held_by(value: object) -> Iterable[object]:
    if type(value) in (list, tuple):
        return itertools.islice(cast(Iterable[object], value), _MAX_ITEMS)
    if type(value) is dict:
        return itertools.islice(value.values(), _MAX_ITEMS)
    if issubclass(type(value), type | types.ModuleType | types.FunctionType):
        return ()
    try:
        return list(object.__getattribute__(value, "__dict__").values())  # runs no user code
    except AttributeError:
        return ()


def _digest(state: object) -> bytes:
    if isinstance(state, tuple):  # from Python or NumPy; item 1 is the Mersenne Twister state
        return np.asarray(state[1]).tobytes()
    return state.tobytes() if isinstance(state, np.ndarray) else repr(state).encode()
