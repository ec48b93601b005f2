"""Steps that each rank takes alone."""

from __future__ import annotations

from typing import Any, get_args, Literal

from tfdist.arguments import check_known, check_number
from tfdist.compatibility import Feature, Features
from tfdist.sync.base import check_outer_optimizer, Sync

Scope = Literal["ranks", "hosts"]


class LocalSGD(Sync):
    """Lets each rank train alone for some steps, after which all go on from the mean of their weights.

    ```
    w = weights that all ranks have
    each rank k:   w_k = w;  H steps on its own rows of each batch, by the model's optimizer
    all:           D = sum over k of (n_k / n) (w - w_k)             n_k of n rows were those of rank k
                   w = w - D                                         without an outer optimizer
                   w = outer optimizer's step with the gradient D    with one
    ```

    Ranks read the batches that they would have read anyway, and exchange after each H-th step, at the end of an epoch, and before
    `evaluate` and `predict`. So what is validated, saved and returned are the same weights on all ranks, and an epoch's metrics
    count all rows. Statistics of batch normalisation are averaged too. What the optimizer keeps, and a loss scale, stay each rank's
    own until `fit` ends; then all have those of the first rank.

    With `fragments`, no step waits for a whole model: each H / P steps, the next of P parts of the weights is sent, and the mean of
    the part before taken, which has been on its way meanwhile. What a rank has changed since it sent a part is kept on top of it.

    With H = 1 and SGD without momentum, these are the weights of a training that exchanges in every step.

    Args:
        every_steps: H, 1 or more.
        start_step: The first step that ranks take apart. Defaults to 0.
        outer_optimizer: Any Keras optimizer, not yet used. Defaults to `None`: the mean is taken as it is.
        scope: Who trains alone: "ranks", or "hosts", whose ranks sum their gradients in every step. Defaults to "ranks".
        fragments: P, from 1 to H. Defaults to 1: all weights at once.

    Raises:
        ValueError: If a number is outside its range, or the optimizer has been used.

    Example:
        >>> strategy = tfdist.HierarchicalStrategy(sync=tfdist.sync.LocalSGD(every_steps=8))

    References:
        Stich 2018, arXiv 1805.09767, algorithm 1. `start_step`: Lin et al. 2018, arXiv 1808.07217. `outer_optimizer`: Wang et al.
        2019, arXiv 1910.00643. `fragments`: Douillard et al. 2025, arXiv 2501.18512, which may drop a part of what a rank has
        changed meanwhile. Unlike in these papers, an epoch's end ends a round too.
    """

    def __init__(
        self, every_steps: int, start_step: int = 0, outer_optimizer: Any = None, scope: Scope = "ranks", fragments: int = 1
    ) -> None:
        check_number("every_steps", every_steps, lambda n: n >= 1 and n == int(n), "a number of steps, 1 or more")
        check_number("start_step", start_step, lambda n: n >= 0 and n == int(n), "a number of steps, 0 or more")
        check_number("fragments", fragments, lambda n: 1 <= n <= every_steps and n == int(n), "a number from 1 to `every_steps`")
        check_outer_optimizer(outer_optimizer)
        check_known("scope", scope, get_args(Scope))
        self.every_steps, self.start_step, self.outer_optimizer = every_steps, start_step, outer_optimizer
        self.scope, self.fragments = scope, fragments

    @property
    def features(self) -> Features:
        is_plain = (self.start_step, self.scope, self.fragments) == (0, "ranks", 1)
        streams = {Feature.BACKGROUND_SYNC: self.fragments > 1 and f"fragments={self.fragments}"}
        return {**super().features, **streams, Feature.STATEFUL_SYNC: not is_plain and self.get_config()}
