"""Synchronizes the random generators of all ranks."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Sequence
from typing import cast

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import copies, first_copy, unwrap
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.serialization import dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.state.random_states import random_state, set_random_state
from tfdist.state.torch_generator import set_torch_state, torch_state

_log = logging.getLogger(__name__)
_input_seeds = [0]  # process-wide, as TensorFlow's global seed is


def get_input_seed() -> int:
    """Returns the seed for the unseeded random operations of dataset functions."""
    return _input_seeds[0]


def set_input_seed(seed: int) -> None:
    """Sets the seed of `get_input_seed`, for passes over the data that begin from now on."""
    _input_seeds[0] = seed


def share_seeds(group: ProcessGroup, coordinator: Coordinator) -> None:
    """Broadcasts rank 0's generators of Python, NumPy and PyTorch, and TensorFlow's seed.

    They shuffle the data, so ranks that have drawn more numbers, or set their own seeds, would read
    different samples.
    """
    own = get_seed_state()
    if len(set(coordinator.gather("begin fit", zlib.crc32(own)))) == 1:
        return
    seeds = coordinator.gather("begin fit: compare seeds", context.global_seed() or 0)
    if len(set(seeds)) > 1 and group.rank == 0:
        by_rank = ", ".join(f"{seed} on rank {rank}" for rank, seed in enumerate(seeds))
        _log.warning(
            "All ranks use rank 0's seed, to shuffle the data identically. Received: "
            "tf.random.set_seed of %s.",
            by_rank,
        )
    set_seed_state(group.broadcast_bytes(own))


def get_seed_state() -> bytes:
    """Returns this process's random state, with the `_rng` that seeds unseeded operations."""
    op_seeds = context.context()._rng.getstate()
    seeds = context.global_seed(), get_input_seed()
    return dumps((random_state(), *seeds, op_seeds, torch_state()), TENSOR_CODECS)


def set_seed_state(seeds: bytes) -> None:
    """Loads the random state of another process."""
    numbers, seed, input_seed, state, torch = cast(
        tuple[np.ndarray, int | None, int, object, bytes], loads(seeds, TENSOR_CODECS)
    )
    set_random_state(numbers)
    set_torch_state(torch)
    set_input_seed(input_seed)
    if seed != context.global_seed():
        tf.random.set_seed(seed)
    context.context()._rng.setstate(state)


class GlobalGenerator:
    """Under `global_randomness`, the one generator of unseeded `keras.random` in and between steps.

    Attributes:
        generator: The generator; None until a rank draws from it.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self.generator: keras.random.SeedGenerator | None = None

    def continue_from(self, state: Sequence[int]) -> None:
        """Sets the state of the generator; call it in the strategy's scope."""
        if self.generator is None:
            self.generator = keras.random.SeedGenerator(int(state[0]))
        with tf.init_scope():
            for copy in copies(unwrap(self.generator.state)):
                copy.assign(state)

    def broadcast(self, strategy: tf.distribute.Strategy) -> None:
        """Continues from rank 0's state, since only that rank may have drawn between steps.

        This is a collective: every rank must call it.
        """
        own = b""
        if self.generator is not None:
            own = first_copy(unwrap(self.generator.state)).numpy().astype(np.int64).tobytes()
        state = self._group.broadcast_bytes(own)
        if state and state != own:
            with strategy.scope():
                self.continue_from(np.frombuffer(state, np.int64).tolist())
