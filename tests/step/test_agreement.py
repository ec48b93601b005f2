"""Ranks that compute with different numbers are refused, or for their input warned."""

import json
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.step import drawn_values
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import RankMismatchError, UnsupportedError
from tfdist.state.summaries import summarize
from tfdist.step.agreement import checker
from tfdist.step.agreement.constants import Constant, differences
from tfdist.sync import LocalSGD

Dataset = tf.data.Dataset
LABELS = np.arange(16)[:, None]
FEATURES = np.linspace(1, 2, 16, dtype="float32")[:, None]


def is_refused(text="same constants"):
    return pytest.raises(RankMismatchError, match=text)


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_a_constant_that_differs_is_refused_unless_it_is_rounding():
    rank = tfdist.distribute().rank
    drawn_values.in_loss(3 + 1e-6 * rank)
    with is_refused(r"drawn_values.py:\d+: 3 on rank 0, 3.01 on"):
        drawn_values.in_loss(3.0 + 0.01 * rank)
    with is_refused(r"an array of shape \(16,\)"):
        drawn_values.in_permutation(rank)


@on_ranks(Layout(2, 1, "mpi"))
def test_a_draw_during_the_trace_hides_no_constant():
    rank = tfdist.distribute().rank
    with is_refused("3 on rank 0, 4 on rank 1"):
        drawn_values.beside_a_draw(3.0 + rank)

    def draw_as_a_reader(x):
        if rank == 0:
            np.random.random()
        return x * (3.0 + rank)

    with is_refused("3 on rank 0, 4 on rank 1"):
        drawn_values.fit(transform=drawn_values.as_layer(draw_as_a_reader))

    # The step draws too, from a generator that a reader has advanced on rank 0.
    def draw_after_a_reader(x):
        return draw_as_a_reader(x) + np.random.normal()

    with is_refused("3 on rank 0, 4 on rank 1"):
        drawn_values.fit(transform=drawn_values.as_layer(draw_after_a_reader))
    np.random.seed(0)

    # Rank 1 traces the last batch alone, and draws again.
    model = drawn_values.beside_a_draw(3.0)
    model.fit(FEATURES[:15], FEATURES[:15], 8, epochs=2, verbose=0)
    model.evaluate(FEATURES[:8], FEATURES[:8], verbose=0)


@on_ranks(Layout(2, 1, "mpi"))
def test_a_rank_may_trace_and_draw_more_often_within_a_round():
    tfdist.distribute(sync=LocalSGD(2))
    model = drawn_values.beside_a_draw(3.0, samples=15, batch_size=8)
    model.evaluate(FEATURES[:8], FEATURES[:8], verbose=0)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_table_in_another_order_is_refused():
    """Without `PYTHONHASHSEED`, each process has its own order of a set."""
    rank = tfdist.distribute().rank

    def fit(look_up):
        def loss(y, p):
            return tf.square(p - tf.cast(look_up(tf.cast(y, "int32")), "float32"))[:, 0]

        drawn_values.fit(loss, samples=7)

    def table(keys):
        return tf.lookup.StaticHashTable(tf.lookup.KeyValueTensorInitializer(keys, [0, 1]), -1)

    fit(lambda labels: tf.gather([0, 1], labels))
    fit(table([0, 1]).lookup)
    order = [rank, 1 - rank]
    for look_up in (lambda labels: tf.gather(order, labels), table(order).lookup):
        with is_refused("test_agreement.py"):
            fit(look_up)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "tensorflow"))
def test_constants_are_found_wherever_a_step_captures_them():
    strategy = tfdist.distribute()
    value = 3.0 + strategy.rank
    drawn_values.in_log(value)
    drawn_values.in_loss(3.0, samples=7)
    # This function trains nothing.
    doubled = tf.function(lambda: strategy.run(lambda: tf.ones([]) * value))()
    assert strategy.reduce("SUM", doubled) == 14
    for program in (
        drawn_values.in_seed,
        drawn_values.in_compiled_loss,
        drawn_values.in_nested_function,
        drawn_values.in_attribute,
        drawn_values.in_large_tensor,
        drawn_values.in_functional_model,
        drawn_values.in_hand_written_step,
        drawn_values.in_step_for_replicas,
    ):
        print(program.__name__)
        with pytest.raises((RankMismatchError, tf.errors.UnknownError), match="same constants"):
            program(value)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_constants_are_compared_with_other_features_unless_turned_off():
    value = 3.0 + this_rank()
    with tfdist.HierarchicalStrategy(check_input="off").scope():
        drawn_values.in_loss(value)
    for options in ({"sync": tfdist.sync.LocalSGD(2)}, {"shard_optimizer": True}):
        with tfdist.HierarchicalStrategy(**options).scope():
            drawn_values.in_loss(3.0)
            with is_refused():
                drawn_values.in_loss(value)


