"""Weight sharding for elastic jobs."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import model_variables, training_variables_of
from tfdist.comm.backends.membership import Membership
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.graph_state import graph_state
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Gradient
from tfdist.errors import UsageError
from tfdist.sharding.weights.collectives import ShardCollectives
from tfdist.sharding.weights.redundant_store import RedundantStore
from tfdist.sharding.weights.variable import Sharded
from tfdist.sharding.weights.weight_sharding import sharded_among, WeightSharding
from tfdist.step.components import Updater
from tfdist.step.runner import StepRunner
from tfdist.step.step import Step
from tfdist.xla.compiler import structured_like

_Result = TypeVar("_Result")


class ElasticWeightSharding(WeightSharding):
    """Shards weights and optimizer state so that they survive the loss of a rank.

    ```
    a step          as in any job; then each rank sends the shards that changed to a second rank
    ranks change    each variable is divided anew, and the step is traced again
    saving          ranks keep whole values in temporary files, so that any can finish alone; also when `fit` ends
    ```
    """

    _store: RedundantStore

    def __init__(
        self, runner: StepRunner, coordinator: Coordinator, members: Membership, fusion_bytes: int
    ) -> None:
        self._members = members
        self._group = runner.group
        super().__init__(runner, coordinator, [], fusion_bytes)
        self.updater = _Updater(runner, self._store)

    def _create_store(self, runner: StepRunner, coordinator: Coordinator) -> RedundantStore:
        return RedundantStore(runner, coordinator, self._members)

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        if not self._store.is_idle and any(
            each.number is None for each in sharded_among(model_variables(call.model))
        ):
            self._store.free_unused()
        super().on_call_begin(call, trains=trains)

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        super().on_fit_end(model, completed=completed)
        self._store.is_needed = False
        if completed and not self._store.is_idle:
            self._store.keep_all()
            self._group.barrier(lambda: "end `fit`")

    def replayable(
        self, step: Callable[[], object], trained: keras.Model | None
    ) -> Callable[[], object]:
        if self._members.is_joining:
            return step
        return self._store.replayable(
            step, None if trained is None else lambda: sharded_among(training_variables_of(trained))
        )

    def admit(self, model: keras.Model) -> None:
        self._store.admit(sharded_among(training_variables_of(model)))

    def begin_step(self) -> bool:
        """Until it has joined, a worker evaluates and predicts on whole weights."""
        self._group.has_constants, call = True, current_call()
        return super().begin_step() and (
            not self._members.is_joining or (call is not None and call.method == "fit")
        )

    def reduce_scatter(
        self, gradient: Gradient, state: ReducerState | None = None
    ) -> tf.Tensor | None:
        """Compressed gradients are all-reduced, since only the residuals of whole ones fit any
        number of ranks.
        """
        reducer = self._group.elastic_reducer
        return (
            None
            if self._members.is_joining or (reducer and reducer.is_connected)
            else super().reduce_scatter(gradient, state)
        )

    def partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        # Its trial step must create variables, but would not fit in memory.
        if self._members.is_joining:
            with self._in_step():
                graph = self._trace(step, run_phases)
            graph_state().pop("barrier", None)
            self._unwatch([each for each in self._sharded if each.variable() is not None])
            return structured_like(
                graph,
                [
                    tf.zeros([size or 0 for size in each.shape or ()], each.dtype)
                    for each in graph.outputs
                ],
            )
        with tf.init_scope():
            self._store.connect()
        self._collectives = ShardCollectives(
            self._context, [range(self._group.size)], self._store.subgroup
        )
        return super().partition(step, run_phases)

    def _preparation(
        self, used: Sequence[Sharded], written: Collection[Sharded]
    ) -> Callable[[], None]:
        world = self._group.global_world

        def prepare() -> None:
            if world is not self._group.global_world:
                message = (
                    "This step was traced for the shards of other ranks: compile its model "
                    "again, or use a new tf.function."
                )
                raise UsageError(
                    message, ranks=self._group.global_world.size, traced_for=world.size
                )
            with tf.init_scope():
                self._store.prepare(used, written)

        return prepare


class _Updater(Updater):
    """Passes on what saving and preemption ask of the holder of optimizer state."""

    def __init__(self, runner: StepRunner, store: RedundantStore) -> None:
        self._runner = runner
        self._store = store

    def rebalance(self, *, is_leaving: bool | None = None) -> None:
        if is_leaving is not None:
            self._runner.commit(
                functools.partial(self._store.hand_over, is_leaving=is_leaving), list
            )

    def gathered(
        self, optimizer: keras.optimizers.Optimizer | None
    ) -> contextlib.AbstractContextManager[None]:
        self._store.keep_all()
        return contextlib.nullcontext()
