"""Local SGD."""

from __future__ import annotations

from collections.abc import Callable
from typing import get_args, Literal, TYPE_CHECKING

from tfdist.arguments import check_known, check_number
from tfdist.compatibility import Feature, Features
from tfdist.sync.base import check_outer_optimizer, Deferred, Sync

if TYPE_CHECKING:
    from tfdist._compat.keras_version import keras

Scope = Literal["ranks", "hosts"]


class LocalSGD(Sync):
    """Local SGD: ranks take some steps alone, then continue from the mean of their weights.

    ```
    w = weights that all ranks have
    each rank k:   w_k = w;  H steps on its own shard of each batch, by the model's optimizer
    all:           D = sum over k of (n_k / n) (w - w_k)             rank k had n_k of n samples
                   w = w - D                                         without an outer optimizer
                   w = outer optimizer's step with the gradient D    with one
    ```

    Ranks read the same batches as without `sync`. They synchronize after every H steps, at the end
    of an epoch, and before `evaluate` and `predict`, so all ranks validate, save and return the
    same weights, and an epoch's metrics cover all samples. Batch normalization statistics and the
    moving averages of `use_ema` are averaged too. Other optimizer state and a loss scale stay local
    until `fit` ends; then all ranks get those of rank 0.

    With `fragments`, the weights are divided into P fragments, so that no step waits for the whole
    model. Every H / P steps, the ranks apply the mean of the fragment that was in flight, and send
    the next fragment. Each rank then adds back the changes that it has made to the applied fragment
    since sending it.

    With H = 1 and SGD without momentum, the weights are those of synchronous training.

    Args:
        every_steps: H, 1 or more.
        start_step: The first local step. Defaults to 0.
        outer_optimizer: A function that returns a new Keras optimizer. An optimizer itself works
            too, but creating it before the strategy rules out NCCL. Defaults to `None`: the plain
            mean.
        scope: What trains locally: "ranks", or "hosts", whose ranks all-reduce in every step.
            Defaults to "ranks".
        fragments: P, from 1 to H. Defaults to 1: all weights at once.

    Raises:
        ValueError: If a number is outside its range, or the optimizer has been used.

    Example:
        >>> strategy = tfdist.HierarchicalStrategy(sync=tfdist.sync.LocalSGD(every_steps=8))

    References:
        Stich 2018, arXiv 1805.09767, algorithm 1. `start_step`: Lin et al. 2018, arXiv 1808.07217.
        `outer_optimizer`: Wang et al. 2019, arXiv 1910.00643. `fragments`: Douillard et al. 2025,
        arXiv 2501.18512, which may drop a part of what a rank has changed meanwhile. Unlike in
        these papers, an epoch's end ends a round too.
    """

    outer_optimizer: Deferred[keras.optimizers.Optimizer | None] = Deferred(check_outer_optimizer)

    def __init__(
        self,
        every_steps: int,
        start_step: int = 0,
        outer_optimizer: keras.optimizers.Optimizer
        | Callable[[], keras.optimizers.Optimizer]
        | None = None,
        scope: Scope = "ranks",
        fragments: int = 1,
    ) -> None:
        check_number(
            "every_steps",
            every_steps,
            lambda n: n >= 1 and n == int(n),
            "a number of steps, 1 or more",
        )
        check_number(
            "start_step",
            start_step,
            lambda n: n >= 0 and n == int(n),
            "a number of steps, 0 or more",
        )
        check_number(
            "fragments",
            fragments,
            lambda n: 1 <= n <= every_steps and n == int(n),
            "a number from 1 to `every_steps`",
        )
        check_known("scope", scope, get_args(Scope))
        self.every_steps = every_steps
        self.start_step = start_step
        self.outer_optimizer = outer_optimizer
        self.scope = scope
        self.fragments = fragments

    @property
    def features(self) -> Features:
        return {
            **super().features,
            Feature.BACKGROUND_SYNC: self.fragments > 1 and f"fragments={self.fragments}",
            Feature.RANK_SYNC: self.scope == "ranks" and type(self).__name__,
            Feature.CUSTOM_SYNC: None,
        }
