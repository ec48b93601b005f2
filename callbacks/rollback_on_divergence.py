"""Rollback to the last good state when the loss diverges."""

import logging
import math
from typing import Any

from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import last_step
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.optimizers.slots import reset_moments, variable_keys
from tfdist._compat.variables import is_optimizer, optimizers_of
from tfdist.arguments import check_number
from tfdist.callbacks._parts.rate_product import RateProduct
from tfdist.callbacks.rate_factor import RateFactor
from tfdist.errors import RollbackLimitError, UnsupportedError
from tfdist.integration.fit.loop import data_position, rewind
from tfdist.pipeline.draining import discard, drain, keep_read_ahead, loss_lag, restoring
from tfdist.state.outside.captures import captures_of
from tfdist.state.outside.derive import OutsideState, variables_held_by
from tfdist.state.training_state import build_optimizer, training_variables
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
# After 10 losses, the start of a moving average with this smoothing has a weight of a third.
_SMOOTHING = 0.9
_MIN_LOSSES = 10


class _Snapshot:
    """A copy of a model and its optimizers.

    It omits the learning rate, which follows the position in training.
    """

    def __init__(self, model: keras.Model, epoch: int, batch: int, *, skip_batches: bool) -> None:
        self._model = model
        self.epoch = epoch
        self.batch = batch
        drain(model)
        product = RateProduct.of(model)
        self.rate = None if product is None else product.get_state()
        self._strategy = model.distribute_strategy
        self._runner = runner_of(model.distribute_strategy)
        rate = rate_variable(model.optimizer) if has_rate_variable(model.optimizer) else None
        self._values = self._runner.state.snapshot(
            variable for variable in training_variables(model) if variable is not rate
        )
        # Before the first step, it is unknown which of the variables within reach it will use.
        captures_of(model).watches_eager_steps = True
        has_stepped = bool(captures_of(model).handles)
        outside = OutsideState.of_steps(model) if has_stepped else OutsideState.within_reach(model)
        listed = set(map(id, training_variables(model)))
        self._outside_values = {
            id(variable): self._runner.state.snapshot([variable])
            for variable in outside.variables
            if id(variable) not in listed
        }
        self._unbuilt = [
            optimizer for optimizer in optimizers_of(model)[1:] if not variable_keys(optimizer)
        ]
        self.position = None if skip_batches else data_position()
        self.restore_read_ahead = keep_read_ahead(model)

    def restore(self) -> None:
        # These optimizers created their state after the snapshot, so it must be reset.
        for optimizer in self._unbuilt:
            reset_moments(optimizer, self._strategy, None, ())
        outside = OutsideState.of_steps(self._model)
        for optimizer in filter(is_optimizer, outside.holders.values()):
            if not self._outside_values.keys() >= set(map(id, variables_held_by(optimizer))):
                reset_moments(optimizer, self._strategy, None, ())
        self._runner.weights.reshard([*training_variables(self._model), *outside.variables])
        values = [
            one for used in outside.variables for one in self._outside_values.get(id(used), ())
        ]
        with restoring(self._model):
            self._runner.state.restore([*self._values, *values])
        # The residuals are of the gradients that diverged.
        self._runner.compression_state.current().rescale(0.0)


