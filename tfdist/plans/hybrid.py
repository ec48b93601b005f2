"""Hybrid all-reduce: few rounds for small buckets, a flat ring for large ones."""

from collections.abc import Sequence

from tfdist.plans.hierarchical import hierarchical_master
from tfdist.plans.plan import on_all, Plan
from tfdist.plans.ring import ring


def hybrid(hosts: Sequence[Sequence[int]], length: int, threshold: int = 2**18) -> Plan:
    """Plans an all-reduce by `hierarchical_master` for a small array, and by `ring` otherwise.

    `hierarchical_master` has few rounds, and `ring` spreads the load over all ranks.

    ```
    p = 4, hosts (0 1) (2 3), or p = 6, hosts (0 1 2) (3 4 5)
    length <= threshold      the drawing of hierarchical_master
    length >  threshold      the drawing of ring, 0 > 1 > 2 ... > 0,
                             so that one link enters and one leaves each host
    ```

    `threshold` is in elements, and defaults to 1 MiB of float32. `algorithm="auto"` uses no fixed
    threshold: it chooses the algorithm with the lowest predicted time for each bucket.

    Example:
        >>> len(hybrid([[0, 1], [2, 3]], 8, threshold=4).rounds())
        6

    Reference:
        Jia et al. 2018, arXiv 1807.11205, section 3.3 (hybrid all-reduce). The switch there is
        found by measurement, and not given.
    """
    if length <= threshold:
        return hierarchical_master(hosts, length)
    return on_all(ring, hosts, length)
