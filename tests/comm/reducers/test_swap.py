"""Between two hosts, one compressed message gives the values of two."""

import numpy as np
import pytest
import tensorflow as tf

from tfdist.comm.reducers.base import next_message
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.compression import COMPRESSORS


class RecordedSubgroup:
    """Returns a collective's kind and members in place of its result."""

    def __init__(self, ranks, rank):
        self.ranks = ranks
        self.size = len(ranks)
        self.rank = ranks.index(rank)

    def __getattr__(self, kind):
        return lambda tensor, name: (self, kind, tensor)


def result_of(call, calls):
    group, kind, _ = call
    tensors = [calls[rank][2] for rank in group.ranks]
    if kind == "reduce_scatter":
        return tf.split(tf.add_n(tensors), group.size)[group.rank]
    if kind == "all_to_all":
        return tf.stack([tensor[group.rank] for tensor in tensors])
    return tf.concat(tensors, 0)


def reduce_on_two_hosts(gradients, compression, device):
    """Returns each rank's sum, and how many messages it has sent between hosts."""
    per_host = len(gradients) // 2
    ranks = []
    for rank, gradient in enumerate(gradients):
        first = rank - rank % per_host
        inside = RecordedSubgroup(list(range(first, first + per_host)), rank)
        across = RecordedSubgroup([rank % per_host, rank % per_host + per_host], rank)
        reducer = HierarchicalReducer(inside, across, COMPRESSORS[compression](), device)
        ranks.append(reducer.steps([[tf.constant(gradient)]]))

    replies = [None] * len(ranks)
    num_between_hosts = 0
    while True:
        messages, sums = zip(*map(next_message, ranks, replies), strict=True)
        if messages[0] is None:
            return [total.numpy() for (total,) in sums], num_between_hosts
        num_between_hosts += not messages[0].is_within_host
        calls = [message.send("") for message in messages]
        replies = [result_of(call, calls) for call in calls]


@pytest.mark.essential
@pytest.mark.parametrize("num_ranks", [2, 6])
@pytest.mark.parametrize("compression", ["fp16", "bf16"])
def test_one_message_gives_the_bits_of_two(compression, num_ranks):
    gradients = np.random.default_rng(0).normal(size=(num_ranks, 7, 31)).astype("float32")
    gradients[0, 0, :3] = np.inf, np.nan, 1e-9
    expected, num_on_host = reduce_on_two_hosts(gradients, compression, "")
    actual, num_on_device = reduce_on_two_hosts(gradients, compression, "CPU:0")
    assert (num_on_host, num_on_device) == (2, 1)
    np.testing.assert_array_equal(actual, expected)
    np.testing.assert_allclose(actual[0], gradients.sum(0), atol=0.05)
