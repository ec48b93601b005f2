"""The server's account of batches, under random orders of arrival."""

import random

import pytest

from tfdist.sync.policies.parameter_server.batch_queue import BatchQueue


@pytest.mark.parametrize("bound", [0, 1, 3, 6, None])
def test_each_batch_arrives_once_and_within_the_bound(bound):
    rng = random.Random(0)
    queue = BatchQueue(bound)
    queue.end_at(worker=0, end=2000)
    busy = set()
    while queue.has_batch or busy:
        worker = rng.choices(range(4), weights=[4, 4, 4, 1])[0]
        if worker in busy:
            busy.remove(worker)
            queue.finish(worker)
        elif queue.has_batch and queue.is_within_bound:
            busy.add(worker)
            queue.take(worker)
        if rng.random() < 0.01:
            busy.clear()
            queue.take_back()

    assert sorted(arrival.batch for arrival in queue.arrivals) == list(range(2000))
    largest = max(arrival.staleness for arrival in queue.arrivals)
    assert largest > 6 if bound is None else largest == bound


def test_numbers_beyond_the_end_of_the_data_are_not_handed_out_again():
    queue = BatchQueue(None)
    assert [queue.take(worker) for worker in range(4)] == [0, 1, 2, 3]
    queue.end_at(worker=2, end=2)
    queue.take_back()
    assert queue.unfinished == [0, 1]
