"""Unseeded functions of a pipeline draw anew in each pass, and alike on all ranks."""

import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.shards import samples_of, shards_by_epoch, tiny_model, with_targets
from tests.support.data.counting import Interrupt, Interrupted, logged_lines
from tests.support.harness import Layout, on_ranks
from tfdist.data.randomness import unseeded

Dataset = tf.data.Dataset
TWO = Layout(2, 1, "tensorflow")
needs_keras_3 = pytest.mark.skipif(not hasattr(keras, "ops"), reason="reads within its graph")


def draw(_):
    return tf.random.uniform([], 0, 2**20, tf.int64)


def with_python_if(number):
    if draw(number) % 2 == 0:  # AutoGraph converts it
        return -number
    return number


def in_loop(_):
    return tf.reduce_sum(tf.map_fn(lambda row: tf.random.normal([]), tf.zeros([3])))


def box(_):
    return tf.image.sample_distorted_bounding_box(
        [500, 500, 3], tf.zeros([1, 0, 4]), use_image_if_no_bounding_boxes=True
    )[0]


def near(*means):
    means = tf.constant(means)
    return tf.raw_ops.ParameterizedTruncatedNormal(
        shape=[len(means), 3, 4], means=means, stdevs=1.0, minvals=means - 2, maxvals=means + 2
    )


def unseeded_pipelines():
    numbers = Dataset.range(40)
    traced = tf.function(draw)
    traced(tf.constant(0, tf.int64))
    functions = {
        "uniform": lambda _: tf.random.uniform([]),
        "truncated": lambda _: tf.random.truncated_normal([2]),
        "categorical": lambda _: tf.random.categorical([[0.0] * 9], 2),
        "gamma": lambda _: tf.random.gamma([2], [0.2, 0.3, 0.4]),
        "poisson": lambda _: tf.random.poisson([2], [5.0, 9.0, 7.0]),
        "shuffle": lambda _: tf.random.shuffle(tf.range(5)),
        "box": box,
        "parameterized": lambda _: near(0.0, 100.0),
        "loop": in_loop,
        "if": with_python_if,
        "beside a seed": lambda n: draw(n) + tf.random.uniform([], 0, 9, tf.int64, seed=0),
    }
    return {name: numbers.map(function) for name, function in functions.items()} | {
        "scan": numbers.scan(np.int64(0), lambda state, n: (state, draw(n))),
        "filter": numbers.filter(lambda n: draw(n) % 2 == 0),
        "inner shuffle": Dataset.range(2).flat_map(lambda _: numbers.shuffle(40)),
        "inner map": Dataset.range(2).interleave(lambda _: Dataset.range(20).map(draw), 2),
        "sample_from_datasets": Dataset.sample_from_datasets([numbers, numbers.map(tf.negative)]),
        "as a value": Dataset.from_tensor_slices([numbers.map(draw)]).flat_map(lambda inner: inner),
        "traced before": numbers.map(traced),
        "random": Dataset.random().take(9),
    }


def values_of(dataset):
    return [np.asarray(element).tolist() for element in dataset]


@pytest.mark.every_stack
@on_ranks(TWO)
def test_each_pass_draws_anew_and_all_ranks_agree():
    before = unseeded_pipelines()  # without a global seed, as in plain Keras
    changes = {name: values_of(data) != values_of(data) for name, data in before.items()}
    strategy = tfdist.distribute()
    assert Dataset.range(4).reduce(np.int64(0), lambda total, n: total + n if n > 1 else total) == 5
    for name, data in unseeded_pipelines().items():
        passes = [values_of(data) for _ in range(2)]
        assert (passes[0] != passes[1]) == changes[name], name
        assert len({str(value) for value in passes[0]}) > 1, name
        assert np.shape(passes[0][0]) == np.shape(values_of(before[name])[0]), name
        assert strategy.all_gather_object(passes) == [passes] * 2, name


@on_ranks(TWO)
def test_streams_are_independent_and_seeds_are_kept():
    tfdist.distribute()
    one, other = (Dataset.range(8).map(draw) for _ in range(2))
    assert all(first != second for first, second in values_of(Dataset.zip((one, other))))

    # A later iterator leaves the numbers of an open one alone.
    latched = Dataset.range(8).scan(np.int64(0), lambda state, n: (state, draw(n)))
    expected = None
    for is_interrupted in (False, True):
        unseeded.set_input_seed(1)
        unseeded.renew_input_seed()
        iterator = iter(latched)
        values = [int(next(iterator))]
        if is_interrupted:
            values_of(latched)
        values += map(int, iterator)
        assert values == (expected := expected or values)

    total = tf.function(lambda: one.reduce(np.int64(0), tf.add))
    assert int(total()) != int(total())

    seeded = Dataset.range(8).map(lambda _: tf.random.uniform([], seed=3))
    assert values_of(seeded) == values_of(seeded)
    tf.random.set_seed(5)  # then one process repeats its numbers too
    by_global_seed = Dataset.range(8).map(draw)
    assert values_of(by_global_seed) == values_of(by_global_seed)


def with_draw(*columns):
    return *columns, draw(None)


def as_values(*datasets):
    return Dataset.from_tensor_slices(list(datasets)).flat_map(lambda inner: inner)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(TWO)
