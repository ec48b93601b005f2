"""The hooks that `fit` calls beyond those of Keras. `lifecycle.py` shows when.

A callback or model takes part by defining the method; it need not inherit from these classes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Protocol, TypeGuard, TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.attached import Field, Record

_Hook = TypeVar("_Hook")


# `hook` is no `type[_Hook]`, for which mypy demands a concrete class.
def implements(target: object, hook: Callable[..., _Hook]) -> TypeGuard[_Hook]:
    """Returns whether an object has the methods of a protocol below.

    Since Python 3.12, `isinstance` would miss those of a wrapper that delegates by `__getattr__`.
    """
    return all(hasattr(target, name) for name in vars(hook) if not name.startswith("_"))


class SetupHook(Protocol):
    """A callback that changes the model, or adds other callbacks, before Keras's `fit` starts."""

    def on_fit_setup(self) -> None:
        """Runs on all ranks before Keras's `fit`, and may replace the call's `callbacks`."""


class StopHook(Protocol):
    """A callback that saves an epoch which `stop_training` has cut short."""

    def on_stop_training(self) -> None:
        """Runs on all ranks, before Keras ends the epoch as if it were complete."""


class PreemptionHook(Protocol):
    """A callback that saves when the job is preempted, unless its `handle_signals` is False."""

    def on_preemption(self) -> None:
        """Runs on all ranks after a step or an epoch, and must have saved when it returns."""


class ExitHook(Protocol):
    """A callback that cleans up even after an error, for which Keras calls no `on_train_end`."""

    def on_fit_exit(self) -> None:
        """Runs when `fit` returns or raises. Other ranks may be gone, so it cannot communicate."""


class CallbackTimer(Protocol):
    """Measures the time of each callback. Calls are nested if a hook looks at the callbacks."""

    def enter_callback(self, callback: keras.callbacks.Callback) -> None: ...

    def leave_callback(self) -> None: ...


class TimingHook(Protocol):
    """A callback that times the whole `fit`, including the other callbacks."""

    def on_timing_begin(
        self, callbacks: Sequence[keras.callbacks.Callback], started_s: float
    ) -> CallbackTimer:
        """Runs before any `on_train_begin`; `fit` was called at that `time.perf_counter`."""


class EpochEndHook(Protocol):
    """A model whose weights are incomplete within an epoch, as those of a pipeline are."""

    def tfdist_end_epoch(self) -> None:
        """Gives all ranks the complete model. This is a collective: every rank must call it."""


class LearningRate(Protocol):
    """The learning rate that all learning rate callbacks of a `fit` set together.

    It must not depend on the order of these callbacks.

    Attributes:
        params: Keras gives all callbacks of a `fit` the same ones, so they identify the `fit`.
        is_in_hooks: Whether the batch hooks of the callbacks are running.
    """

    params: dict[str, object]
    is_in_hooks: bool

    @property
    def variable(self) -> tf.Variable: ...

    @property
    def rate_in_velocities(self) -> float: ...

    def begin_epoch(self) -> None: ...

    def in_batch_hooks(self) -> AbstractContextManager[None]: ...

    def begin_step(self) -> None: ...

    def end_step(self) -> None: ...

    def end_epoch(self) -> None: ...

    def look_ahead(self, epoch: int) -> None: ...


class TrainingInfo(Record):
    """What tfdist attaches to a model while it trains."""

    # It is stored on the model, since a custom loop may call the callbacks without any `fit`.
    learning_rate = Field[LearningRate | None](None)
