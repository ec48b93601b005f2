"""Patches Keras's seed generators, so that each replica draws random numbers of its own."""

import functools
import weakref
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, keras_module
from tfdist.step.replicas import in_replica, step_context

_BETWEEN_SEEDS = 1_000_003  # seeds that a user gives are often one apart


def seed_offset() -> int:
    """What a replica adds to seeds, so that each draws other numbers; nothing for what is drawn once, by `tf.init_scope`."""
    step = step_context().step if in_replica() else None
    is_once = step is None or (step.graph.building_function and tf.executing_eagerly())
    return 0 if is_once else int(step_context().group.first_random_stream + step_context().replica) * _BETWEEN_SEEDS


def patch_seeds() -> None:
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
