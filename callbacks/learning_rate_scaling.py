"""The linear and square root scaling rules."""

from typing import cast

from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.arguments import check_known, check_number
from tfdist.callbacks._parts.step_batch import Measurements, StepBatch
from tfdist.callbacks.rate_factor import RateFactor


class LearningRateScaling(RateFactor):
    """Scales the learning rate with the global batch size, relative to the one it was tuned for.

    ```
    B = global batch size of a step * accumulation steps
    linear    f = B / base_batch_size          sqrt    f = sqrt(B / base_batch_size)
    ```

    The optimizer's learning rate is multiplied by the factor `f`. `B` counts the samples that a
    step sees on all ranks. `B` follows `BatchSizeRamp`, and batches whose sizes vary, such as
    buckets; with a fixed batch size, a short last batch counts as a full one. Use this callback
    with `LearningRateWarmup`.

    Args:
        base_batch_size: The batch size that the optimizer's learning rate was tuned for.
        rule: "linear", or "sqrt", which some prefer with Adam. Defaults to `"linear"`.
        batch_size: The global batch size to assume, in place of the declared or measured one.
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

    Limits:
        Batches are measured only with Keras 3, and without `steps_per_execution`, elastic training,
        sync policies or pipelines. Otherwise `B` is the size that the input declares, such as that
        of its last `batch`; pass `batch_size` if a later `map` changes it. A declared size that
        holds for the first 20 steps is not checked again.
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
        self._batch: StepBatch | None = None
        self._accumulated_samples = 0
        self._samples = 0.0  # that `scale` was computed for

    @property
    def is_linear_scaling(self) -> bool:
        """Whether `scale` grows in proportion to the batch size."""
        return self.rule == "linear"

    def factor(self, epoch: float) -> float:
        return self.scale

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        super().on_train_begin(logs)
        self._batch = None if self.batch_size else StepBatch(self.model)

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        super().on_epoch_begin(epoch, logs)
        self._samples = 0.0
        self._prepare_epoch(epoch, may_read=True)

    def get_state(self) -> dict[str, object]:
        own = {"accumulated_samples": self._accumulated_samples}
        measured = {"measured": dict(self._batch.state)} if self._batch else {}
        return {**super().get_state(), **own, **measured}

    def set_state(self, state: dict[str, object]) -> None:
        super().set_state(state)
        self._accumulated_samples = cast(int, state.get("accumulated_samples", 0))
        if self._batch and "measured" in state:
            self._batch.state = cast(Measurements, state["measured"])

    def _prepare_epoch(self, epoch: int, *, may_read: bool = False) -> None:
        samples = self._batch.expected(may_read=may_read) if self._batch else self.batch_size
        if samples:
            self._follow(samples * batches_of_update(self.model.optimizer)[1])

    def _prepare_step(self) -> bool:
        samples = self._batch.measure() if self._batch else None
        if samples is None:
            return False
        accumulated, batches = batches_of_update(self.model.optimizer)
        earlier = (self._accumulated_samples or samples * accumulated) if accumulated else 0
        self._accumulated_samples = earlier + samples
        self._follow(self._accumulated_samples * batches / (accumulated + 1))
        return True

    def _follow(self, samples: float) -> None:
        if samples != self._samples:  # a subclass may have adjusted `scale`
            self._samples = samples
            self.scale = self._scale(samples)

    def _scale(self, samples: float) -> float:
        ratio = samples / self.base_batch_size
        return float(ratio if self.rule == "linear" else ratio**0.5)
