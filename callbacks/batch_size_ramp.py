"""Batch size ramp-up."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from tfdist.arguments import check_known, check_number
from tfdist.callbacks._parts.global_batch import BatchControl
from tfdist.callbacks._parts.plateau import Plateau
from tfdist.callbacks.rate_factor import RateFactor
from tfdist.callbacks.step_decay import check_epoch_factors, StepDecay
from tfdist.comm.process_group import group_of
from tfdist.errors import InvalidArgumentError
from tfdist.integration.fit.loop import fit_data

_MEASURED = ("plateau", "noise_scale", "ranks")


class BatchSizeRamp(RateFactor):
    """Increases the global batch size instead of decaying the learning rate.

    This gives the same noise scale in fewer, larger updates. Below, `B` is the global batch size
    and `base` is the optimizer's learning rate.

    ```
    f: what the schedule multiplies the rate by    B_0: the first batch
    B = min(B_0 / f, max_batch_size)               at the first step of an epoch, for all of it
    rate = base * f * B / B_0                      so once B has reached its limit, the rate falls
    ```

    `method="data"` enlarges the batches themselves, up to `max_step_batch_size`: pass `fit` arrays,
    or a dataset from `tfdist.data.rampable`. Beyond that size, and always with
    `method="accumulate"`, gradients are accumulated, which needs
    `tfdist.optimizers.GradientAccumulation`. An epoch keeps its number of samples, so
    `steps_per_epoch` shrinks; the progress bar and `LearningRateScaling` follow.
    `logs["batch_size"]` is the epoch's global batch size.

    Args:
        schedule: `{epoch: q}` multiplies the batch size by q, 1 or more, at these epochs. A decay
            callback of this package, such as `StepDecay({30: 0.2})`, is turned into growth (do not
            also pass it to `fit`). "plateau" multiplies by `factor` when `monitor` has not
            improved for `patience` epochs. "noise_scale" follows what a `NoiseScaleMonitor`
            earlier in the list has measured, by at most `factor` per epoch. "ranks" grows in
            proportion to the number of ranks as workers join, and does not shrink when they are
            lost.
        method: "data" or "accumulate". Defaults to `"data"`.
        max_batch_size: The largest batch of an update. Defaults to `None`: the whole dataset,
            unless batches are accumulated.
        max_step_batch_size: For "data", the largest batch of a step that fits in memory. Defaults
            to `None`: no limit.
        factor: What "plateau" multiplies the batch size by, and the most that "noise_scale" does;
            above 1. Defaults to 2.
        patience: The patience of "plateau" in epochs, 1 or more. Defaults to 3.
        monitor: The log that "plateau" watches. Defaults to `"loss"`.
        mode: Whether `monitor` should fall, "min", or rise, "max". "auto" means "max" for
            Keras's own scores, such as accuracy and AUC, and "min" for all else. Defaults to
            `"auto"`.
        ask_for: Called on rank 0 with a number of ranks, to request them from a scheduler, whenever
            an epoch needs more than before to keep the initial batch size per rank. Defaults to
            `None`.
        momentum_correction: See `RateFactor`. Defaults to `True`.

    Raises:
        ValueError: If an argument is out of range, such as a factor below 1; in `fit`, if the batch
            cannot grow: the dataset is not rampable, its batches are cached or rebatched, or the
            optimizer does not accumulate.

    Example:
        >>> samples = tf.data.Dataset.from_tensor_slices((np.ones((16, 1)), np.ones((16, 1))))
        >>> ramp = BatchSizeRamp({1: 2, 2: 2})
        >>> dataset = tfdist.data.rampable(samples, 2)
        >>> history = model.fit(dataset, epochs=3, shuffle=False, verbose=0, callbacks=[ramp])
        >>> history.history["batch_size"]
        [2, 4, 8]

    Reference:
        Smith, Kindermans, Ying and Le 2017, arXiv 1711.00489, section 3: the noise scale is g =
        epsilon * (N / B - 1), with the learning rate epsilon and N training samples. So for B far
        below N, multiplying the batch size by q is equivalent to dividing the learning rate by q.
    """

    needs_steps = False
    resizes_batches = True

    def __init__(
        self,
        schedule: Mapping[int, float] | RateFactor | str,
        *,
        method: str = "data",
        max_batch_size: int | None = None,
        max_step_batch_size: int | None = None,
        factor: float = 2.0,
        patience: int = 3,
        monitor: str = "loss",
        mode: str = "auto",
        ask_for: Callable[[int], object] | None = None,
        momentum_correction: bool = True,
    ) -> None:
        super().__init__(momentum_correction)
        check_known("method", method, ("data", "accumulate"))
        for name, size in (
            ("max_batch_size", max_batch_size),
            ("max_step_batch_size", max_step_batch_size),
        ):
            if size is not None:
                check_number(name, size, lambda r: r >= 1, "a number of samples, 1 or more")
        check_number("factor", factor, lambda q: q > 1, "a number above 1")
        if ask_for is not None and schedule == "ranks":
            raise InvalidArgumentError(
                '`ask_for` derives ranks from the batch size, and "ranks" does the reverse: use '
                "one.",
                schedule=schedule,
            )
        self.schedule = schedule
        self._decay = _decay_of(schedule)
        self.needs_steps = self._decay is not None and self._decay.needs_steps
        self.mode = method  # checkpoints record the setting by this name
        self.max_batch_size = max_batch_size
        self.max_step_batch_size = max_step_batch_size
        self.growth = factor
        self.patience = patience
        self.monitor = monitor
        self._plateau = Plateau(monitor, patience, mode)
        self._control: Any = None  # a `BatchControl` while `fit` runs
        self._grown = 1.0
        self._has_ended = False
        # This name keeps it out of `get_config`, since ranks cannot compare functions.
        self._ask = ask_for
        self._first_ranks = 0
        self._asked = 0
        self._samples = 0  # of the epoch that has begun
        self._knows_growth = False

    @property
    def needs_rampable(self) -> bool:
        return self.mode == "data"

    def factor(self, epoch: float) -> float:
        if self._control is None:
            return 1.0
        return self._rate_factor(epoch) * self._control.samples / self._control.first_samples

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        super().on_train_begin(logs)
        # Reset only now, since a checkpoint may be written after `on_train_end`.
        if self._has_ended and not self._continues_last_fit():
            self._knows_growth = False
            self._grown = 1.0
            self._plateau = Plateau(self.monitor, self.patience, self._plateau.mode)
        self._has_ended = False
        self._control = BatchControl(self.model.optimizer, self.mode, self.max_step_batch_size)
        self._first_ranks = self._asked = group_of(self.model.distribute_strategy).size
        self._prepare_epoch(fit_data().initial_epoch)

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        super().on_epoch_begin(epoch, logs)
        self._prepare_epoch(epoch)
        self._control.begin_epoch()
        self._samples = self._control.samples
        self._check_growth_is_known(epoch)
        growth = self._control.samples / self._control.first_samples
        wanted = math.ceil(self._first_ranks * growth)
        # Requests, once, enough ranks to keep the initial batch size per rank.
        if wanted > self._asked:
            self._asked = wanted
            if self._ask is not None and group_of(self.model.distribute_strategy).rank == 0:
                self._ask(wanted)

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        super().on_epoch_end(epoch, logs)
        logs = logs if logs is not None else {}
        logs["batch_size"] = self._samples
        self._measure(logs)
        # Keras 2 starts reading an epoch's data before `on_epoch_begin`.
        self._prepare_epoch(epoch + 1)
        self._control.end_epoch(epoch)

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        super().on_train_end(logs)
        self._control.set(self._control.first_samples)
        self._control = None
        self._has_ended = True

    def on_fit_exit(self) -> None:
        super().on_fit_exit()
        if self._control is not None:
            self._control.set(self._control.first_samples)
            self._control = None

    def get_config(self) -> dict[str, object]:
        schedule: object = self.schedule
        if isinstance(schedule, RateFactor):
            schedule = {type(schedule).__name__: schedule.get_config()}
        config = {**super().get_config(), "schedule": schedule, "factor": self.growth}
        if self._plateau.mode != "auto":
            config["monitor_mode"] = self._plateau.mode
        return config

    def get_state(self) -> dict[str, object]:
        own = {
            "grown": self._grown,
            "plateau": self._plateau.state,
            "first_ranks": self._first_ranks,
        }
        return {**super().get_state(), **own}

    def set_state(self, state: dict[str, Any]) -> None:
        super().set_state(state)
        self._grown = state["grown"]
        self._knows_growth = True
        self._has_ended = False
        self._first_ranks = state.get("first_ranks", self._first_ranks)  # 0.1.0 did not save it
        self._plateau.state = state["plateau"]

    def _check_growth_is_known(self, epoch: int) -> None:
        if epoch > 0 and self._decay is None and not self._knows_growth:
            raise InvalidArgumentError(
                "This BatchSizeRamp cannot know which size an earlier run had reached. Resume with "
                "CheckpointAndResume, reuse the earlier `fit`'s callback and optimizer, or start "
                "at epoch 0.",
                schedule=self.schedule,
                initial_epoch=epoch,
            )
        self._knows_growth = True

    def _measure(self, logs: dict[str, float]) -> None:
        if self.schedule == "plateau" and self._plateau.is_reached(logs, self.model):
            self._grown *= self.growth
        if self.schedule == "ranks":
            ranks = group_of(self.model.distribute_strategy).size
            self._grown = max(self._grown, ranks / self._first_ranks)
        if self.schedule == "noise_scale":
            if "noise_scale" not in logs:
                raise InvalidArgumentError(
                    '`BatchSizeRamp("noise_scale")` needs a NoiseScaleMonitor before it in '
                    "`callbacks`.",
                    logs=sorted(logs),
                )
            wanted = logs["noise_scale"] / self._control.first_samples
            # The batch never shrinks. A NaN measurement leaves it unchanged, since `min` and `max`
            # then return their first argument.
            self._grown = max(self._grown, min(wanted, self._grown * self.growth))

    def _rate_factor(self, epoch: float) -> float:
        """Returns the factor by which the schedule would multiply the learning rate."""
        return self._decay.factor(epoch) if self._decay is not None else 1 / self._grown

    def _prepare_epoch(self, epoch: int) -> None:
        """Sets the batch size of an epoch that is about to start."""
        decay = self._rate_factor(epoch)
        wanted = self._control.first_samples / decay if decay > 0 else math.inf
        size = min(wanted, max(self.max_batch_size or math.inf, self._control.first_samples))
        if math.isinf(size):
            raise InvalidArgumentError(
                "A schedule that reaches 0 needs `max_batch_size`.",
                max_batch_size=self.max_batch_size,
            )
        self._control.set(round(size))


def _decay_of(schedule: Mapping[int, float] | RateFactor | str) -> RateFactor | None:
    """Returns the equivalent learning rate schedule; None if the growth is measured."""
    if isinstance(schedule, RateFactor):
        if schedule._counts_updates:
            raise InvalidArgumentError(
                "The batch size changes between epochs: give its schedule in epochs.", unit="step"
            )
        return schedule
    if isinstance(schedule, str):
        if schedule not in _MEASURED:
            raise InvalidArgumentError(
                f"`schedule` must be one of {list(_MEASURED)}, a dictionary or a callback.",
                schedule=schedule,
            )
        return None
    factors = check_epoch_factors(
        "schedule", schedule, lambda q: q >= 1, "a number of 1 or more: the batch does not shrink"
    )
    return StepDecay({epoch: 1 / factor for epoch, factor in factors.items()})
