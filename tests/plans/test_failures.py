import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tfdist.plans.failures import Failures

HOURS = st.floats(0.01, 1e5)


def test_the_best_interval_is_youngs_where_failures_are_rare():
    failures = Failures(ranks=10, mtbf_s=1e9, write_s=1, restart_s=0)
    assert failures.job_mtbf_s == 1e8
    assert failures.interval_s == pytest.approx(math.sqrt(2 * 1 * 1e8), rel=1e-3)


@given(st.integers(1, 4096), HOURS, st.floats(0.1, 600), st.floats(0, 3600))
def test_no_other_interval_is_much_better(ranks, hours, write_s, restart_s):
    failures = Failures(ranks, 3600 * hours, write_s, restart_s)
    best = failures.slowdown(failures.interval_s)
    assert best >= 1
    if write_s < failures.job_mtbf_s / 2 and best < math.inf:
        assert best <= 1.01 * min(
            failures.slowdown(failures.interval_s * factor)
            for factor in (0.3, 0.5, 0.8, 1.25, 2, 3)
        )


def test_a_job_that_fails_constantly_never_ends():
    assert Failures(ranks=4096, mtbf_s=60, write_s=10, restart_s=100).slowdown(600) == math.inf


def test_an_elastic_job_loses_the_pause_and_a_share_of_the_work():
    failures = Failures(ranks=100, mtbf_s=1e8, write_s=10, restart_s=200)
    assert failures.slowdown_in_place(3) == pytest.approx(1 + (3 + 2) / 1e6, rel=1e-9)
    assert failures.slowdown_in_place(3) < failures.slowdown(failures.interval_s)
    assert Failures(ranks=10**6, mtbf_s=1, write_s=1, restart_s=1).slowdown_in_place(1) == math.inf
