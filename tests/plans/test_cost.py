import numpy as np
import pytest

from tests.support.errors import refused
from tfdist.errors import InvalidArgumentError
from tfdist.plans.algorithms import choose, PLANS, predict_s, profile_of
from tfdist.plans.cost import Link, Network, profile
from tfdist.plans.ring import ring

# One rank per host, and free additions: the formulas have alpha and beta only.
ALPHA = 1e-4
BETA = 1e-8
WIRE = Network(Link(1e-5, 1e10), Link(ALPHA, 1 / BETA), add_bytes_per_s=1e30)


def hosts(count, per_host=1):
    return tuple(
        tuple(range(first, first + per_host)) for first in range(0, count * per_host, per_host)
    )


@pytest.mark.parametrize("p", [2, 8, 16, 64])
@pytest.mark.parametrize("n", [64, 10**6, 10**8])
def test_formulas(p, n):
    times_s = predict_s(hosts(p), n, WIRE)
    moved_s = 2 * (p - 1) / p * n * BETA
    assert times_s["ring"] == pytest.approx(2 * (p - 1) * ALPHA + moved_s)
    assert times_s["halving_doubling"] == pytest.approx(2 * np.log2(p) * ALPHA + moved_s)
    assert times_s["binary_blocks"] == pytest.approx(times_s["halving_doubling"])


def test_formula_of_the_fold():
    n = 10**7
    p = 6
    q = 4
    expected = 2 * np.log2(q) * ALPHA + 2 * ALPHA + (2 * (q - 1) / q + 2) * n * BETA
    assert predict_s(hosts(p), n, WIRE)["halving_doubling"] == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize(("num_hosts", "k"), [(2, 2), (8, 4), (64, 16)])
def test_formulas_of_hierarchical_plans(num_hosts, k):
    n = 1.6e7
    p = num_hosts * k
    inside_s = 1e-10
    out_s = BETA
    parts = 2 * (k - 1) * (1e-5 + n / k * inside_s) + 2 * (num_hosts - 1) * (
        ALPHA + n / num_hosts * out_s
    )
    masters = 4 * (k - 1) * (1e-5 + n / k * inside_s) + 2 * (num_hosts - 1) * (
        ALPHA + n / num_hosts * out_s
    )
    times_s = predict_s(hosts(num_hosts, k), n, WIRE)
    assert times_s["hierarchical"] == pytest.approx(parts)
    assert times_s["hierarchical_master"] == pytest.approx(masters)
    assert profile_of("hierarchical", hosts(num_hosts, k)).across.sum() == pytest.approx(
        2 * (1 - k / p)
    )


def test_additions_are_hidden_but_for_the_last_chunk():
    network = Network(Link(0, 1e9), Link(0, 1e9), add_bytes_per_s=2e9, chunk_bytes=1000)
    assert profile(ring(2, 8), [[0], [1]]).time_s(1e6, network) == pytest.approx(
        2 * 0.5e6 / 1e9 + 1000 / 2e9
    )
    slow = Network(Link(0, 1e9), Link(0, 1e9), add_bytes_per_s=0.5e9, chunk_bytes=1000)
    assert profile(ring(2, 8), [[0], [1]]).time_s(1e6, slow) == pytest.approx(
        0.5e6 / 0.5e9 + 0.5e6 / 1e9 + 1000 / 0.5e9
    )


def test_ranks_of_a_host_share_its_link():
    crossing = profile(ring(4, 4), [[0, 2], [1, 3]])
    assert crossing.across.tolist() == [0.5] * 6


def test_the_choice():
    slow_start = Network(Link(1e-5, 1e10), Link(1e-3, 1e9), 1e10)
    assert choose(hosts(64), 1000, slow_start) == "halving_doubling"
    assert choose(hosts(2), 10**6, slow_start) == "ring"
    uneven = ((0, 1, 2), (3,))
    assert choose(uneven, 10**8, Network(Link(1e-6, 1e11), Link(1e-3, 1e8), 1e11)) in PLANS
    assert "hierarchical" not in predict_s(uneven, 10**6, slow_start)


def test_one_rank_costs_nothing():
    assert set(predict_s([[0]], 10**6, WIRE).values()) == {0.0}


def test_a_network_is_written_and_read():
    assert Network.from_dict(WIRE.to_dict()) == WIRE


@pytest.mark.parametrize(
    "change",
    [
        {"inside": {}},
        {"add_bytes_per_s": 0},
        {"speed": 1},
        {"across": {"latency_s": -1, "bytes_per_s": 1}},
    ],
)
def test_invalid_networks(change):
    with refused(InvalidArgumentError, network={**WIRE.to_dict(), **change}):
        Network.from_dict({**WIRE.to_dict(), **change})
