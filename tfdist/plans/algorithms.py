"""The all-reduce algorithms by name."""

import functools
from collections.abc import Callable, Sequence

from tfdist.plans.binary_blocks import binary_blocks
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
    """The algorithms that can run on these hosts: "hierarchical" needs the same number of ranks on each."""
    even = len({len(ranks) for ranks in hosts}) == 1
    return [name for name in PLANS if even or name != "hierarchical"]