def test_hidden_and_shared_functions_draw_apart():
    def pipelines(rank):
        once = Dataset.range(4).map(draw)
        if rank == 1:
            Dataset.range(4).map(draw)
        twice = once.map(with_draw)
        parallel = Dataset.range(4).map(draw, 1)
        return {
            "in a row": as_values(twice),
            "side by side": as_values(once, Dataset.range(4).map(draw)),
            "captured": Dataset.range(1).flat_map(lambda _: twice),
            "held twice": as_values(once, once),
            "concatenated": once.concatenate(once).shuffle(8, seed=1),
            "two views": Dataset.zip((once, once)),
            "two parallel views": Dataset.zip((parallel, parallel)),
            "two views in batches": Dataset.zip((once.batch(2), once.batch(2))),
        }

    def count_distinct(rank):
        values = {name: values_of(data) for name, data in pipelines(rank).items()}
        return values, {name: len(np.unique(numbers)) for name, numbers in values.items()}

    _, plain = count_distinct(0)
    strategy = tfdist.distribute()
    unseeded.set_input_seed(1)  # so that no two numbers are equal by chance
    values, counts = count_distinct(strategy.rank)
    assert counts == plain, values
    assert strategy.all_gather_object(values) == [values] * 2
    drawn = Dataset.range(8).map(draw)
    pairs = Dataset.zip((drawn, drawn)).filter(lambda *_: True).batch(8)  # all ranks map all
    (shard,) = strategy.experimental_distribute_dataset(pairs)
    assert len(np.unique(strategy.all_gather_object(np.array(shard)))) == 16
    rows = Dataset.from_tensor_slices(tf.ragged.constant([[1], [2, 3]]))  # variants too
    assert values_of(rows) == [[1], [2, 3]]


def negatives(word):
    return tf.random.log_uniform_candidate_sampler([[word]], 1, 4, True, 1000)[0]


@pytest.mark.every_stack
@on_ranks(TWO)
def test_candidates_are_drawn_anew_in_each_pass():
    tfdist.distribute()
    (drawn,) = values_of(Dataset.range(1).map(lambda _: near(0.0, 100.0)))
    assert np.abs(np.subtract(drawn, [[[0]], [[100]]])).max() <= 2

    data = Dataset.range(8).map(negatives).unbatch().batch(8)
    values = values_of(data)
    assert len(set(map(tuple, values))) == 4
    assert values_of(data) != values


def undersampled():
    return Dataset.range(60).filter(lambda n: draw(n) % 2 == 0).map(with_targets).batch(4)


@needs_keras_3
@pytest.mark.slow
@on_ranks(TWO)
def test_fit_agrees_after_one_rank_has_peeked_and_resumes_in_order():
    strategy = tfdist.distribute()
    folder = strategy.broadcast_object(os.path.join(os.environ["TMPDIR"], "checkpoints"))
    model = tiny_model()
    data = undersampled()
    if strategy.is_chief:
        values_of(undersampled().map(lambda x, y: x))
        next(iter(data))
    epochs = list(map(samples_of, shards_by_epoch(model, data, 4)))
    assert len(set(map(tuple, epochs))) == 4
    if strategy.is_chief:
        next(iter(data))
    model.evaluate(data, verbose=0)

    from tfdist.state.seeds import set_input_seed

    def train(seed, *callbacks):
        set_input_seed(seed)  # as a new job draws it
        drawn = Dataset.range(20).scan(np.int64(0), lambda state, n: (state, draw(n)))
        return shards_by_epoch(model, drawn.map(with_targets).batch(4), 3, callbacks=callbacks)

    def resume():
        return tfdist.callbacks.CheckpointAndResume(folder, background=False)

    whole = train(1)
    with pytest.raises(Interrupted):
        train(1, resume(), Interrupt(len(whole[0]) + len(whole[1]) + 1))
    assert train(2, resume())[-1] == whole[-1]


def racing_pipelines():
    first, second, third = (Dataset.range(20).shuffle(20, seed=1).repeat() for _ in range(3))
    balanced = first.rejection_resample(lambda n: tf.cast(n > 13, tf.int32), [0.5, 0.5], [0.7, 0.3])
    yield balanced.map(lambda label, n: n)
    branches = [second.filter(lambda n, odd=odd: n % 2 == odd).prefetch(9) for odd in (0, 1)]
    yield Dataset.sample_from_datasets(branches)
    drawn = third.map(lambda n: (n, draw(n)), 8)
    yield drawn.filter(lambda n, number: number % 2 == 0).map(lambda n, _: n)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(TWO)
def test_a_pipeline_whose_order_depends_on_timing_trains():
    strategy = tfdist.distribute()
    lines = logged_lines()
    model = tiny_model()
    for ids in racing_pipelines():
        data = ids.map(lambda n: (tf.cast([n], tf.float32), n)).batch(32)
        model.fit(data, steps_per_epoch=300, shuffle=False, verbose=0)
    assert sum("without threads" in line for line in lines) == 3 * strategy.is_chief


def test_what_cannot_race_keeps_its_threads():
    from tfdist.data.randomness.races import depends_on_timing

    views = Dataset.range(9).shuffle(9).map(draw, 4)
    assert not depends_on_timing(Dataset.zip((views.repeat(), views.repeat())))
    assert not depends_on_timing(Dataset.sample_from_datasets([views, views]))
    augmented = Dataset.range(9).map(lambda n: (draw(n), n), 4).shuffle(3)
    assert not depends_on_timing(augmented.filter(lambda image, label: label > 0))
    assert depends_on_timing(augmented.filter(lambda image, label: image > 0))
