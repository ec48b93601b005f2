"""Per-replica random streams, by patches of the seeds of Keras and TensorFlow."""

from __future__ import annotations

import functools
import weakref

import tensorflow as tf
from tensorflow.python.framework import random_seed
from tensorflow.python.ops import stateful_random_ops

from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.older_keras import GLOBAL_SEED_GENERATOR
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import copies, unwrap
from tfdist.comm.process_group import is_ours
from tfdist.data.randomness.random_maps import SeedInfo
from tfdist.data.randomness.unseeded import ignores_global_seed
from tfdist.graph.markers import mark
from tfdist.spmd.markers import Seed
from tfdist.state.outside.derive import GENERATORS, keras_global_generator
from tfdist.state.random_states import is_python_unseeded
from tfdist.state.seeds import GlobalGenerator
from tfdist.step.global_batch.tracing import is_tracing_globally
from tfdist.step.replicas import as_one_process, in_replica, step_context

_OWN_STREAMS = (
    "global_randomness has no effect on a step that runs on shards, as in strategy.run: each "
    "replica draws its own random numbers. Write the step for one process."
)


def seed_offset() -> int:
    """Returns what a replica adds to seeds to get its own stream.

    The offset is 0 for values that are drawn once, under `tf.init_scope`.
    """
    step = step_context().step if in_replica() else None
    if step is None or (step.graph.building_function and tf.executing_eagerly()):
        return 0
    if step.is_whole_batch:
        return 0
    if step_context().global_randomness:
        step_context().warn_once(_OWN_STREAMS)
    return step_context().seed_offset(step_context().replica)


@patch(
    "Keras 3 gives all replicas the same seeds, and creates a global generator for each replica "
    "thread.",
    targets={
        "keras.src.backend.common.global_state": ["set_global_attribute"],
        "keras.src.random.seed_generator": ["global_seed_generator"],
        "keras.random.SeedGenerator": ["next"],
    },
)
def patch_seeds(patch: Patch) -> None:
    """Offsets Keras 3's seeds, as for dropout, and shares one global generator per model."""
    module = keras_module("src.random.seed_generator")
    find = module.global_seed_generator
    original = keras.random.SeedGenerator.next
    generators: weakref.WeakKeyDictionary[object, keras.random.SeedGenerator] = (
        weakref.WeakKeyDictionary()
    )
    retired: list[keras.random.SeedGenerator] = []  # traced graphs still use their variables
    state = keras_module("src.backend.common.global_state")
    set_attribute = state.set_global_attribute

    in_use: weakref.WeakSet[GlobalGenerator] = weakref.WeakSet()

    def start(shared: GlobalGenerator) -> keras.random.SeedGenerator:
        earlier = state.get_global_attribute(GLOBAL_SEED_GENERATOR)
        if earlier is None:
            shared.generator = keras.random.SeedGenerator()
        else:
            with tf.init_scope():
                position = copies(unwrap(earlier.state))[0].numpy().tolist()
            shared.continue_from(position)
        return shared.generator

    def global_seed_generator() -> keras.random.SeedGenerator:
        strategy = tf.distribute.get_strategy()
        shared = strategy.extended.runner.global_generator if is_ours(strategy) else None
        if shared is not None and not _is_in_dataset_function():
            in_use.add(shared)
            return shared.generator or start(shared)
        # Keras's is thread-local, and each trace of a step starts new replica threads.
        owner = getattr(strategy.extended, "random_owner", lambda: None)()
        if owner is None or tf.distribute.in_cross_replica_context():
            return find()
        if owner not in generators:
            generators.setdefault(owner, keras.random.SeedGenerator())
        return generators[owner]

    def generator_of(model: keras.Model, creates: bool) -> keras.random.SeedGenerator | None:
        strategy = model.distribute_strategy
        if not is_ours(strategy):
            return keras_global_generator(model, creates)
        shared = strategy.extended.runner.global_generator
        with strategy.scope():
            if shared is not None:
                return global_seed_generator() if creates else shared.generator
            if creates and model not in generators:
                generators[model] = keras.random.SeedGenerator()
        return generators.get(model)

    def set_global_attribute(name: str, value: object) -> None:
        # This is how `keras.utils.set_random_seed` resets the generator.
        if name == GLOBAL_SEED_GENERATOR and value is None:
            retired.extend(generators.values())
            generators.clear()
            for shared in in_use:
                retired.append(shared.generator)
                shared.generator = None
        set_attribute(name, value)

    @functools.wraps(original)
    def next_seed(self: keras.random.SeedGenerator, *args: object, **kwargs: object) -> tf.Tensor:
        seed = original(self, *args, **kwargs)
        if self._initial_seed is None and tf.is_symbolic_tensor(seed) and is_python_unseeded():
            # For `random_maps`, which sees only the handles that a function has captured.
            for copy in copies(unwrap(self.state)):
                SeedInfo(copy.handle).is_unseeded = True
        if is_tracing_globally() and tf.is_symbolic_tensor(seed):
            return mark([seed], Seed())[0]
        if tf.is_tensor(seed) and seed_offset():
            seed = seed + tf.constant([seed_offset(), 0], seed.dtype)
        return seed

    GENERATORS["keras.random"] = generator_of
    patch.set(state, "set_global_attribute", set_global_attribute)
    patch.set(module, "global_seed_generator", global_seed_generator)
    patch.set(keras.random.SeedGenerator, "next", next_seed)


@patch(
    "Ranks share the global seed, so `tf.random` would draw the same numbers on every replica.",
    targets={
        "tensorflow.python.framework.random_seed": ["get_seed"],
        "tensorflow.python.ops.stateful_random_ops": ["get_replica_id"],
    },
)
def patch_op_seeds(patch: Patch) -> None:
    """Offsets the seeds of TensorFlow's random ops."""
    original = random_seed.get_seed

    def get_seed(op_seed: int | None) -> tuple[int | None, int | None]:
        if op_seed is None and ignores_global_seed() and not tf.executing_eagerly():
            return None, None
        first, second = original(op_seed)
        if first is not None and seed_offset():
            first = (first + seed_offset()) % 2**31
        return first, second

    replica_id = stateful_random_ops.get_replica_id

    def get_replica_id() -> tf.Tensor | None:
        # `tf.random.Generator` mixes the id into its key, which one process does not.
        return None if is_tracing_globally() else replica_id()

    patch.set(random_seed, "get_seed", get_seed)
    patch.set(stateful_random_ops, "get_replica_id", get_replica_id)


@patch(
    "A random constant that a layer draws in `build` is never broadcast, so it must not use the "
    "replica's stream.",
    targets={"keras.layers.Layer": ["_maybe_build"]},
)
def patch_layer_build(patch: Patch) -> None:
    """Builds layers as one process does."""
    patch.set(keras.layers.Layer, "_maybe_build", as_one_process()(keras.layers.Layer._maybe_build))


def _is_in_dataset_function() -> bool:
    """Returns whether tf.data is tracing a function, which each rank runs at its own pace."""
    graph = tf.compat.v1.get_default_graph()
    while graph.building_function:
        if graph.name.startswith("Dataset_"):
            return True
        graph = graph.outer_graph
    return False
