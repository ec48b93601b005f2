"""The global random generators of Python and NumPy, and Keras's seeds."""

import functools
import random
import weakref
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._keras.losses.replicas import in_replica, ranks
from tfdist._keras.version import keras, keras_module

_PYTHON, _NUMPY = 625, 624
_GAUSS = 1
_BETWEEN_SEEDS = 1_000_003  # seeds that a user gives are often one apart


def random_state() -> np.ndarray:
    """Their states as numbers, always as many; whole ones below 2^32 are exact in float64."""
    _, python, gauss = random.getstate()
    _, keys, place, has_gauss, cached = np.random.get_state(legacy=True)
    return np.array([*python, np.nan if gauss is None else gauss, *keys, place, has_gauss, cached], np.float64)


def set_random_state(state: np.ndarray) -> None:
    python, gauss, rest = state[:_PYTHON], state[_PYTHON], state[_PYTHON + _GAUSS :]
    random.setstate((3, tuple(int(number) for number in python), None if np.isnan(gauss) else float(gauss)))
    keys, (place, has_gauss, cached) = rest[:_NUMPY], rest[_NUMPY:]
    np.random.set_state(("MT19937", keys.astype(np.uint32), int(place), int(has_gauss), float(cached)))


def seed_offset() -> int:
    """What a replica adds to seeds, so that each draws other numbers; nothing for what is drawn once, by `tf.init_scope`."""
    step = ranks().step if in_replica() else None
    is_once = step is None or (step.graph.building_function and tf.executing_eagerly())
    return 0 if is_once else int(ranks().first_stream + ranks().replica) * _BETWEEN_SEEDS


def mend_seeds() -> None:
    """Lets each replica draw numbers of its own, as for dropout: Keras 3 gives all of them the same seeds."""
    module: Any = keras_module("src.random.seed_generator")
    find, original = module.global_seed_generator, keras.random.SeedGenerator.next
    made: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
    left: list[Any] = []  # graphs go on with them
    state: Any = keras_module("src.backend.common.global_state")
    set_attribute = state.set_global_attribute

    def global_seed_generator() -> Any:
        # Replicas run in threads of their own, for each of which Keras would make another one, whenever it traces a step.
        drawer = getattr(tf.distribute.get_strategy().extended, "drawer", lambda: None)()
        if drawer is None or tf.distribute.in_cross_replica_context():
            return find()
        return made.get(drawer) or made.setdefault(drawer, keras.random.SeedGenerator())

    def set_global_attribute(name: str, value: Any) -> None:
        if name == module.GLOBAL_SEED_GENERATOR and value is None:  # by `keras.utils.set_random_seed`
            left.extend(made.values())
            made.clear()
        set_attribute(name, value)

    @functools.wraps(original)
    def next_seed(self: Any, *args: Any, **kwargs: Any) -> Any:
        seed = original(self, *args, **kwargs)
        return seed + tf.constant([seed_offset(), 0], seed.dtype) if tf.is_tensor(seed) and seed_offset() else seed

    state.set_global_attribute = set_global_attribute
    module.global_seed_generator, keras.random.SeedGenerator.next = global_seed_generator, next_seed
