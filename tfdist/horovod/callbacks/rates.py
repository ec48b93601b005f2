"""The callbacks that set the learning rate."""

from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras_module
from tfdist._compat.optimizers.learning_rate import count_updates, has_rate_variable, rate_variable
from tfdist._compat.variables import read_number, write_number
from tfdist.arguments import check_number
from tfdist.errors import ArgumentTypeError, InvalidArgumentError
from tfdist.horovod.basics import rank, size
from tfdist.horovod.callbacks.base import HorovodCallback, Logs
from tfdist.horovod.callbacks.momentum import correct_momentum, momentum_variable, restore_momentum


class LearningRateScheduleCallback(HorovodCallback):
    """Sets the learning rate to `initial_lr * multiplier(epoch)` in some epochs.

    It logs the rate as "lr".

    Args:
        initial_lr: The rate that is multiplied; by default the optimizer's, when `fit` begins.
        multiplier: A function of the epoch. As in Horovod 0.28, a number stands for
            `multiplier ** (epoch - start_epoch)`.
        start_epoch: The first epoch in which it sets the rate.
        end_epoch: The first epoch in which it no longer does; None for no end.
        staircase: Whether the rate changes only when an epoch begins. Otherwise the function gets
            `epoch + batch / steps_per_epoch` before each batch.
        momentum_correction: Whether a batch with a new rate multiplies its momentum by the new rate
            over the old one (Goyal et al. 2017, arXiv 1706.02677, remark 2).
        steps_per_epoch: Needed without `staircase`, if Keras does not know it.
    """

    def __init__(
        self,
        initial_lr: float | None = None,
        multiplier: float | Callable[[float], float] | None = None,
        start_epoch: int = 0,
        end_epoch: float | None = None,
        staircase: bool = True,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
    ) -> None:
        super().__init__()
        if multiplier is None:
            raise ArgumentTypeError(
                "Pass `multiplier` by name, or as the second argument.", initial_lr=initial_lr
            )
        self.initial_lr = None if initial_lr is None else float(np.asarray(initial_lr))
        self.multiplier = multiplier
        self.start_epoch = start_epoch
        self.end_epoch = end_epoch
        self.staircase = staircase
        self.momentum_correction = momentum_correction
        self.steps_per_epoch = steps_per_epoch
        self._epoch = 0
        self._steps = 0
        self._is_prepared = False
        self._momentum: tf.Variable | None = None

    def on_train_begin(self, logs: Logs = None) -> None:
        self._prepare()
        if self.initial_lr is not None:
            return
        if updates := count_updates(self.model.optimizer):
            raise InvalidArgumentError(
                "Pass `initial_lr`: the optimizer has trained before, so its rate may be one that "
                "a callback has set.",
                callback=type(self).__name__,
                iterations=updates,
            )
        self.initial_lr = read_number(rate_variable(self.model.optimizer))

    def _prepare(self) -> None:
        if not has_rate_variable(self.model.optimizer):
            raise InvalidArgumentError(
                "This callback sets the learning rate: give the optimizer a float, not a schedule.",
                callback=type(self).__name__,
            )
        params = getattr(self, "params", None) or {}  # a custom loop need not set any
        self._steps = self.steps_per_epoch or params.get("steps") or 0
        if not self.staircase and not self._steps:
            raise InvalidArgumentError(
                "The length of an epoch is unknown: pass `steps_per_epoch` to `fit` or here.",
                callback=type(self).__name__,
            )
        self._restore_momentum()  # an error may have ended the previous `fit` within a batch
        self._momentum = momentum_variable(self.model) if self.momentum_correction else None
        self._is_prepared = True

    def on_epoch_begin(self, epoch: int, logs: Logs = None) -> None:
        self._epoch = epoch

    def on_batch_begin(self, batch: int, logs: Logs = None) -> None:
        if not self._is_prepared:  # a custom loop may not call `on_train_begin`
            self._prepare()
        has_ended = self.end_epoch is not None and self._epoch >= self.end_epoch
        if self._epoch < self.start_epoch or has_ended:
            return
        if not self.staircase:
            self._set_rate(self._epoch + batch / self._steps)
        elif batch == 0:
            self._set_rate(self._epoch)

    def on_batch_end(self, batch: int, logs: Logs = None) -> None:
        self._restore_momentum()
        if batch == 0:
            self._check_optimizer()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self._restore_momentum()  # Keras begins one more batch if it does not know their number
        if logs is not None:
            logs["lr"] = read_number(rate_variable(self.model.optimizer))

    def _set_rate(self, epoch: float) -> None:
        if self.initial_lr is None:
            raise InvalidArgumentError(
                "Pass `initial_lr`, or call `on_train_begin` before the first batch.",
                callback=type(self).__name__,
            )
        if callable(self.multiplier):
            rate = self.initial_lr * self.multiplier(epoch)
        else:
            rate = self.initial_lr * self.multiplier ** (epoch - self.start_epoch)
        variable = rate_variable(self.model.optimizer)
        previous = read_number(variable)
        write_number(variable, rate)
        if self._momentum is not None and previous:
            correct_momentum(self._momentum, rate / previous)

    def _restore_momentum(self) -> None:
        if self._momentum is not None:
            restore_momentum(self._momentum)


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """Raises the learning rate linearly from that of one rank to `initial_lr`.

    ```
    rate = initial_lr / size * (1 + (size - 1) * epochs after this batch / warmup_epochs)
    ```

    Args:
        initial_lr: The rate after the warmup, scaled by the number of ranks; by default the
            optimizer's, when `fit` begins.
        warmup_epochs: The length of the warmup.
        momentum_correction: See `LearningRateScheduleCallback`.
        steps_per_epoch: Needed if Keras does not know it.
        verbose: Whether rank 0 reports the end of the warmup.

    Example:
        >>> import tfdist.horovod.keras as hvd
        >>> hvd.init()
        >>> warmup = hvd.callbacks.LearningRateWarmupCallback(0.25, warmup_epochs=1)
        >>> model.fit(x, y, callbacks=[warmup], verbose=0).history["lr"]
        [0.25]
        >>> hvd.shutdown()

    Reference:
        Goyal et al. 2017, arXiv 1706.02677, section 2.2.
    """

    def __init__(
        self,
        initial_lr: float | None = None,
        warmup_epochs: float = 5,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ) -> None:
        check_number("warmup_epochs", float(warmup_epochs), lambda n: n >= 0, "0 or more")

        def ramp(epoch: float) -> float:
            progress = (epoch + 1 / self._steps) / warmup_epochs
            return (1 + (size() - 1) * progress) / size()

        super().__init__(
            initial_lr,
            ramp,
            end_epoch=warmup_epochs,
            staircase=False,
            momentum_correction=momentum_correction,
            steps_per_epoch=steps_per_epoch,
        )
        self.verbose = verbose

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        super().on_epoch_end(epoch, logs)
        if self.verbose and epoch + 1 == self.end_epoch and rank() == 0:
            rate = read_number(rate_variable(self.model.optimizer))
            # As Keras's own callbacks do, whose `verbose` does not depend on a logging level.
            keras_module("src.utils.io_utils").print_msg(
                f"\nEpoch {epoch + 1}: the warmup has ended at a learning rate of {rate:g}."
            )
