"""How long pipelines over ranks take."""

import pytest

from tfdist.pipeline.layouts import passes_s, predict_layouts, Profile, StageCost
from tfdist.pipeline.schedule import eager_1f1b, gpipe
from tfdist.plans.cost import Link, Network

FAST = Network(Link(0.0, 1e12), Link(0.0, 1e12), 1e12)


@pytest.mark.parametrize(
    ("stages", "minibatches", "network", "host_of", "expected"),
    [
        (1, 3, FAST, [0], 9.0),
        (2, 4, FAST, [0, 1], 15.0),  # 4 micro-batches of 3 s, and one while the other stage waits
        # A second, and half of one, each way.
        (2, 1, Network(Link(0.0, 1e12), Link(0.5, 1.0), 1e12), [0, 1], 9.0),
        (2, 1, Network(Link(0.5, 1.0), Link(0.0, 1e12), 1e12), [0, 0], 9.0),
        (2, 8, FAST, [0, 0], 48.0),  # both on one core
    ],
)
def test_literal_times(stages, minibatches, network, host_of, expected):
    costs = [StageCost(1.0, 2.0, 1.0)] * stages
    for plan in (gpipe, eager_1f1b):
        actual = passes_s(
            plan(stages, minibatches), costs, [tuple(range(stages))], host_of, network
        )
        assert actual == pytest.approx(expected, abs=1e-6), plan.__name__


def test_ranks_on_gpus_of_their_own_do_not_slow_each_other_down():
    slots = gpipe(2, 4)
    costs = [StageCost(1.0, 2.0, 0.0)] * 2
    assert passes_s(slots, costs, [(0, 1)], [0, 0], FAST, share_cores=False) == pytest.approx(15.0)


def test_layouts():
    """Two layers that compute a second a sample, on two hosts with one rank each."""
    profile = Profile([1.0, 1.0], [1e6, 1e6], [1.0, 0.0], fixed_s=0.0, sample_s=1.0)
    slow = Network(Link(0.0, 1e12), Link(0.0, 1e5), 1e12)
    without, two = predict_layouts(profile, 32, 2, 1, FAST)
    assert (without.pipelines, without.stages, two.pipelines, two.stages) == (2, 1, 1, 2)
    assert without.step_s == pytest.approx(16.0, rel=0.01)
    assert two.step_s == pytest.approx(16.0 * 17 / 16, rel=0.01)
    assert two.weight_bytes == 1e6
    # The all-reduce of 2 MB takes 20 s and more.
    without, two = predict_layouts(profile, 32, 2, 1, slow)
    assert without.step_s > two.step_s
    assert profile.with_step(32, 64.0).sample_s == 2.0
