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
    """Decides how the model's weights are stored during a step.

    By default each replica holds all weights in full. With `shard_weights`, a subclass keeps only a
    shard of them on each rank.
    """

    def begin_step(self) -> bool:
        """Returns whether the step must go through `partition`."""
        return False

    def partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        """Traces `run_phases` so that it works with sharded weights; by default, just calls it."""
        return run_phases()

    def reduce_scatter(
        self, gradient: Gradient, state: ReducerState | None = None
    ) -> tf.Tensor | None:
        """Returns the reduced gradient of a sharded variable; None if it must be all-reduced."""
        return None

    def reshard(self, variables: Sequence[tf.Variable]) -> None:
        """Makes rank 0's values of sharded variables those of the job, and frees full copies.

        This is a collective: every rank must call it.
        """


class StageWeights:
    """What a pipeline asks of the weights of its stages. By default they are unsharded."""

    def on_pipeline_created(self, source: keras.Model, copied: keras.Model) -> None:
        """Runs after a model was copied, and the variables of the copy were assigned to stages."""

    def in_stages(self, model: keras.Model, jit: Jit) -> contextlib.AbstractContextManager[None]:
        """Returns a context for tracing the training steps of a pipeline."""
        return contextlib.nullcontext()

    def stash(self, variable: tf.Variable, value: tf.Tensor) -> tf.Tensor:
        """Returns what this rank keeps of a variable's value for a later step."""
        return value

    def unstash(self, variable: tf.Variable, stashed: tf.Tensor) -> tf.Tensor:
        """Returns the full value of which `stash` has kept a part."""
        return stashed


def stage_weights_of(weights: Weights) -> StageWeights:
    """Returns `weights` if it shards the weights of stages, or else a default `StageWeights`."""
    return weights if isinstance(weights, StageWeights) else StageWeights()
