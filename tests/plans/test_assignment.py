import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tfdist.plans.assignment import assign_holders, assign_to_ranks


@pytest.mark.parametrize(
    ("costs", "ranks", "expected"),
    [
        ([], 3, []),
        ([5, 5, 5], 1, [0, 0, 0]),
        ([4, 4, 4, 4], 2, [0, 1, 0, 1]),
        ([8, 7, 6, 5, 4], 2, [0, 1, 1, 0, 0]),
        ([100, 1, 1], 2, [0, 1, 1]),
        ([1], 4, [0]),
    ],
)
def test_assignments(costs, ranks, expected):
    assert assign_to_ranks(costs, ranks) == expected


def busiest(costs, ranks, assignment):
    return max(
        sum(cost for cost, rank in zip(costs, assignment, strict=True) if rank == owner)
        for owner in range(ranks)
    )


@pytest.mark.slow
@given(st.lists(st.integers(0, 100), min_size=1, max_size=6), st.integers(1, 3))
def test_the_highest_load_is_within_grahams_bound(costs, ranks):
    best = min(
        busiest(costs, ranks, assignment)
        for assignment in itertools.product(range(ranks), repeat=len(costs))
    )
    new = busiest(costs, ranks, assign_to_ranks(costs, ranks))
    assert new <= best * (4 / 3 - 1 / (3 * ranks)) + 1e-9


def test_each_item_has_two_holders_and_little_moves_when_ranks_change():
    sizes = [1] * 24
    hosts = dict(enumerate("aabbcc"))
    before = assign_holders(sizes, [hosts] * 24, hosts)
    assert all(hosts[first] != hosts[second] for first, second in before)
    for others in (dict(enumerate("aabbc")), dict(enumerate("aabbccd"))):
        after = assign_holders(sizes, before, others)
        assert all(others[first] != others[second] for first, second in after)
        assert max(sum(rank in ranks for ranks in after) for rank in others) <= 48 / len(others) + 2
        assert sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True)) <= 12
    assert assign_holders([3], [[1]], {0: "a"}) == [[0]]
