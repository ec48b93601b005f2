"""Seeds the random generators of Python code: by rank to augment, and alike to shuffle."""

import contextlib
import random
import zlib
from collections.abc import Callable, Iterator

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

from tfdist.comm.process_group import ProcessGroup
from tfdist.state.torch_generator import imported_torch


def common_seed(group: ProcessGroup) -> int:
    """Draws a seed on rank 0. This is a collective: every rank must call it."""
    seed = int(np.random.randint(2**31))
    return int(group.barrier(lambda: "seed the input", seed if group.rank == 0 else 0))


def seed_generators(owner: object, *key: int) -> Callable[[], None]:
    """Seeds the global generators, and those that are attributes of `owner`.

    Returns a function that restores their states.
    """
    torch = imported_torch()
    attributes = list(getattr(owner, "__dict__", {}).values())
    op_seeds = getattr(context.context(), "_rng", None)  # seeds eager `tf.random`
    candidates = [random, np.random, op_seeds, torch and torch.default_generator, *attributes]
    restore = contextlib.ExitStack()
    # Generators that are in step, as those of images and of masks, stay so.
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
    """Gives each rank other numbers within a block, and all the same ones afterwards.

    This is a collective: every rank must enter it.
    """
    seed = common_seed(group)
    seed_generators(owner, seed, group.rank)
    try:
        yield
    finally:
        seed_generators(owner, seed)


def reproducible_checksum(owner: object, read: Callable[[], object]) -> int | None:
    """Reads a batch twice with one seed, and hashes the inputs and targets that were equal.

    Returns None if nothing that tells samples apart was.
    """
    reads = []
    for _ in range(2):
        with seeded(owner):
            batch = read()
        parts = batch[:2] if isinstance(batch, tuple | list) else batch
        arrays = tf.nest.flatten(parts, expand_composites=True)
        reads.append([_to_array(array) for array in arrays if array is not None])
    equal = [one for one, other in zip(*reads, strict=False) if _is_same(one, other)]
    tells_apart = any(array.ndim and (array != array[:1]).any() for array in equal)
    if len(equal) < len(reads[0]) and not tells_apart:
        return None
    return zlib.crc32(repr(list(map(summarize, equal))).encode())


def _digest(state: object) -> bytes:
    if isinstance(state, tuple):  # of Python or NumPy, whose second item holds the words
        return np.asarray(state[1]).tobytes()
    return state.tobytes() if isinstance(state, np.ndarray) else repr(state).encode()


def _to_array(values: object) -> np.ndarray:
    return np.asarray(values.tocsr().data if hasattr(values, "tocsr") else values).copy()


def _is_same(one: np.ndarray, other: np.ndarray) -> bool:
    return np.array_equal(one, other, equal_nan=one.dtype.kind == "f")


def summarize(array: np.ndarray) -> str:
    """Describes an array's values and their order, with a tolerance for how hosts round."""
    if array.dtype.kind == "f":
        weights = np.resize(np.arange(1, 252, dtype=np.float32), array.shape)
        return f"{np.nansum(np.abs(array) * weights, dtype=np.float64):.3e}"
    return str(array.tolist() if array.dtype.hasobject else zlib.crc32(array.tobytes()))
