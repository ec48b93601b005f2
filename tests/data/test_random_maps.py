"""By default, a rank augments only its own samples wherever one process is not reproducible."""

import random

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.sharded_map import batches_of, joined_batches
from tests.support.harness import Layout, on_ranks
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.datasets.global_input import GlobalInput

WORLD = World(0, Topology(("a", "b"), (1, 1)))
IMAGE = np.arange(48, dtype="float32").reshape(4, 4, 3)


def images():
    return tf.data.Dataset.from_tensor_slices(np.stack([IMAGE + 100] * 16))


def noise(image):
    return image + tf.random.uniform([])


def with_layer(batches, parallel_calls=None, seed=None):
    layer = keras.layers.RandomBrightness(0.2, seed=seed)
    return batches.map(lambda x: layer(x, training=True), parallel_calls)


def with_generator():
    generator = tf.random.Generator.from_seed(1)
    return images().map(lambda x: x + generator.uniform([]), 2).batch(16)


def in_branch(image):
    return tf.cond(image[0, 0, 0] > 0, lambda: noise(image), lambda: image)


def is_sharded(dataset, **options):
    return not GlobalInput(dataset, WORLD, **options).plan.has_global_map


PARALLEL = {
    "operation": lambda: images().map(noise, 2).batch(16),
    "branch": lambda: images().map(in_branch, 2).batch(16),
    "layer": lambda: with_layer(images().batch(16), 2, seed=1),
    "static batches": lambda: with_layer(images().batch(16, drop_remainder=True), 2, seed=1),
    "generator": with_generator,
}


@pytest.mark.slow(except_for=["generator"])
@pytest.mark.every_stack(only=["branch", "layer"])
@pytest.mark.parametrize("name", PARALLEL)
def test_replicas_draw_independently(name):
    tf.random.set_seed(1)
    assert is_sharded(PARALLEL[name]())
    assert not is_sharded(PARALLEL[name](), global_randomness=True)
    (batch,) = joined_batches(PARALLEL[name], 2, 2)
    assert len(set(batch[:, 0, 0, 0])) == 16


def test_a_seeded_sequential_map_keeps_its_numbers():
    def create():
        return images().map(noise).batch(16)

    np.testing.assert_array_equal(list(joined_batches(create, 2, 1)), batches_of(create))


@pytest.mark.slow
def test_a_parallel_map_leaves_the_numbers_of_a_seeded_one():
    def create():
        return images().map(noise).map(lambda x: x + tf.floor(noise(0.0)), 2).batch(16)

    assert GlobalInput(create(), WORLD).plan.is_sharded
    np.testing.assert_array_equal(list(joined_batches(create, 2, 1)), batches_of(create))


@pytest.mark.slow
def test_masks_stay_paired_with_their_images():
    def flip(x):
        return tuple(tf.image.random_flip_left_right(x, seed=7) for _ in range(2))

    def create():
        return images().batch(16).map(flip, 2)

    ((batch, masks),) = joined_batches(create, 2, 1)
    assert is_sharded(create())
    assert len(set(masks[:, 0, 0, 0])) == 2
    np.testing.assert_array_equal(batch, masks)


def test_what_needs_whole_batches_is_not_sharded():
    def resize(x):
        return tf.image.resize(x, tf.random.uniform([2], 2, 9, tf.int32))

    def fixed(x):
        return noise(x) + tf.random.stateless_uniform(tf.shape(x), [1, 2])

    counter = tf.Variable(0.0)
    mix = keras.layers.MixUp() if hasattr(keras.layers, "MixUp") else tf.random.shuffle
    for function in (lambda x: mix(x), resize, fixed, lambda x: noise(x) + counter.assign_add(1)):
        assert not is_sharded(images().batch(4).map(function, 2))


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_unseeded_maps_are_sharded_and_differ_by_epoch():
    strategy = tfdist.distribute()
    unseeded = [images().map(noise).batch(16)]
    if hasattr(keras, "ops"):  # Keras 2's layers give their operations seeds
        unseeded.append(with_layer(images().batch(16)))
    for dataset in unseeded:
        assert is_sharded(dataset)
        distributed = strategy.experimental_distribute_dataset(dataset)
        epochs = [strategy.gather(next(iter(distributed)), 0)[:, 0, 0, 0] for _ in range(2)]
        assert len(set(np.concatenate(epochs))) >= 30

    assert not is_sharded(with_layer(images().batch(16), seed=1))
    assert not is_sharded(images().map(lambda x: x + tf.random.uniform([], seed=0)).batch(16))
    random.seed(1)
    assert not is_sharded(with_layer(images().batch(16)))
    tf.random.set_seed(1)
    assert not is_sharded(images().map(noise).batch(16))
