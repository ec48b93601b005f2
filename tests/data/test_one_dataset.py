"""Pipelines whose ranks could drift apart give what they give in one process, or an error."""

import os
import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.random_chains import identity_model
from tests.support.data.counting import counting_model, features, fit, IDS, parse
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist.errors import RankMismatchError, UnsupportedError

pytestmark = pytest.mark.slow
Dataset = tf.data.Dataset
on_two = on_ranks(Layout(2, 1, "mpi"))


@on_ranks(Layout(2, 1, "mpi"), Layout(3, 1, "mpi"))
def test_a_counted_repeat_keeps_its_passes_apart_under_shard_input():
    tfdist.distribute(shard_input=True)
    data = Dataset.range(55).shuffle(55).map(features).batch(5).repeat(4)
    seen = fit(counting_model(), data, epochs=4, steps_per_epoch=11)
    assert [seen.samples(epoch) for epoch in range(4)] == [list(range(55))] * 4


@on_two
def test_a_candidate_sampler_draws_anew_in_each_pass():
    tfdist.distribute()

    def negatives(word):
        drawn = tf.random.log_uniform_candidate_sampler(tf.reshape(word, (1, 1)), 1, 4, True, 5000)
        return tf.cast(tf.reshape(drawn.sampled_candidates, [4, 1]), tf.float32)

    data = Dataset.range(16).map(negatives).unbatch().batch(8)
    model = identity_model()
    first, second = (model.predict(data, steps=8, verbose=0) for _ in range(2))
    assert (first != second).mean() > 0.5


@on_two
def test_branches_of_a_zip_draw_apart():
    tfdist.distribute()
    parts = [Dataset.from_tensor_slices(tf.zeros((16, 1))) for _ in range(2)]
    parts = [part.map(lambda x: x + tf.random.uniform([1])) for part in parts]
    views = Dataset.sample_from_datasets(parts, seed=1)
    differences = Dataset.zip((views, views)).batch(8).map(tf.subtract)
    assert identity_model().predict(differences, steps=4, verbose=0).all()


@on_two
def test_an_endless_shuffled_class_beside_a_finite_one():
    tfdist.distribute()
    rare = Dataset.range(5).shuffle(5).repeat().batch(4).prefetch(tf.data.AUTOTUNE)
    common = Dataset.range(5, 45).shuffle(40).batch(4).prefetch(tf.data.AUTOTUNE)
    data = Dataset.zip((rare, common)).map(lambda *parts: features(tf.concat(parts, 0)))
    seen = fit(counting_model(), data, epochs=40)
    for epoch in range(40):
        assert seen.samples(epoch) == sorted([*range(5)] * 8 + [*range(5, 45)])


@on_two
def test_a_leftover_sharding_policy_is_refused():
    tfdist.distribute()
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    data = Dataset.range(IDS).map(features).batch(8).with_options(options)
    for dataset in (data, data.shuffle(8)):
        with pytest.raises(UnsupportedError, match="all ranks have the same.*Remove that setting"):
            counting_model().evaluate(dataset, verbose=0)


@on_two
def test_hosts_may_have_their_own_data_under_the_same_path():
    os.chdir(tempfile.mkdtemp())
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    for sync in (None, tfdist.sync.FederatedAveraging()):
        with tfdist.HierarchicalStrategy(sync=sync).scope():
            model = counting_model()
        data = tf.data.TextLineDataset("ids.txt").map(parse).map(features).batch(4)
        data = data.apply(tf.data.experimental.assert_cardinality(2)).with_options(options)
        np.savetxt("ids.txt", range(this_rank(), 16, 2), "%d")
        model.fit(data, shuffle=False, verbose=0)
        assert np.flatnonzero(model.get_weights()[0]).tolist() == list(range(16))
        np.savetxt("ids.txt", range(8), "%d")
        with pytest.raises(UnsupportedError, match="all ranks have the same"):
            model.fit(data, shuffle=False, verbose=0)


def small_model():
    with tfdist.HierarchicalStrategy().scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    return model


@on_two
def test_arrays_are_compared_in_full_and_may_differ_only_by_rounding():
    x = np.random.default_rng(0).normal(size=(50_000, 4)).astype("float32")
    y = (x[:, :1] > 0).astype("int32")
    one_value = x.copy()
    one_value[41_237, 2] += this_rank()
    for differing in (one_value, np.roll(x, this_rank(), 1)):  # columns in the order of a set
        model = small_model()
        before = model.get_weights()[0]
        with pytest.raises(RankMismatchError, match="come from a set"):
            model.fit(differing, y, batch_size=10_000, verbose=0)
        np.testing.assert_array_equal(model.get_weights()[0], before)

    model = small_model()
    model.fit(np.nextafter(x, 9) if this_rank() else x, y, batch_size=10_000, verbose=0)
    assert int(model.optimizer.iterations.numpy()) == 5
