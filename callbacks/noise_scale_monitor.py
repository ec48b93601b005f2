"""The gradient noise scale."""

import math
from typing import Any

from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist._compat.variables import unwrap
from tfdist.arguments import check_number
from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.comm.process_group import is_ours
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.accumulation import accumulates_reduced
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.step.noise_scale import NoiseScaleMeter
from tfdist.step.runner import runner_of


class NoiseScaleMonitor(ControlCallback):
    """Logs `noise_scale`, the simple gradient noise scale, to estimate the critical batch size.

    ```
    noise_scale = tr(covariance of one sample's gradient) / |gradient|^2        in samples
    ```

    With a batch size far below the noise scale, updates are mostly noise and twice the batch gives
    twice the progress; far above it, samples are wasted. Measuring needs no extra pass: the
    replicas' gradients are the small batches, and their sum is the large one. Numerator and
    denominator have separate moving averages, since averaging their ratio would be biased. Put this
    callback before `BatchSizeRamp("noise_scale")`.

    Args:
        smoothing: The decay of the moving averages per update, in [0, 1). Defaults to 0.99.

    Raises:
        ValueError: If `smoothing` is out of range; in `fit`, unless a `HierarchicalStrategy`
            all-reduces 2 or more replicas each step.

    Example:
        >>> monitor = NoiseScaleMonitor(smoothing=0.9)
        >>> monitor.noise_scale(noise=60.0, signal=0.5)
        120.0

    Reference:
        McCandlish, Kaplan, Amodei et al. 2018, arXiv 1812.06162, appendix A.1, extended to replicas
        with unequal batch sizes.

    Limits:
        With optimizers that do not all-reduce dense gradients, such as `DGC`, the value is NaN.
        Loss-scaled gradients are measured as they are: the scale cancels in the ratio.
    """

    needs_all_ranks = True

    def __init__(self, smoothing: float = 0.99) -> None:
        super().__init__()
        check_number("smoothing", smoothing, lambda s: 0 <= s < 1, "a number in [0, 1)")
        self.smoothing = smoothing
        self._meter: NoiseScaleMeter | None = None

    @staticmethod
    def noise_scale(noise: float, signal: float) -> float:
        """Returns noise / signal, or infinity if the gradient is indistinguishable from noise."""
        return max(0.0, noise) / signal if signal > 0 else math.inf

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        strategy = self.model.distribute_strategy
        replicas = int(strategy.num_replicas_in_sync)
        if replicas < 2 or not is_ours(strategy):
            raise UnsupportedError(
                "The noise scale needs a HierarchicalStrategy with two or more replicas.",
                strategy=type(strategy).__name__,
                replicas=replicas,
            )
        elements = sum(
            int(unwrap(v).shape.num_elements() or 0) for v in self.model.trainable_variables
        )
        self._meter = NoiseScaleMeter(elements, self.smoothing)
        runner_of(strategy).noise_scale_meter = self._meter
        retrace_train_step(self.model)

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        if batch == 0 and self._meter is not None:
            batches = 1
            if not accumulates_reduced(self.model.optimizer, self.model.distribute_strategy):
                _, batches = batches_of_update(self.model.optimizer)
            self._meter.batches.assign(float(batches))

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        if logs is not None and self._meter is not None:
            noise = float(self._meter.noise.numpy())
            signal = float(self._meter.signal.numpy())
            updates = float(self._meter.updates.numpy())
            logs["noise_scale"] = self.noise_scale(noise, signal) if updates else math.nan

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        runner_of(self.model.distribute_strategy).noise_scale_meter = None
        self.model.train_function = None

    def get_state(self) -> dict[str, object]:
        if self._meter is None:
            return {}
        return {
            name: float(getattr(self._meter, name).numpy())
            for name in ("noise", "signal", "updates", "batches")
        }

    def set_state(self, state: dict[str, Any]) -> None:
        if self._meter is not None:
            for name, value in state.items():
                variable = getattr(self._meter, name)
                variable.assign(variable.dtype.as_numpy_dtype(value))
