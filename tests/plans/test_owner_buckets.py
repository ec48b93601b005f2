import pytest
from hypothesis import given
from hypothesis import strategies as st

from tfdist.plans.assignment import assign_to_ranks
from tfdist.plans.buckets import plan_owner_buckets

F, D = "float32", "float64"


@pytest.mark.parametrize(
    ("sizes_bytes", "dtypes", "owners", "buckets"),
    [
        ([], [], [], []),
        ([8, 8, 8, 8], [F] * 4, [0, 0, 1, 1], [[3, 1], [2, 0]]),
        ([8, 8, 8, 8], [F] * 4, [0, 1, 0, 1], [[3, 2], [1, 0]]),
        ([2, 2, 2, 2, 40, 32], [F] * 6, [1, 1, 1, 1, 0, 1], [[5, 4, 3, 2, 1], [0]]),
        ([8] * 4, [F] * 4, [0, 0, 0, 1], [[3, 2], [1], [0]]),  # as much padding as [1, 0], and half the memory
        ([40, 4, 4, 4], [F] * 4, [0, 1, 1, 1], [[3, 0, 2, 1]]),
        ([8, 8, 8, 8], [F, F, D, D], [0, 1, 0, 1], [[3, 2], [1, 0]]),
    ],
)
def test_plans(sizes_bytes, dtypes, owners, buckets):
    assert plan_owner_buckets(sizes_bytes, dtypes, owners, 16) == buckets


@given(st.lists(st.integers(1, 100), min_size=1, max_size=30), st.integers(2, 5), st.integers(0, 200))
def test_padding_is_bounded(sizes_bytes, ranks, fusion_bytes):
    owners = assign_to_ranks(sizes_bytes, ranks)
    buckets = plan_owner_buckets(sizes_bytes, [F] * len(sizes_bytes), owners, fusion_bytes)
    assert sorted(index for bucket in buckets for index in bucket) == list(range(len(sizes_bytes)))
    for number, bucket in enumerate(buckets[:-1]):
        parts = {rank: sum(sizes_bytes[index] for index in bucket if owners[index] == rank) for rank in set(owners)}
        with_more = {owners[index] for later in buckets[number + 1 :] for index in later}
        # No plan avoids the padding of owners that have nothing left.
        assert any(max(parts.values()) * len(among) <= 1.05 * sum(map(parts.get, among)) for among in (parts, with_more))
