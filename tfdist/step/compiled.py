"""Runs the phases of a step under XLA."""

from collections.abc import Callable
from typing import TypeVar

import tensorflow as tf

from tfdist.comm.graph_state import graph_state
from tfdist.step.context import StepContext
from tfdist.step.step import Step
from tfdist.xla.compiler import Jit, run_compiled

_Result = TypeVar("_Result")


def run_with_xla(
    context: StepContext,
    step: Step,
    run_phases: Callable[[], _Result],
    jit: Jit,
    *,
    is_repeatable: bool,
) -> _Result:
    """Has XLA compile compute and update; the exchange runs between them."""
    notes = graph_state()

    def traced() -> tuple[_Result, tf.Tensor | None]:
        step.restart()
        return run_phases(), notes.get("barrier")

    devices = tf.distribute.get_strategy().extended.worker_devices
    results, barrier = run_compiled(
        traced, devices, jit, context.log_fallback, is_repeatable=is_repeatable
    )
    if barrier is not None:
        # What the outer graph sends after the step needs no barrier of its own.
        notes["barrier"] = barrier
    return results
