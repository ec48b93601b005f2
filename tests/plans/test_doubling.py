import math

import pytest

from tfdist.plans.cost import Link, Network
from tfdist.plans.doubling import doubling, doubling_s, Turn


def test_rounds_of_six_ranks():
    assert doubling(1, 6) == [Turn(None, 5), Turn(0, 0), Turn(3, 3), Turn(5, None)]
    assert doubling(2, 6) == [Turn(3, 3), Turn(0, 0)]
    assert doubling(5, 6) == [Turn(1, None), Turn(None, 1, adds=False)]
    assert doubling(0, 1) == []


@pytest.mark.parametrize("size", [*range(1, 18), 64, 100])
def test_each_rank_gets_the_sum_of_all(size):
    turns = [doubling(rank, size) for rank in range(size)]
    assert max(map(len, turns)) <= math.log2(size) + 2
    has = [{rank} for rank in range(size)]
    at = [0] * size
    sent = {}
    while any(at[rank] < len(turns[rank]) for rank in range(size)):
        before = list(at)
        for rank in range(size):
            if at[rank] == len(turns[rank]):
                continue
            turn = turns[rank][at[rank]]
            if turn.destination is not None:
                sent.setdefault((rank, turn.destination), has[rank])  # sends do not block
            if turn.source is None:
                at[rank] += 1
            elif (turn.source, rank) in sent:
                received = sent.pop((turn.source, rank))
                assert not turn.adds or not received & has[rank]  # nothing is counted twice
                has[rank], at[rank] = (
                    (received | has[rank] if turn.adds else received),
                    at[rank] + 1,
                )
        assert at != before, "deadlock"
    assert has == [set(range(size))] * size


def test_a_barrier_of_many_ranks_is_short():
    network = Network(Link(5e-6, 1e10), Link(5e-5, 1e9), 1e10)
    assert doubling_s(4096, 4, network) == pytest.approx(2 * 5e-6 + 10 * 5e-5)
    assert doubling_s(4096, 4, network) < 0.02 * 0.1  # of a step of 100 ms
