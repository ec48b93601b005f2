"""Weight sharding for pipelines whose stages run on different ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import cast, TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variable_info import StageInfo, VariableInfo
from tfdist._compat.variables import model_variables, training_variables_of, unwrap
from tfdist.plans.pipelines import pipelines_of
from tfdist.sharding.store import ShardStore
from tfdist.sharding.weights.collectives import ShardCollectives
from tfdist.sharding.weights.operations import mark_with_shape, Stash, Unstash
from tfdist.sharding.weights.partitioner import Partitioner, Value
from tfdist.sharding.weights.schedule import Schedule
from tfdist.sharding.weights.variable import sharded_among, ShardedPlacement
from tfdist.sharding.weights.weight_sharding import WeightSharding
from tfdist.state.placement import placement_of, REPLICATED, set_placement
from tfdist.step.runner import StepRunner
from tfdist.step.step import Step
from tfdist.step.weights import StageWeights
from tfdist.xla.compiler import Jit, run_compiled

_Result = TypeVar("_Result")


class StageWeightSharding(WeightSharding, StageWeights):
    """Shards the weights and optimizer state of each stage over the ranks that run that stage.

    A rank holds an empty shard of each variable of another stage. In `evaluate` and `predict` every
    rank runs all layers, so in those calls the weights are sharded over all ranks. Each traced step
    therefore has its own arrangement of shards, and restores it before it runs.

    Args:
        runner: The step runner of the strategy.
        store: The store of the shards. It must have no `groups`, so that it can move shards between
            ranks when the arrangement changes.
        stages: The number of ranks in each pipeline. Here, all layers that one of these ranks runs
            count as one stage.
        fusion_bytes: How many bytes of weights are gathered together.
    """

    def __init__(
        self, runner: StepRunner, store: ShardStore, stages: int, fusion_bytes: int
    ) -> None:
        super().__init__(runner, store, fusion_bytes)
        # For each stage, the ranks that run it.
        replicas = list(zip(*pipelines_of(runner.group.size, stages), strict=True))
        self._stage = next(
            index for index, ranks in enumerate(replicas) if runner.group.rank in ranks
        )
        holders = runner.group.split("stage weights", lambda _: replicas)
        self._of_stage = ShardCollectives(runner.context, [()], holders)
        self._pipeline: keras.Model | None = None
        self._jit: Jit = False

    def on_variable_created(self, variable: tf.Variable) -> None:
        # Statistics stay unsharded: each replica of a stage writes its own, and they are averaged.
        if variable.trainable or placement_of(VariableInfo(variable).slot_of).is_sharded:
            super().on_variable_created(variable)

    def on_pipeline_created(self, source: keras.Model, copied: keras.Model) -> None:
        for sharded in sharded_among(model_variables(source)):
            if sharded.is_whole:  # The value is not needed before `unpipelined`.
                sharded.keep(sharded.read().numpy(), is_changed=sharded.is_changed)
        for variable in map(unwrap, model_variables(copied)):
            placement = placement_of(variable)
            if isinstance(placement, ShardedPlacement):
                placement.stage, *others = StageInfo(variable).stage_ranks
                if others:  # tied: the stages that share it all-reduce its whole gradient
                    set_placement([variable, placement.variable()], REPLICATED)
                    placement.release()

    @contextlib.contextmanager
    def in_stages(self, model: keras.Model, jit: Jit) -> Iterator[None]:
        of_all = self._collectives
        self._pipeline = model
        self._jit = jit
        self._collectives = self._of_stage
        try:
            with tf.init_scope():
                # All ranks must number the same variables, so this includes other stages.
                self._store.register(sharded_among(training_variables_of(model)))
            yield
        finally:
            self._pipeline = None
            self._jit = False
            self._collectives = of_all

    def begin_step(self) -> bool:
        # The base class refuses eager steps, but a pipeline runs one to trace its passes.
        if self._pipeline is not None and not tf.config.functions_run_eagerly():
            return True
        return super().begin_step()

    def partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        if not tf.executing_eagerly():
            return super().partition(step, run_phases)
        with self._in_step():  # it only traces the passes, which later steps partition
            return run_phases()

    def stash(self, variable: tf.Variable, value: tf.Tensor) -> tf.Tensor:
        # The loop has one iteration if the variable is sharded, and otherwise none.
        for sharded, size, index in self._arrangement(sharded_among([variable])):
            sharded.arrange(size, index)
            return mark_with_shape(value, Stash(), sharded.shard_shape)
        return value

    def unstash(self, variable: tf.Variable, stashed: tf.Tensor) -> tf.Tensor:
        if sharded_among([variable]):
            return mark_with_shape(stashed, Unstash(), variable.shape)
        return stashed

    def _arrangement(
        self, variables: Sequence[ShardedPlacement]
    ) -> list[tuple[ShardedPlacement, int, int]]:
        """Returns each variable with the number of shards and this rank's shard index.

        These are the arguments of `ShardedPlacement.arrange` for the step that is being traced.
        """
        size = self._collectives.size
        no_shard = size  # the index past the last shard has no rows
        arrangement = []
        for sharded in variables:
            is_held = self._pipeline is None or _stage_of(sharded) == self._stage
            index = self._collectives.group_rank if is_held else no_shard
            arrangement.append((sharded, size, index))
        return arrangement

    def _copy(
        self,
        graph: tf.Graph,
        inputs: Sequence[Value],
        used: Sequence[ShardedPlacement],
        unsharded: Sequence[ShardedPlacement],
    ) -> tuple[list[tf.Tensor], set[ShardedPlacement]]:
        for sharded, size, index in self._arrangement(used):
            sharded.arrange(size, index)
        if not self._jit:
            return super()._copy(graph, inputs, used, unsharded)
        # The passes are compiled only now, since gathers cut them into segments.
        partitioner = Partitioner(
            Schedule(self._collectives, self._fusion_bytes),
            {sharded.shape for sharded in used},
            unsharded,
        )

        def copy() -> list[tf.Tensor]:
            capture = tf.compat.v1.get_default_graph().capture
            captured = [
                value if isinstance(value, ShardedPlacement) else capture(value) for value in inputs
            ]
            return partitioner.run(graph, captured, compiles_only_passes=True)

        devices = tf.distribute.get_strategy().extended.worker_devices
        log_fallback = self._context.log_fallback
        outputs = run_compiled(copy, devices, self._jit, log_fallback, is_repeatable=False)
        return outputs, partitioner.written

    def _preparation(
        self, used: Sequence[ShardedPlacement], written: Collection[ShardedPlacement]
    ) -> Callable[[], None]:
        # Each stage uses other variables, but all ranks must pass `synchronize` the same ones.
        variables = used
        if self._pipeline is not None:
            variables = sharded_among(training_variables_of(self._pipeline))
        arrangement = self._arrangement(variables)

        def prepare() -> None:
            for sharded, size, index in arrangement:
                sharded.arrange(size, index)
            self._store.synchronize(variables)

        return prepare


def _stage_of(sharded: ShardedPlacement) -> int:
    """Returns a variable's stage. Only weights record one, so a slot takes that of its weight."""
    if not sharded.is_slot:
        return sharded.stage
    weight = VariableInfo(cast(tf.Variable, sharded.variable())).slot_of
    return cast(ShardedPlacement, placement_of(weight)).stage
