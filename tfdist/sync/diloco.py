"""DiLoCo: local SGD with long rounds and an outer momentum."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tfdist.arguments import check_number
from tfdist.sync.local_sgd import LocalSGD, Scope

if TYPE_CHECKING:
    from tfdist._compat.keras_version import keras


class _DefaultSteps(int):
    """A round length that the caller did not choose, so that `fragments` may raise it."""


_DEFAULT_STEPS = _DefaultSteps(500)


class DiLoCo(LocalSGD):
    """`LocalSGD` for slow networks: hundreds of local steps, then an outer Nesterov SGD step.

    ```
    D = mean over ranks of (w - w_k)      after H steps of AdamW on each rank k
    u = 0.9 u + D
    w = w - 0.7 (D + 0.9 u)
    ```

    Args:
        every_steps: H. Defaults to 500, or to `fragments` if that is larger.
        start_step: The first local step. Defaults to 0.
        outer_optimizer: A function that returns a new Keras optimizer. An optimizer itself works
            too, but creating it before the strategy rules out NCCL. Defaults to the SGD above.
        scope: What trains locally: "ranks" or "hosts". Defaults to "ranks".
        fragments: The number of fragments in which weights are sent, in turn. Defaults to 1.

    Example:
        >>> strategy = tfdist.HierarchicalStrategy(sync=tfdist.sync.DiLoCo(every_steps=50))

    References:
        Douillard et al. 2023, arXiv 2311.08105, algorithm 1.
    """

    def __init__(
        self,
        every_steps: int = _DEFAULT_STEPS,
        start_step: int = 0,
        outer_optimizer: keras.optimizers.Optimizer
        | Callable[[], keras.optimizers.Optimizer]
        | None = None,
        scope: Scope = "ranks",
        fragments: int = 1,
    ) -> None:
        if every_steps is _DEFAULT_STEPS:
            check_number(
                "fragments",
                fragments,
                lambda n: n >= 1 and n % 1 == 0,
                "a number from 1 to `every_steps`",
            )
            every_steps = int(max(every_steps, fragments))
        if outer_optimizer is None:
            outer_optimizer = _nesterov_sgd
        super().__init__(every_steps, start_step, outer_optimizer, scope, fragments)


def _nesterov_sgd() -> keras.optimizers.Optimizer:
    # Imported late, so that a script can choose Keras's settings first.
    from tfdist._compat.keras_version import keras

    return keras.optimizers.SGD(0.7, momentum=0.9, nesterov=True)
