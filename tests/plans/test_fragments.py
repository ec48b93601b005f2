"""Fragments hold every weight once, in order."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tfdist.plans.fragments import count_fragment_syncs, plan_fragments


@pytest.mark.slow
@given(st.lists(st.integers(1, 1000), min_size=1, max_size=40), st.integers(1, 12))
def test_each_weight_is_in_one_fragment(sizes, count):
    fragments = plan_fragments(sizes, count)
    assert [size for part in fragments for size in sizes[part]] == sizes
    assert len(fragments) == min(count, len(sizes))
    assert all(sizes[part] for part in fragments)


@given(st.integers(1, 60), st.integers(1, 60))
def test_each_fragment_is_synchronized_once_per_round(every_steps, fragments):
    assert count_fragment_syncs(every_steps, every_steps, fragments) == fragments
