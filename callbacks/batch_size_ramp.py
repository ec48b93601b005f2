"""A batch that grows during training."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from tfdist.arguments import check_known, check_number
from tfdist.callbacks._parts.global_batch import BatchControl
from tfdist.callbacks._parts.plateau import Plateau
from tfdist.callbacks.rate_factor import RateFactor
from tfdist.callbacks.step_decay import check_epoch_factors, StepDecay
from tfdist.comm.process_group import group_of
from tfdist.integration.fit.loop import fit_data

_MEASURED = ("plateau", "noise_scale", "ranks")


class BatchSizeRamp(RateFactor):
    """Raises the global batch where a schedule would cut the learning rate: the same noise in fewer, larger updates.

    ```
    f: what the schedule multiplies the rate by          B_0: the first batch
    B = min(B_0 / f, max_batch_size)                     at the first step of an epoch, for all of it
    rate = base * f * B / B_0                            so once B has reached its limit, the rate falls
    ```

    `mode="data"` makes the batches themselves larger: give `fit` a dataset of `tfdist.data.rampable`. Up to `max_step_batch_size`,
    that is; beyond, and with `mode="accumulate"` from the start, gradients of several batches are added up, by an optimizer inside
    `tfdist.optimizers.GradientAccumulation`. Steps of an epoch, the progress bar and `LearningRateScaling` follow. The first epoch
    has the first size, and so has the next `fit`. `logs["batch_size"]` is the size of the epoch.

    Args:
        schedule: `{epoch: q}`: the batch is multiplied by q, 1 or more, at these epochs; or a callback of this package that would
            cut the rate, such as `StepDecay({30: 0.2})` (do not give it to `fit` as well); or "plateau": multiplied by `factor`
            when `monitor` has not fallen for `patience` epochs; or "noise_scale": raised to what `NoiseScaleMonitor`, before this
            one in the list, has measured in the epoch, by at most `factor` at once; or "ranks": as many times the first batch as
            there are times the ranks of the first epoch, when others join; it does not shrink when some are lost.
        mode: "data" or "accumulate". Defaults to `"data"`.
        max_batch_size: The largest batch of an update. Defaults to `None`: none; the data must allow it.
        max_step_batch_size: The largest batch of a step, by what memory holds, for "data". Defaults to `None`: none.
        factor: q of "plateau" and the most of "noise_scale", above 1. Defaults to 2.
        patience: Epochs, 1 or more, of "plateau". Defaults to 3.
        monitor: What "plateau" looks at in the logs. Defaults to `"loss"`.
        ask_for: Called on the first rank with a number of ranks, when an epoch needs more than were asked for before: as many times
            those of the first epoch as the batch is the first one. It tells whoever starts ranks. Defaults to `None`: nobody.
        momentum_correction: See `RateFactor`. Defaults to `True`.

    Raises:
        ValueError: If an argument is outside its range, such as a factor below 1; in `fit`, if the batch cannot be raised: the
            dataset is not rampable, it is cut into epochs by `steps_per_epoch`, or the optimizer does not accumulate.

    Example:
        >>> rows = tf.data.Dataset.from_tensor_slices((np.ones((16, 1)), np.ones((16, 1))))
        >>> ramp = BatchSizeRamp({1: 2, 2: 2})
        >>> history = model.fit(tfdist.data.rampable(rows, 2), epochs=3, shuffle=False, verbose=0, callbacks=[ramp])
        >>> history.history["batch_size"]
        [2, 4, 8]

    Reference:
        Smith, Kindermans, Ying and Le 2017, arXiv 1711.00489, section 3: the scale of the noise is g = epsilon * (N / B - 1), so
        that for B far below N a batch q times as large does what a rate of 1 / q does.
    """

    needs_steps = False

    def __init__(
        self,
        schedule: Mapping[int, float] | RateFactor | str,
        *,
        mode: str = "data",
        max_batch_size: int | None = None,
        max_step_batch_size: int | None = None,
        factor: float = 2.0,
        patience: int = 3,
        monitor: str = "loss",
        ask_for: Callable[[int], object] | None = None,
        momentum_correction: bool = True,
    ) -> None:
        super().__init__(momentum_correction)
        check_known("mode", mode, ("data", "accumulate"))
        for name, rows in (("max_batch_size", max_batch_size), ("max_step_batch_size", max_step_batch_size)):
            if rows is not None:
                check_number(name, rows, lambda r: r >= 1, "a number of rows, 1 or more")
        check_number("factor", factor, lambda q: q > 1, "a number above 1")
        if ask_for is not None and schedule == "ranks":
            raise ValueError(
                "`ask_for` asks for ranks by the batch, and \"ranks\" sets the batch by them. Received: schedule='ranks'."
            )
        self.schedule, self._decay = schedule, _decay_of(schedule)
        self.needs_steps = self._decay is not None and self._decay.needs_steps
        self.mode, self.max_batch_size, self.max_step_batch_size = mode, max_batch_size, max_step_batch_size
        self.growth, self.patience, self.monitor = factor, patience, monitor
        self._plateau = Plateau(monitor, patience)
        self._control: Any = None  # a `BatchControl` while `fit` runs
        self._grown, self._has_ended = 1.0, False
        self._ask, self._first_ranks, self._asked = ask_for, 0, 0  # functions are not compared between ranks

    def factor(self, epoch: float) -> float:
        if self._control is None:
            return 1.0
        return self._cut(epoch) * self._control.rows / self._control.first_rows

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        super().on_train_begin(logs)
        if self._has_ended:  # only now, since a checkpoint may be written after `on_train_end`
            self._grown, self._plateau, self._has_ended = 1.0, Plateau(self.monitor, self.patience), False
        self._control = BatchControl(self.model.optimizer, self.mode, self.max_step_batch_size)
        self._first_ranks = self._asked = group_of(self.model.distribute_strategy).size
        self._apply(fit_data().initial_epoch)

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        super().on_epoch_begin(epoch, logs)
        self._apply(epoch)
        self._control.begin_epoch()
        self._ask_for_ranks(self._control.rows / self._control.first_rows)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        super().on_epoch_end(epoch, logs)
        logs = logs if logs is not None else {}
        logs["batch_size"] = self._control.rows
        self._measure(logs)
        # Keras 2 begins to read an epoch's data before it says that the epoch begins.
        self._apply(epoch + 1)

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        super().on_train_end(logs)
        self._control.set(self._control.first_rows)
        self._control, self._has_ended = None, True

    def get_config(self) -> dict[str, Any]:
        schedule = self.schedule
        described = {type(schedule).__name__: schedule.get_config()} if isinstance(schedule, RateFactor) else schedule
        return {**super().get_config(), "schedule": described, "factor": self.growth}

    def get_state(self) -> dict[str, Any]:
        own = {"grown": self._grown, "plateau": self._plateau.state, "first_ranks": self._first_ranks}
        return {**super().get_state(), **own}

    def set_state(self, state: dict[str, Any]) -> None:
        super().set_state(state)
        self._grown, self._has_ended = state["grown"], False
        self._first_ranks = state.get("first_ranks", self._first_ranks)  # 0.1.0 did not save it
        self._plateau.state = state["plateau"]

    def _measure(self, logs: dict[str, Any]) -> None:
        if self.schedule == "plateau" and self._plateau.is_reached(logs):
            self._grown *= self.growth
        if self.schedule == "ranks":
            self._grown = max(self._grown, group_of(self.model.distribute_strategy).size / self._first_ranks)
        if self.schedule == "noise_scale":
            if "noise_scale" not in logs:
                raise ValueError(
                    '`BatchSizeRamp("noise_scale")` reads what NoiseScaleMonitor writes: put one before it in `callbacks`. '
                    f"Received: logs of {sorted(logs)}."
                )
            wanted = logs["noise_scale"] / self._control.first_rows
            # It never shrinks. Where nothing was measured it stays, since both functions keep what comes first if there is a NaN.
            self._grown = max(self._grown, min(wanted, self._grown * self.growth))

    def _cut(self, epoch: float) -> float:
        """What the rate would be multiplied by."""
        return self._decay.factor(epoch) if self._decay is not None else 1 / self._grown

    def _apply(self, epoch: int) -> None:
        """Sets the batch of an epoch that is about to begin."""
        cut = self._cut(epoch)
        wanted = self._control.first_rows / cut if cut > 0 else math.inf
        rows = min(wanted, max(self.max_batch_size or math.inf, self._control.first_rows))
        if math.isinf(rows):
            raise ValueError("A schedule that ends at 0 asks for a batch without end: give `max_batch_size`. Received: None.")
        self._control.set(round(rows))

    def _ask_for_ranks(self, growth: float) -> None:
        """Asks once for as many as give each the rows that it had at first."""
        wanted, ranks = math.ceil(self._first_ranks * growth), group_of(self.model.distribute_strategy)
        if wanted > self._asked:
            self._asked = wanted
            if self._ask is not None and ranks.rank == 0:
                self._ask(wanted)


def _decay_of(schedule: Any) -> RateFactor | None:
    """The schedule as one of the learning rate; None if it is measured."""
    if isinstance(schedule, RateFactor):
        return schedule
    if isinstance(schedule, str):
        if schedule not in _MEASURED:
            raise ValueError(f"`schedule` must be one of {list(_MEASURED)}, a dictionary or a callback. Received: {schedule=}.")
        return None
    factors = check_epoch_factors("schedule", schedule, lambda q: q >= 1, "a number of 1 or more: the batch does not shrink")
    return StepDecay({epoch: 1 / factor for epoch, factor in factors.items()})
