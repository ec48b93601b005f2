"""Steps that are called without the dispatch of `tf.function`."""

from unittest import mock

import pytest
import tensorflow as tf

from tfdist.integration.fit.direct_calls import DirectCalls


@pytest.fixture
def calls():
    """The direct calls of a function that tells its inputs apart, and what goes through the
    dispatch.
    """
    traced = tf.function(
        lambda batch: tf.nest.map_structure(lambda x: x if x is None else 2 * x, batch),
        reduce_retracing=True,
    )
    dispatch = mock.Mock(side_effect=traced)
    return DirectCalls(traced, dispatch), dispatch


def test_only_the_first_batch_of_a_signature_is_dispatched(calls):
    direct, dispatch = calls
    for rows in (4, 4, 3, 4, 3, 2, 2):
        for keys in ("ab", "ba"):
            x, y, weights = direct(
                ({key: tf.fill([rows], ord(key)) for key in keys}, tf.ones([rows, 2]), None)
            )
            assert {key: value.numpy().tolist() for key, value in x.items()} == {
                "a": [194] * rows,
                "b": [196] * rows,
            }
            assert (y.shape, weights) == ((rows, 2), None)
    assert dispatch.call_count == 6


def test_other_batches_are_always_dispatched(calls):
    direct, dispatch = calls
    assert [direct((tf.ragged.constant([[1], []]),))[0].to_list() for _ in range(2)] == [
        [[2], []]
    ] * 2
    assert [int(direct((number,))[0]) for number in (1, 2)] == [2, 4]
    assert dispatch.call_count == 4
