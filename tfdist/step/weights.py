"""The component that supplies the weights of a step."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Gradient
from tfdist.step.components import Component
from tfdist.step.step import Step
from tfdist.xla.compiler import Jit

_Result = TypeVar("_Result")


class Weights(Component):
    """Supplies the weights to all phases. By default each replica holds them whole."""

    def begin_step(self) -> bool:
        """Returns whether the step must go through `partition`."""
        return False

    def partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        """Traces a step so that it works on shards."""
        return run_phases()

    def reduce_scatter(
        self, gradient: Gradient, state: ReducerState | None = None
    ) -> tf.Tensor | None:
        """The reduced gradient of a sharded variable; None if it must be all-reduced."""
        return None

    def reshard(self, variables: Sequence[tf.Variable]) -> None:
        """Makes rank 0's values of sharded variables those of the job, and frees whole copies.

        All ranks must call it.
        """

    def replayable(
        self, step: Callable[[], object], trained: keras.Model | None
    ) -> Callable[[], object]:
        """An elastic job's next step, with all that must be repeated with it; called on all ranks
        before its snapshot.
        """
        return step

    def admit(self, model: keras.Model) -> None:
        """Gives joining workers the variables that are not replicated; all ranks must call it."""

    def on_pipeline_created(self, source: keras.Model, copied: keras.Model) -> None:
        """After a model was copied, and the variables of the copy were assigned to stages."""

    def in_stages(self, model: keras.Model, jit: Jit) -> contextlib.AbstractContextManager[None]:
        """A context for tracing the training steps of a pipeline."""
        return contextlib.nullcontext()

    def stash(self, variable: tf.Variable, value: tf.Tensor) -> tf.Tensor:
        """What this rank keeps of a variable's value for a later step."""
        return value

    def unstash(self, variable: tf.Variable, stashed: tf.Tensor) -> tf.Tensor:
        """That value again."""
        return stashed
