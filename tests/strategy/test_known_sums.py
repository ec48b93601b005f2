"""The sums of the start-up check, with one process that plays a rank of a large job."""

from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tfdist.errors import RankMismatchError
from tfdist.strategy import startup_check


def check(size, summed):
    """Checks a backend that adds the values of the replicas `summed`, in that order."""
    sent = startup_check._known_values(range(size))
    total = sent[summed].cumsum(0, np.float32)[-1]

    def reduce_to(operation, value, destinations):
        rows = np.reshape(value.values[0], [-1, len(total)])
        assert (rows == sent[-1]).all()
        return np.tile(total, len(rows))

    strategy = mock.Mock(_rank=size - 1, experimental_local_results=lambda value: [value])
    strategy.extended.configure_mock(worker_devices=["CPU:0"], reduce_to=reduce_to)
    strategy.extended.group.global_world.configure_mock(num_replicas=size, first_replica=size - 1)
    with mock.patch.object(startup_check, "_traced", lambda strategy, function: function):
        startup_check._check_known_values(strategy)


@pytest.mark.parametrize("size", [2, 2189, 2304, 4097, 370_000])
def test_a_right_sum_passes_wherever_a_ring_begins(size):
    for first in range(0, size, max(1, size // 8)):
        check(size, np.roll(np.arange(size), first))


@pytest.mark.parametrize("size", [2304, 100_000])
@pytest.mark.parametrize("instead", [[], [0, 0], [1], [16], [31], [2048]])
def test_a_missing_repeated_or_mistaken_replica_is_found(size, instead):
    with refused(RankMismatchError, result=..., rank=size - 1):
        check(size, [*instead, *range(1, size)])


@pytest.mark.parametrize("size", [2, 4097, 99_999])
@pytest.mark.parametrize("faulty", ["", "all_reduce", "reduce_scatter"])
def test_the_sums_of_a_subgroup_are_exact_unless_one_lacks_a_rank(size, faulty):
    def summing(kind):
        count = size - (kind == faulty)
        return lambda values: tf.constant(np.full(count, values[0]).cumsum(dtype=np.float32)[-1:])

    subgroup = SimpleNamespace(
        size=size,
        all_reduce=summing("all_reduce"),
        reduce_scatter=summing("reduce_scatter"),
        all_gather=lambda shard: shard,
    )
    group = SimpleNamespace(in_order=lambda collective: collective())
    mean = startup_check._send_in_subgroup(group, subgroup, 1, tf.constant(1.0))
    assert (float(mean) == 1) == (not faulty)
