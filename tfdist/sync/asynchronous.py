"""Asynchronous SGD."""

from typing import get_args

from tfdist.arguments import check_known, check_number
from tfdist.compatibility import Feature, Features
from tfdist.sync.base import Sync
from tfdist.sync.bounded_staleness import Compensation


class Asynchronous(Sync):
    """Asynchronous SGD: each rank trains at its own pace, with a parameter server on rank 0.

    ```
    a rank that is free    reads w(t), and takes the next whole batch
                           g = gradient of that batch at w(t)
    the server, when g     w(t + s + 1) = the optimizer's step from w(t + s) with g
    arrives s updates later
    ```

    An epoch has the batches and the number of updates of one process, so the batch size and the
    learning rate keep their meaning; only the staleness s differs. Ranks meet at the end of each
    epoch. The order of arrivals differs from run to run, so runs are not reproducible. If a step
    writes a variable in a way that the server cannot merge, `fit` raises an error that names the
    variable.

    Args:
        max_staleness: The bound on s, 0 or more. A rank waits for its next batch if that could
            break the bound; with 0, ranks take turns. Defaults to `None`: no rank waits.
        compensation: The correction of a stale gradient, as in `BoundedStaleness`, with each
            gradient's own s: "delay" or "rate". Defaults to `None`: no correction.

    Raises:
        ValueError: If `max_staleness` is below 0, or the compensation is unknown.

    Example:
        >>> sync = tfdist.sync.Asynchronous(max_staleness=8, compensation="delay")
        >>> strategy = tfdist.HierarchicalStrategy(sync=sync)

    References:
        Dean et al. 2012, Large Scale Distributed Deep Networks, with one server.
    """

    def __init__(
        self, max_staleness: int | None = None, compensation: Compensation | None = None
    ) -> None:
        if max_staleness is not None:
            check_number(
                "max_staleness",
                max_staleness,
                lambda s: s >= 0 and s % 1 == 0,
                "a number of updates, 0 or more",
            )
        check_known("compensation", compensation, (*get_args(Compensation), None))
        self.max_staleness = max_staleness
        self.compensation = compensation

    @property
    def features(self) -> Features:
        return {
            **super().features,
            Feature.ASYNCHRONOUS: type(self).__name__,
            Feature.CUSTOM_SYNC: None,
        }