def generated(features):
    signature = (tf.TensorSpec([1]), tf.TensorSpec([1], tf.int64))
    return Dataset.from_generator(
        lambda: zip(features, LABELS, strict=True), output_signature=signature
    )


def sliced(features):
    return Dataset.from_tensor_slices((features, LABELS))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_floats_beside_integer_labels_are_compared_up_to_rounding():
    rank = tfdist.distribute().rank
    model = drawn_values.fit()

    def evaluate(samples):
        model.evaluate(samples.batch(4), verbose=0)

    rounded = FEATURES * np.float32(1 - 1e-6 * rank)
    evaluate(sliced(rounded))
    evaluate(generated(rounded))
    evaluate(sliced(FEATURES).map(lambda x, y: (x + tf.random.uniform([1], seed=rank), y)))
    with is_refused(r"array 1: an array of shape \(16, 1\)"):
        evaluate(sliced(np.where(LABELS == 13, FEATURES + rank, FEATURES)))
    with is_refused("2 on rank 0, 3 on rank 1"):
        evaluate(sliced(FEATURES).map(lambda x, y: (x * (2 + rank), y)))
    with pytest.raises(UnsupportedError, match="none of another rank's first samples"):
        evaluate(generated(FEATURES + 2 * rank))

    run = checker.StepComparison.run
    with mock.patch.object(checker.StepComparison, "run", autospec=True, side_effect=run) as spy:
        evaluate(sliced(FEATURES).repeat(75))
    assert spy.call_count == 3  # in 300 steps


@pytest.mark.parametrize("size", [2, 100, 100_000])
def test_summaries_tolerate_rounding_but_not_another_order(size):
    array = np.random.default_rng(0).normal(size=size).astype("float32")
    ours = {"here": [summarize(array)]}
    assert not list(differences(ours, {"here": [summarize(np.nextafter(array, 9))]}))
    (difference,) = differences(ours, {"here": [summarize(array[::-1])] * 2})
    assert difference.is_significant


def test_integers_are_compared_exactly():
    first, second = ({"here": [summarize(np.array(number))]} for number in (100_000, 100_001))
    (difference,) = differences(first, second)
    assert difference.is_significant


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow"))
def test_an_elastic_job_compares_constants():
    rank = tfdist.distribute(elastic=True).rank
    drawn_values.in_loss(3.0)
    with is_refused():
        drawn_values.in_loss(3.0 + rank)


def compare_with_peer(*, is_new_there=True, loses_peer=False):
    """Runs the comparison of a new trace as rank 1, with another loss weight than rank 0."""
    group = mock.Mock()
    group.global_world.rank = 1
    agreement = checker.AgreementChecker(group)
    weight = Constant(summarize(np.array(4.0)), name="weight")
    with tf.Graph().as_default(), mock.patch.object(checker, "constants_of", return_value=[weight]):
        comparison = checker.StepComparison(agreement, "step")
        comparison.record([])

    status = checker._Status(0, agreement.checksum(), 0, is_new_there)
    details = checker._Details({"weight": [summarize(np.array(3.0))]})
    # The rank that replaces a lost rank 0 had the same checksum, and so sends no details.
    messages = iter([json.dumps(status), "" if loses_peer else json.dumps(details)])
    comparison.run(0, lambda text: [next(messages), text])


def test_a_rank_that_traces_alone_is_compared_too():
    with is_refused("3 on rank 0, 4 on rank 1"):
        compare_with_peer(is_new_there=False)
    compare_with_peer(loses_peer=True)
