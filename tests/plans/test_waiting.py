"""The straggler simulation, in cases with a closed form."""

import pytest

from tfdist.plans.waiting import mean_step_s


@pytest.mark.parametrize(
    ("reduce_s", "policy", "expected_s"),
    [
        (0.05, {}, 0.1),  # hidden by the backward pass
        (0.1667, {}, 0.2),  # two thirds of 0.1 s of it are
        (0.4, {"every_steps": 8}, 0.1 + 0.4 / 8),
        (0.08, {"staleness": 2}, 0.1),
        (0.3, {"staleness": 4}, 0.3),  # one all-reduce after the other
    ],
)
def test_equal_steps(reduce_s, policy, expected_s):
    assert mean_step_s(8, 0.1, 0, reduce_s, **policy) == pytest.approx(expected_s, rel=0.02)


def test_the_slowest_of_a_step_is_that_of_the_normal_distribution():
    """The mean of the largest of 16 normal numbers is 1.766 deviations above their own."""
    assert mean_step_s(16, 1, 0.1, 0) == pytest.approx(1.1766, abs=0.01)


def test_fewer_exchanges_mean_less_waiting():
    every, local, stale = (
        mean_step_s(64, 1, 0.2, 0, **policy)
        for policy in ({}, {"every_steps": 16}, {"staleness": 4})
    )
    assert stale < local < every