class RollbackOnDivergence(RateFactor):
    """Rolls back to the last good state when the loss is NaN, infinite or, optionally, spikes.

    ```
    every n batches, and as an epoch starts:    snapshot the weights, optimizer state, loss scale
                                                and data position
    after a batch:                              a good loss marks the snapshot as good;
                                                a bad one restores the last good one
    ```

    The loss is that of the global batch, so all ranks roll back together. Snapshots stay on the
    devices. The epoch keeps its number of steps, and its metrics are reset. `logs["rollbacks"]` is
    the count so far.

    Args:
        threshold: Above 1: a batch has diverged if its loss exceeds this multiple of the best
            moving average. Use 10 if losses stay well above 0; a nearly perfect model has batches
            far above its mean. Defaults to `None`: only NaN and infinity.
        every_steps: The number of batches between snapshots, 1 or more. Defaults to 100.
        skip_batches: Whether to continue after the batch that diverged, since the same state and
            batches would diverge again (Chowdhery et al., 2022, section 5.1). Otherwise the batches
            since the snapshot are replayed. Defaults to `True`.
        rate_factor: Multiplies the learning rate at each rollback, in (0, 1]. Defaults to 1.
        max_rollbacks: The number of rollbacks, 1 or more, after which training fails. Defaults to
            3.
        momentum_correction: See `RateFactor`. Defaults to `True`.

    Raises:
        ValueError: If a number is out of range; in `fit`, if ranks do not all-reduce in every step.
        RuntimeError: In `fit`, if training diverges again after `max_rollbacks` rollbacks.

    Example:
        >>> history = model.fit(x, y, verbose=0, callbacks=[RollbackOnDivergence(rate_factor=0.5)])
        >>> history.history["rollbacks"]
        [0]

    Limits:
        A dataset that calls Python, or one of another strategy, cannot be rewound, and continues.
        Arrays that Keras shuffles are reshuffled. If the first batch of an epoch diverges, a
        snapshot of the previous epoch is used and the data continue too. The batch size stays that
        of the epoch.
    """

    needs_steps = False
    needs_all_ranks = True

    def __init__(
        self,
        threshold: float | None = None,
        every_steps: int = 100,
        skip_batches: bool = True,
        rate_factor: float = 1.0,
        max_rollbacks: int = 3,
        momentum_correction: bool = True,
    ) -> None:
        super().__init__(momentum_correction)
        if threshold is not None:
            check_number("threshold", threshold, lambda t: t > 1, "a number above 1")
        check_number("every_steps", every_steps, lambda n: n >= 1, "a number of batches, 1 or more")
        check_number("rate_factor", rate_factor, lambda f: 0 < f <= 1, "a number in (0, 1]")
        check_number(
            "max_rollbacks", max_rollbacks, lambda n: n >= 1, "a number of times, 1 or more"
        )
        self.threshold = threshold
        self.every_steps = every_steps
        self.skip_batches = skip_batches
        self.rate_factor = rate_factor
        self.max_rollbacks = max_rollbacks
        self.rollbacks = 0
        self._divergence = Divergence(threshold)
        self._newest: _Snapshot | None = None
        self._good: _Snapshot | None = None
        # Joining workers receive these, so that they take snapshots with the others and never
        # restore one that the others lack.
        self._snapshot_batch = 0
        self._is_new = False
        # Logs are running means: the batch at which metrics were reset, the batches since, and
        # their mean loss.
        self._first = 0
        self._seen = 0.0
        self._mean = 0.0

    def factor(self, epoch: float) -> float:
        return self.rate_factor**self.rollbacks

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        discard(self.model)
        if not self._continues_last_fit():
            self.rollbacks = 0
            self._divergence = Divergence(self.threshold)
        if self.rate_factor < 1:
            super().on_train_begin(logs)
        strategy = self.model.distribute_strategy
        with strategy.scope():
            build_optimizer(self.model)
        # A snapshot holds only this rank's shard.
        runner_of(strategy).updater.release(self.model.optimizer)

    def on_epoch_begin(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        super().on_epoch_begin(epoch, logs)
        self._first = 0
        self._seen = 0
        self._mean = 0.0

    def on_train_batch_begin(self, batch: int, logs: dict[str, float] | None = None) -> None:
        super().on_train_batch_begin(batch, logs)
        is_due = (
            self._newest is None
            or batch == 0
            or (batch - self._snapshot_batch >= self.every_steps and not self._is_new)
        )
        if is_due and (batches_of_update(self.model.optimizer)[0] == 0 or self._newest is None):
            self._newest = _Snapshot(self.model, self._epoch, batch, skip_batches=self.skip_batches)
            self._snapshot_batch = batch
            self._is_new = True

    def on_train_batch_end(self, batch: int, logs: dict[str, float] | None = None) -> None:
        batch = last_step(batch, self.model)
        measured = batch - loss_lag(self.model) + 1
        if measured - self._first == self._seen:  # an asynchronous pipeline is filling
            return
        loss = self._loss_of_batch(batch - loss_lag(self.model), logs or {})
        if self._divergence.is_reached(loss):
            self._roll_back(batch, loss)
        elif self._is_new and measured > self._snapshot_batch:
            self._good = self._newest
            self._is_new = False

    def on_epoch_end(self, epoch: int, logs: dict[str, float] | None = None) -> None:
        super().on_epoch_end(epoch, logs)
        if logs is not None:
            logs["rollbacks"] = self.rollbacks

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        super().on_train_end(logs)
        self._newest = None
        self._good = None

    def get_state(self) -> dict[str, object]:
        return {
            **super().get_state(),
            "rollbacks": self.rollbacks,
            "divergence": self._divergence.state,
            "running_mean": [self._first, self._seen, self._mean],
        }

    def set_state(self, state: dict[str, Any]) -> None:
        super().set_state(state)
        self.rollbacks = int(state["rollbacks"])
        self._divergence.state = state["divergence"]
        if "running_mean" in state:  # 1.1.0 did not save it
            self._first, self._seen, self._mean = state["running_mean"]

    def _loss_of_batch(self, batch: float, logs: dict[str, float]) -> float:
        """Returns the mean loss of the batches since the last call."""
        if "loss" not in logs:
            raise UnsupportedError(
                "`RollbackOnDivergence` needs `loss` in the logs: return its running mean from "
                "`train_step`.",
                logs=sorted(logs),
            )
        mean = float(logs["loss"])
        seen = batch + 1 - self._first
        loss = (mean * seen - self._mean * self._seen) / (seen - self._seen)
        self._mean = mean
        self._seen = seen
        return loss

    def _roll_back(self, batch: int, loss: float) -> None:
        if self._good is None or self.rollbacks >= self.max_rollbacks:
            raise RollbackLimitError(
                "Training diverges repeatedly, or from its first batch: check the data, or try a "
                "lower learning rate.",
                max_rollbacks=self.max_rollbacks,
                loss=loss,
                epoch=self._epoch,
                batch=batch,
                rollbacks=self.rollbacks,
            )
        good = self._good
        self.rollbacks = self.rollbacks + 1
        good.restore()
        product = RateProduct.of(self.model)
        if product is not None and good.rate is not None:
            product.set_state(good.rate)
        is_rewound = rewind(good.position)
        if is_rewound:
            good.restore_read_ahead()
        self.model.reset_metrics()
        self._first = batch + 1
        self._seen = 0
        self._mean = 0.0
        self._newest = None
        self._is_new = False
        if getattr(self.model.distribute_strategy, "is_chief", True):
            _log.warning(
                "Epoch %d, batch %d: the loss is %g. Rolling back to epoch %d, batch %d; the "
                "data %s.",
                self._epoch,
                batch,
                loss,
                good.epoch,
                good.batch,
                "are replayed" if is_rewound else "continue",
            )


class Divergence:
    """Detects NaN, infinity and, with a threshold, losses far above their best moving average.

    Example:
        >>> divergence = Divergence(threshold=3.0)
        >>> [divergence.is_reached(loss) for loss in [2.0] * 10 + [5.0, 7.0, float("nan")]]
        [False, False, False, False, False, False, False, False, False, False, False, True, True]
    """

    def __init__(self, threshold: float | None) -> None:
        self._threshold = threshold
        self.state = {"sum": 0.0, "count": 0, "best": math.inf}  # saved in checkpoints

    def is_reached(self, loss: float) -> bool:
        """Returns whether this loss has diverged; if not, adds it to the moving average."""
        total = self.state["sum"]
        count = self.state["count"]
        best = self.state["best"]
        if not math.isfinite(loss):
            return True
        if self._threshold is not None and loss > self._threshold * abs(best):
            return True

        total = _SMOOTHING * total + (1 - _SMOOTHING) * loss
        count = count + 1
        if count >= _MIN_LOSSES:
            best = min(best, total / (1 - _SMOOTHING**count))
        self.state = {"sum": total, "count": count, "best": best}
        return False
