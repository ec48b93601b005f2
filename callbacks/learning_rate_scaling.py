"""The linear and square root scaling rules."""

from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.arguments import check_known, check_number
from tfdist.callbacks._parts.global_batch import step_batch_size
from tfdist.callbacks.rate_factor import RateFactor
from tfdist.errors import UnsupportedError


class LearningRateScaling(RateFactor):
    """Scales the learning rate with the global batch size, relative to the one it was tuned for.

    ```
    B = global batch size of a step * accumulation steps
    linear    f = B / base_batch_size          sqrt    f = sqrt(B / base_batch_size)
    ```

    `B` is read at the start of each epoch, so it follows `BatchSizeRamp`. It is the global batch
    size: the one passed to `fit`, or that of its dataset, on any number of ranks. Use it with
    `LearningRateWarmup`.

    Args:
        base_batch_size: The batch size that the optimizer's learning rate was tuned for.
        rule: "linear", or "sqrt", which some prefer with Adam. Defaults to `"linear"`.
        batch_size: The global batch size, if `fit` cannot know it, as with per-rank datasets.
            Defaults to `None`.
        momentum_correction: See `RateFactor`. Defaults to `True`.

    Raises:
        ValueError: If an argument is out of range; in `fit`, if the batch size cannot be known.

    Example:
        >>> scaling = LearningRateScaling(base_batch_size=64, batch_size=256)
        >>> scaling.factor(0)
        4.0

    Reference:
        Goyal et al. 2017, arXiv 1706.02677, section 2.1 (linear); Krizhevsky 2014, arXiv 1404.5997,
        section 5 (square root).
    """

    needs_steps = False

    def __init__(
        self,
        base_batch_size: int,
        rule: str = "linear",
        batch_size: int | None = None,
        momentum_correction: bool = True,
    ) -> None:
        super().__init__(momentum_correction)
        check_number(
            "base_batch_size", base_batch_size, lambda b: b >= 1, "a number of samples, 1 or more"
        )
        if batch_size is not None:
            check_number(
                "batch_size", batch_size, lambda b: b >= 1, "a number of samples, 1 or more"
            )
        check_known("rule", rule, ("linear", "sqrt"))
        self.base_batch_size = base_batch_size
        self.rule = rule
        self.batch_size = batch_size
        self.scale = self._scale(batch_size or base_batch_size)

    def factor(self, epoch: float) -> float:
        return self.scale

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        super().on_epoch_begin(epoch, logs)
        samples = self.batch_size or step_batch_size()
        if samples is None:
            raise UnsupportedError(
                "The global batch size of this dataset is unknown: use "
                "LearningRateScaling(batch_size=...).",
                batch_size=None,
            )
        self.scale = self._scale(samples * batches_of_update(self.model.optimizer)[1])

    def _scale(self, samples: int) -> float:
        ratio = samples / self.base_batch_size
        return float(ratio if self.rule == "linear" else ratio**0.5)
