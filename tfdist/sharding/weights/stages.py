"""Weight sharding for pipelines over ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import cast, TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import model_variables, training_variables_of, unwrap
from tfdist.comm.coordinator import Coordinator
from tfdist.plans.pipelines import pipelines_of
from tfdist.sharding.weights.collectives import ShardCollectives
from tfdist.sharding.weights.movable import Movable, MovableStore
from tfdist.sharding.weights.operations import mark, STASH, UNSTASH
from tfdist.sharding.weights.partitioner import Partitioner, Value
from tfdist.sharding.weights.schedule import Schedule
from tfdist.sharding.weights.variable import Sharded
from tfdist.sharding.weights.weight_sharding import sharded_among, WeightSharding
from tfdist.state.placement import placement_of, REPLICATED, set_placement
from tfdist.step.runner import StepRunner
from tfdist.step.step import Step
from tfdist.xla.compiler import Jit, run_compiled

_Result = TypeVar("_Result")


class StageWeightSharding(WeightSharding):
    """Shards the weights and optimizer state of each stage over its replicas.

    In `evaluate` and `predict` every rank runs all layers, so for those the weights are sharded
    over all ranks.

    Args:
        runner: The strategy's.
        coordinator: Likewise.
        stages: The number of ranks of each pipeline.
        fusion_bytes: The size of a block of gathered weights.
    """

    def __init__(
        self, runner: StepRunner, coordinator: Coordinator, stages: int, fusion_bytes: int
    ) -> None:
        super().__init__(runner, coordinator, [range(runner.group.size)], fusion_bytes)
        replicas = list(zip(*pipelines_of(runner.group.size, stages), strict=True))
        self._place = next(
            place for place, ranks in enumerate(replicas) if runner.group.rank in ranks
        )
        self._of_stage = ShardCollectives(runner.context, [()], runner.group.split(replicas))
        self._pipeline: keras.Model | None = None
        self._jit: Jit = False

    def _create_store(self, runner: StepRunner, coordinator: Coordinator) -> MovableStore:
        return MovableStore(runner, coordinator)

    def on_variable_created(self, variable: tf.Variable) -> None:
        """Statistics stay whole: each replica of a stage writes its own, and they are averaged."""
        if variable.trainable or placement_of(variable.tfdist_slot_of).is_sharded:
            super().on_variable_created(variable)

    def on_pipeline_created(self, source: keras.Model, copied: keras.Model) -> None:
        for each in cast(list[Movable], sharded_among(model_variables(source))):
            if each.is_whole:  # and not needed before `unpipelined`
                each.keep(each.read().numpy(), is_changed=each.is_changed)
        for variable in map(unwrap, model_variables(copied)):
            if isinstance(placement := placement_of(variable), Movable):
                placement.stage, *others = variable.tfdist_places
                if others:  # tied: the stages that share it all-reduce its whole gradient
                    set_placement([variable, placement.variable()], REPLICATED)
                    placement.release()

    @contextlib.contextmanager
    def in_stages(self, model: keras.Model, jit: Jit) -> Iterator[None]:
        of_all = self._collectives
        self._pipeline, self._jit, self._collectives = model, jit, self._of_stage
        try:
            with tf.init_scope():
                # Those of other stages too.
                self._store.register(sharded_among(training_variables_of(model)))
            yield
        finally:
            self._pipeline = None
            self._jit = False
            self._collectives = of_all

    def begin_step(self) -> bool:
        return (
            self._pipeline is not None and not tf.config.functions_run_eagerly()
        ) or super().begin_step()

    def partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        if not tf.executing_eagerly():
            return super().partition(step, run_phases)
        with self._in_step():  # it only traces the passes, which later steps partition
            return run_phases()

    def stash(self, variable: tf.Variable, value: tf.Tensor) -> tf.Tensor:
        for each, size, place in self._arrangement(sharded_among([variable])):
            each.arrange(size, place)
            return mark(value, STASH, each.shard_shape)
        return value

    def unstash(self, variable: tf.Variable, stashed: tf.Tensor) -> tf.Tensor:
        return mark(stashed, UNSTASH, variable.shape) if sharded_among([variable]) else stashed

    def _arrangement(self, variables: Sequence[Sharded]) -> list[tuple[Sharded, int, int]]:
        """Each variable, with its number of shards and this rank's among them in the step that is
        traced.
        """
        size = self._collectives.size
        place = self._collectives.place
        return [
            (
                each,
                size,
                place if self._pipeline is None or _stage_of(each) == self._place else size,
            )
            for each in variables
        ]

    def _copy(
        self,
        graph: tf.Graph,
        inputs: Sequence[Value],
        used: Sequence[Sharded],
        unsharded: Sequence[Sharded],
    ) -> tuple[list[tf.Tensor], set[Sharded]]:
        for each, size, place in self._arrangement(used):
            each.arrange(size, place)
        if not self._jit:
            return super()._copy(graph, inputs, used, unsharded)
        # The passes are compiled only now, since gathers cut them into segments.
        partitioner = Partitioner(
            Schedule(self._collectives, self._fusion_bytes),
            {each.shape for each in used},
            unsharded,
        )

        def copy() -> list[tf.Tensor]:
            captured = [
                each
                if isinstance(each, Sharded)
                else tf.compat.v1.get_default_graph().capture(each)
                for each in inputs
            ]
            return partitioner.run(graph, captured, compiles_only_passes=True)

        devices = tf.distribute.get_strategy().extended.worker_devices
        return run_compiled(
            copy, devices, self._jit, self._context.log_fallback, is_repeatable=False
        ), partitioner.written

    def _preparation(
        self, used: Sequence[Sharded], written: Collection[Sharded]
    ) -> Callable[[], None]:
        variables = (
            used if self._pipeline is None else sharded_among(training_variables_of(self._pipeline))
        )
        arrangement = self._arrangement(variables)

        def prepare() -> None:
            for each, size, place in arrangement:
                each.arrange(size, place)
            self._store.synchronize(variables)

        return prepare


def _stage_of(each: Sharded) -> int:
    return cast(
        Movable,
        placement_of(cast(tf.Variable, each.variable()).tfdist_slot_of) if each.is_slot else each,
    ).stage
