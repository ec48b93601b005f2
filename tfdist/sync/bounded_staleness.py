"""Stale-synchronous training."""

from typing import get_args, Literal

import numpy as np

from tfdist.arguments import check_number
from tfdist.compatibility import Feature, Features
from tfdist.errors import InvalidArgumentError
from tfdist.sync.base import Sync

Compensation = Literal["delay", "rate"]
_LAMBDA, _DECAY, _EPSILON = np.array([2.0, 0.95, 1e-7], np.float32)


class BoundedStaleness(Sync):
    """Stale-synchronous training: ranks may run ahead while gradients are all-reduced.

    ```
    step t of each rank k:    g_k(t) = gradient of its samples at w(t)
                              their all-reduce G(t) starts
                              w(t + 1) = the optimizer's step from w(t) with G(t - s)
    ```

    A rank waits only if another one is more than s steps behind, or an all-reduce takes over s
    steps. All ranks have the same weights after the same number of steps, and a run is reproducible
    bit for bit. The first s steps of a `fit` get a gradient of 0, and the gradients of its last s
    are not used: one `fit` of many epochs is better than many of one.

    Args:
        staleness: s, 0 or more; with 0, ranks exchange in every step as without `sync`.
        compensation: The correction of a stale gradient. "delay" corrects the gradient for the
            change of the weights since it was computed. "rate" divides the gradient by s, which for
            SGD equals a lower learning rate. Defaults to `None`: no correction.

    Raises:
        ValueError: If `staleness` is below 0, or the compensation is unknown.

    Example:
        >>> sync = tfdist.sync.BoundedStaleness(3, compensation="delay")
        >>> strategy = tfdist.HierarchicalStrategy(sync=sync)

    References:
        The bound is that of Ho et al. 2013. In that paper a rank uses whichever updates have
        arrived, so no two runs are the same. "delay": Zheng et al. 2016, arXiv 1609.08326, in its
        adaptive form, applied to the mean gradient. "rate": Zhang et al. 2015, arXiv 1511.05950.
    """

    def __init__(self, staleness: int, compensation: Compensation | None = None) -> None:
        check_number(
            "staleness", staleness, lambda s: s >= 0 and s == int(s), "a number of steps, 0 or more"
        )
        if compensation is not None and compensation not in get_args(Compensation):
            raise InvalidArgumentError(
                "`compensation` must be 'delay', 'rate' or None.", compensation=compensation
            )
        self.staleness = staleness
        self.compensation = compensation

    def correct(
        self,
        gradient: np.ndarray,
        now: np.ndarray,
        then: np.ndarray,
        mean_square: np.ndarray | None,
    ) -> tuple[np.ndarray, np.ndarray | None]:
        """Applies the compensation.

        ```
        "delay"     m = 0.95 m + 0.05 g g
                    g + 2 / sqrt(m + 1e-7) g g (w_now - w_then)        element by element
        "rate"      g / max(1, s)
        ```

        Args:
            gradient: g, computed at `then`.
            now: The weights to which it is applied.
            then: The weights of s steps earlier.
            mean_square: m, as returned for the previous gradient; None for the first one.

        Returns:
            The gradient that the optimizer gets, and m.
        """
        if self.compensation == "rate":
            return gradient / np.float32(max(1, self.staleness)), None
        if self.compensation is None or self.staleness == 0:
            return gradient, None
        squares = gradient * gradient
        if mean_square is None:
            mean_square = squares
        else:
            mean_square = _DECAY * mean_square + (1 - _DECAY) * squares
        correction = _LAMBDA / np.sqrt(mean_square + _EPSILON) * squares * (now - then)
        return gradient + correction, mean_square

    @property
    def features(self) -> Features:
        own = dict.fromkeys((Feature.BACKGROUND_SYNC, Feature.STALE_GRADIENTS), type(self).__name__)
        return {**super().features, **own, Feature.CUSTOM_SYNC: None}
