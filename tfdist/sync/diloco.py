"""Many steps alone, between which a momentum keeps the direction."""

from typing import Any

from tfdist.sync.local_sgd import LocalSGD, Scope


class DiLoCo(LocalSGD):
    """`LocalSGD` as for machines that are far from each other: hundreds of steps, then one of SGD with Nesterov's momentum.

    ```
    D = mean over ranks of (w - w_k)      after H steps of AdamW on each rank k
    u = 0.9 u + D
    w = w - 0.7 (D + 0.9 u)
    ```

    Args:
        every_steps: H. Defaults to 500.
        start_step: The first step that ranks take apart. Defaults to 0.
        outer_optimizer: Another one. Defaults to the above.
        scope: Who trains alone: "ranks" or "hosts". Defaults to "ranks".
        fragments: In how many parts weights are sent, in turns. Defaults to 1.

    Example:
        >>> strategy = tfdist.HierarchicalStrategy(sync=tfdist.sync.DiLoCo(every_steps=50))

    References:
        Douillard et al. 2023, arXiv 2311.08105, algorithm 1.
    """

    def __init__(
        self, every_steps: int = 500, start_step: int = 0, outer_optimizer: Any = None, scope: Scope = "ranks", fragments: int = 1
    ) -> None:
        if outer_optimizer is None:
            from tfdist._compat.keras_version import keras  # the class must be known before a program has chosen Keras's settings

            outer_optimizer = keras.optimizers.SGD(0.7, momentum=0.9, nesterov=True)
        super().__init__(every_steps, start_step, outer_optimizer, scope, fragments)
