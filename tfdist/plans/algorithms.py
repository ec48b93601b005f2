"""The all-reduce algorithms by name, and the choice among them by predicted time."""

import functools
from collections.abc import Callable, Sequence

from tfdist.plans.binary_blocks import binary_blocks
from tfdist.plans.cost import Network, Profile, profile
from tfdist.plans.halving_doubling import halving_doubling
from tfdist.plans.hierarchical import hierarchical, hierarchical_master
from tfdist.plans.hybrid import hybrid
from tfdist.plans.plan import on_all, Plan
from tfdist.plans.ring import ring

Hosts = Sequence[Sequence[int]]

PLANS: dict[str, Callable[[Hosts, int], Plan]] = {
    "ring": functools.partial(on_all, ring),
    "halving_doubling": functools.partial(on_all, halving_doubling),
    "binary_blocks": functools.partial(on_all, binary_blocks),
    "hierarchical": hierarchical,
    "hierarchical_master": hierarchical_master,
    "hybrid": hybrid,
}


def names_for(hosts: Hosts) -> list[str]:
    """Lists the algorithms for these hosts; "hierarchical" needs equally many ranks on each."""
    even = len({len(ranks) for ranks in hosts}) == 1
    return [name for name in PLANS if even or name != "hierarchical"]


@functools.lru_cache(maxsize=256)  # pure, and slow for thousands of ranks
def profile_of(name: str, hosts: tuple[tuple[int, ...], ...]) -> Profile:
    """Returns the traffic profile of an algorithm on these hosts."""
    return profile(PLANS[name](hosts, 64 * sum(map(len, hosts))), hosts)


def predict_s(
    hosts: Sequence[Sequence[int]], size_bytes: int, network: Network
) -> dict[str, float]:
    """Returns the predicted time of each algorithm, for an array of some size.

    Example:
        >>> from tfdist.plans.cost import Link
        >>> wire = Network(inside=Link(1e-5, 1e10), across=Link(1e-4, 1e8), add_bytes_per_s=1e10)
        >>> times_s = predict_s([[0, 1], [2, 3]], 10**8, wire)
        >>> min(times_s, key=times_s.get)
        'halving_doubling'
    """
    key = tuple(tuple(ranks) for ranks in hosts)
    # Hybrid is a rule of thumb between two of the others; the prediction picks the better one for
    # each bucket anyway.
    return {
        name: profile_of(name, key).time_s(size_bytes, network)
        for name in names_for(hosts)
        if name != "hybrid"
    }


def choose(hosts: Sequence[Sequence[int]], size_bytes: int, network: Network) -> str:
    """Returns the algorithm with the lowest predicted time; ties go to the first in `PLANS`."""
    times_s = predict_s(hosts, size_bytes, network)
    return min(times_s, key=lambda name: times_s[name])
