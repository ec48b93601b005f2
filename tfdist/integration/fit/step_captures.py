"""Records which variables each training step of a Keras model uses."""

from __future__ import annotations

import functools

import tensorflow as tf
from tensorflow.python.distribute.distribute_lib import StrategyBase

from tfdist._compat.calls import current_call, is_running
from tfdist._compat.patches import Patch, patch
from tfdist.state.outside.captures import captures_of


@patch(
    "Keras does not tell which variables a step uses, and callbacks work under any strategy.",
    targets={"tensorflow.python.distribute.distribute_lib.StrategyBase": ["run"]},
)
def patch_step_captures(patch: Patch) -> None:
    """Records the variables of the steps that `fit` and `train_on_batch` run."""
    run = StrategyBase.run

    @functools.wraps(run)
    def run_and_record(self: tf.distribute.Strategy, *args: object, **kwargs: object) -> object:
        call = current_call() if is_running() else None
        if call is None or call.method not in ("fit", "train_on_batch"):
            return run(self, *args, **kwargs)
        with captures_of(call.model).recording():
            return run(self, *args, **kwargs)

    # AutoGraph leaves it alone, yet stays enabled for the step.
    run_and_record.autograph_info__ = None  # type: ignore[attr-defined]
    patch.set(StrategyBase, "run", run_and_record)
