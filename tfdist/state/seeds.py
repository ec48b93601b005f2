"""What random numbers are drawn from, on all ranks."""

import logging
import pickle
import zlib

import tensorflow as tf
from tensorflow.python.eager import context

from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import ProcessGroup
from tfdist.state.random_states import random_state, set_random_state

_log = logging.getLogger(__name__)


def share_seeds(group: ProcessGroup, coordinator: Coordinator) -> None:
    """Gives all ranks what rank 0 draws random numbers from: Python's generator, NumPy's and TensorFlow's seed.

    Data is shuffled by them, and ranks that have drawn another number of them, or set seeds of their own, would read other rows.
    """
    own = seeds_now()
    if len(set(coordinator.gather("begin fit", zlib.crc32(own)))) == 1:
        return
    seeds = coordinator.gather("begin fit: compare seeds", context.global_seed() or 0)
    if len(set(seeds)) > 1 and group.rank == 0:
        _log.warning(
            "All ranks go on with rank 0's seed, since by others they would shuffle the data in other orders. Received: "
            "tf.random.set_seed of %s.",
            ", ".join(f"{seed} on rank {rank}" for rank, seed in enumerate(seeds)),
        )
    use_seeds(group.broadcast_bytes(own))


def seeds_now() -> bytes:
    """What this process draws random numbers from; from `_rng`, TensorFlow takes the seeds of what has none."""
    return pickle.dumps((random_state(), context.global_seed(), context.context()._rng.getstate()))


def use_seeds(seeds: bytes) -> None:
    """Draws the random numbers that another process draws."""
    numbers, seed, state = pickle.loads(seeds)
    set_random_state(numbers)
    if seed != context.global_seed():
        tf.random.set_seed(seed)
    context.context()._rng.setstate(state)
