import pytest
from hypothesis import given
from hypothesis import strategies as st

from tfdist.plans.buckets import plan_buckets, plan_gradients

F = "float32"
D = "float64"


@pytest.mark.parametrize(
    ("sizes_bytes", "dtypes", "fusion_bytes", "buckets"),
    [
        ([], [], 8, []),
        ([4], [F], 8, [[0]]),
        ([4, 4, 4], [F] * 3, 8, [[2, 1], [0]]),
        ([4, 4, 4], [F] * 3, 0, [[2], [1], [0]]),
        ([40, 8, 8, 8], [F] * 4, 16, [[3, 2], [1], [0]]),
        ([4, 100, 4], [F] * 3, 8, [[2], [1], [0]]),
        ([4, 8, 4, 8], [F, D, F, D], 16, [[3, 1], [2, 0]]),
        ([0, 0, 4], [F] * 3, 4, [[2, 1, 0]]),
    ],
)
def test_plans(sizes_bytes, dtypes, fusion_bytes, buckets):
    assert plan_buckets(sizes_bytes, dtypes, fusion_bytes) == buckets


@pytest.mark.parametrize(
    ("sizes_bytes", "first_bytes", "buckets"),
    [
        ([8, 4, 4, 4, 4], 4, [[4], [3, 2, 1], [0]]),
        ([8, 4, 4, 4, 4], 5, [[4, 3], [2, 1], [0]]),
        ([8, 4, 4, 4, 4], 100, [[4, 3, 2], [1, 0]]),
        ([4, 100], 1, [[1], [0]]),
    ],
)
def test_the_first_bucket_is_short(sizes_bytes, first_bytes, buckets):
    assert plan_buckets(sizes_bytes, [F] * len(sizes_bytes), 12, first_bytes) == buckets


@pytest.mark.parametrize(
    ("sizes_bytes", "last_bytes", "buckets"),
    [
        ([2, 2, 4, 4, 8], 4, [[4, 3], [2], [1, 0]]),
        ([2, 2, 4, 4, 8], 3, [[4, 3], [2, 1], [0]]),
        ([8, 4, 4], 4, [[2, 1], [0]]),  # what is longer by itself is not cut
        ([2, 2], 8, [[1, 0]]),
        ([], 8, []),
    ],
)
def test_the_last_bucket_is_short(sizes_bytes, last_bytes, buckets):
    assert plan_buckets(sizes_bytes, [F] * len(sizes_bytes), 12, last_bytes=last_bytes) == buckets


def test_no_bucket_of_a_step_is_more_than_an_eighth_and_the_first_and_last_are_short():
    mib = 2**20
    buckets = plan_gradients([mib // 2, mib // 2, *[mib] * 31], [F] * 33)
    assert [len(bucket) for bucket in buckets] == [1, *[4] * 7, 2, 2]
    assert len(plan_gradients([mib] * 64, [F] * 64, fusion_bytes=2 * mib)) == 33


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 100), st.sampled_from([F, D]))), st.integers(0, 200))
def test_each_tensor_is_in_one_bucket_of_one_dtype_within_the_threshold(tensors, fusion_bytes):
    sizes_bytes = [size for size, _ in tensors]
    dtypes = [dtype for _, dtype in tensors]
    buckets = plan_buckets(sizes_bytes, dtypes, fusion_bytes)
    assert sorted(index for bucket in buckets for index in bucket) == list(range(len(tensors)))
    for bucket in buckets:
        assert len({dtypes[index] for index in bucket}) == 1
        assert len(bucket) == 1 or sum(sizes_bytes[index] for index in bucket) <= fusion_bytes
