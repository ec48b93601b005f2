"""The components that decide which variables are sharded, and have each step partitioned."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import TypeVar

import tensorflow as tf
from tensorflow.python.framework import func_graph

from tfdist._compat.calls import Call, current_call, is_running
from tfdist._compat.keras_version import keras
from tfdist._compat.registration import after_import
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import (
    first_copy,
    model_variables,
    training_variables_of,
    variable_path,
)
from tfdist.attached import Field, Record
from tfdist.cluster.notice import notice
from tfdist.comm.graph_state import graph_state
from tfdist.comm.reducers.reducer_state import ReducerState, VARIABLE_NAME
from tfdist.comm.tensors import Gradient, size_bytes
from tfdist.compatibility import check_compatible, Feature, Features
from tfdist.errors import UsageError
from tfdist.integration.variables import MirroredVariable
from tfdist.plans import shards
from tfdist.sharding.store import ShardStore
from tfdist.sharding.weights.collectives import ShardCollectives
from tfdist.sharding.weights.generation import patch_generate
from tfdist.sharding.weights.operations import mark_gradient
from tfdist.sharding.weights.partitioner import Partitioner, Value
from tfdist.sharding.weights.schedule import Schedule
from tfdist.sharding.weights.variable import HandleInfo, sharded_among, ShardedPlacement
from tfdist.state.placement import placement_of, REPLICATED, set_placement
from tfdist.state.store import Recoverable
from tfdist.step.features import optimizer_features
from tfdist.step.runner import StepRunner
from tfdist.step.step import Step
from tfdist.step.weights import Weights
from tfdist.xla.compiler import structured_like

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")


class _GraphInfo(Record):
    """Keeps alive the traced graph that a graph was rebuilt from."""

    source = Field[tf.Graph]()


class WeightSharding(Weights, Recoverable):
    """Each rank holds a shard of every large weight, of its gradient and of its optimizer state.

    A step is traced as if weights were replicated, and its graph is then partitioned. So this needs
    no change to the model or the optimizer, and no knowledge of them. Between steps, the
    `ShardStore` manages the shards. If the store moves the shards to a different set of ranks, the
    step is traced again.

    Reference:
        Rajbhandari et al. 2019, arXiv 1910.02054, section 5.3; Zhao et al. 2023, arXiv 2304.11277.
    """

    has_shards = True
    # Whether steps that change no weights leave full values in place.
    _keeps_full = False

    def __init__(self, runner: StepRunner, store: ShardStore, fusion_bytes: int) -> None:
        self._runner = runner
        self._context = runner.context
        self._group = runner.group
        self._store = store
        self._fusion_bytes = fusion_bytes
        self._sharded = weakref.WeakSet[ShardedPlacement]()
        self._is_chief = runner.group.rank == 0
        runner.state.register_recoverable(self)
        if not self._keeps_full:
            after_import("keras_hub.models", lambda _: patch_generate())

    @functools.cached_property
    def _collectives(self) -> ShardCollectives:
        with tf.init_scope():
            return ShardCollectives(self._context, self._store.groups)

    @property
    def features(self) -> Features:
        return {Feature.WEIGHT_SHARDING: True}

    def begin_step(self) -> bool:
        check_compatible(self.features, {Feature.EAGER: tf.executing_eagerly()})
        if self._store.redundancy > 1:
            self._group.has_constants = True  # The shapes of shards depend on the number of ranks.
        if self._store.is_joining:
            # Until it has joined, a worker evaluates and predicts on unsharded weights.
            call = current_call()
            return call is not None and call.method == "fit"
        return True

    def on_variable_created(self, variable: tf.Variable) -> None:
        is_residual = VARIABLE_NAME in variable.name  # which differs by rank
        if size_bytes(variable) >= shards.min_sharded_bytes(self._fusion_bytes) and not is_residual:
            self._shard(variable)

    def _shard(self, variable: tf.Variable) -> None:
        is_divisible = (
            (variable.shape.num_elements() or 0) > 1
            and variable.dtype.is_floating
            and variable.dtype.size > 1
        )
        if (
            is_divisible
            and isinstance(variable, MirroredVariable)
            and placement_of(variable) is REPLICATED
        ):
            with tf.init_scope():
                # Skip a variable that the first run of a traced step has yet to initialize.
                if first_copy(variable).is_initialized():
                    # Only rank 0's values are sent, so the others rarely read theirs.
                    spills = not (self._is_chief or self._keeps_full)
                    self._sharded.add(ShardedPlacement(variable, self._store, spills=spills))

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        in_use = optimizer_features(getattr(call.model, "optimizer", None) if trains else None)
        check_compatible(self.features, in_use, {Feature.EAGER: call.model.run_eagerly or None})
        weights = sharded_among(model_variables(call.model))
        # Frees the whole copy before tracing needs memory.
        if any(sharded.number is None for sharded in weights):
            if self._store.redundancy > 1 and not self._store.is_idle:
                self._store.free_unused()
            self._store.synchronize(weights)
            total_bytes = sum(size_bytes(sharded.variable()) for sharded in weights)
            self._store.freed_values.release(total_bytes)
            if self._is_chief:
                notice(
                    _log,
                    "Sharded %d variables (%.1f MiB) over %d ranks.",
                    len(weights),
                    total_bytes / 2**20,
                    self._store.num_shards,
                )

    def on_fit_ready(self, arguments: dict[str, object]) -> None:
        self._store.fit_thread = threading.current_thread()

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        self._store.fit_thread = None
        self._store.is_needed_at_exit = False
        # Any rank must be able to save the model, even if the others are gone by then.
        if completed and self._store.redundancy > 1 and not self._store.is_idle:
            self._store.keep_all()
            self._group.barrier(lambda: "end `fit`")

    def replayable(
        self, step: Callable[[], object], trained: keras.Model | None
    ) -> Callable[[], object]:
        if trained is None:
            return self._store.replayable(step, None)
        return self._store.replayable(step, lambda: sharded_among(training_variables_of(trained)))

    def hand_over(self, *, is_leaving: bool) -> None:
        self._runner.commit(lambda: self._store.hand_over(is_leaving=is_leaving), list)

    def admit(self, model: keras.Model) -> None:
        self._store.admit(sharded_among(training_variables_of(model)))

    def before_save(self) -> None:
        if self._store.redundancy > 1:
            self._store.keep_all()

    def is_needed_at_exit(self) -> bool:
        return self._store.is_needed_at_exit

    def reshard(self, variables: Sequence[tf.Variable]) -> None:
        sharded = sharded_among(variables)
        if sharded:
            self._store.synchronize(sharded)

    def reduce_scatter(
        self, gradient: Gradient, state: ReducerState | None = None
    ) -> tf.Tensor | None:
        # This reducer all-reduces, since only unsharded residuals fit any number of ranks.
        reducer = self._group.elastic_reducer
        if self._store.is_joining or (reducer and reducer.is_connected):
            return None

        step = self._context.step
        (local,) = self._context.copies(gradient)
        if (
            step is None
            or not self._store.is_in_step
            or isinstance(local, tf.IndexedSlices)
            or not step.reaches(())
        ):
            return None
        return mark_gradient(
            self._context.weighted(local, may_branch=False)[0],
            self._collectives.add_gradient(local, state),
        )

    def partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        if self._store.is_joining:
            return self._trace_without_running(step, run_phases)
        if self._store.redundancy > 1:
            with tf.init_scope():
                subgroup = self._store.connect()
            self._collectives = ShardCollectives(self._context, [range(self._group.size)], subgroup)

        self._collectives.states = []
        try:
            with self._in_step():
                return self._partition(step, run_phases)
        finally:
            self._collectives.states = []

    def _trace_without_running(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        """Traces a joining worker's trial step to create its variables, and returns zeros.

        The step is not run, since it would not fit in memory with unsharded weights.
        """
        with self._in_step():
            graph = self._trace(step, run_phases)
        graph_state().pop("barrier", None)
        self._unwatch([sharded for sharded in self._sharded if sharded.variable() is not None])

        zeros = []
        for output in graph.outputs:
            shape = [size or 0 for size in output.shape or ()]
            zeros.append(tf.zeros(shape, output.dtype))
        return structured_like(graph, zeros)

    @contextlib.contextmanager
    def _in_step(self) -> Iterator[None]:
        self._store.is_in_step = True
        try:
            yield
        finally:
            self._store.is_in_step = False

    def _trace(self, step: Step, run_phases: Callable[[], _Result]) -> tf.Graph:
        def traced() -> _Result:
            step.restart()
            return run_phases()

        graph_state()  # the traced graph shares it
        graph = func_graph.func_graph_from_py_func("tfdist_replicated_step", traced, (), {})
        # The traced graph must stay alive: it owns the Python functions that operations call.
        _GraphInfo(tf.compat.v1.get_default_graph()).source = graph
        return graph

    def _partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        graph = self._trace(step, run_phases)
        captured = [
            *graph.external_captures,
            *tf.nest.flatten([closure() for closure in graph.deferred_external_captures]),
        ]
        used = self._register(captured)
        written = step.written | step.assigned_weights
        unsharded = [sharded for sharded in used if id(sharded.variable()) in written]
        by_handle = {id(sharded.handle): sharded for sharded in used if sharded not in unsharded}
        current = tf.compat.v1.get_default_graph()
        inputs = [by_handle.get(id(tensor)) or current.capture(tensor) for tensor in captured]
        outputs, changed = self._copy(graph, inputs, used, unsharded)
        step.before_barrier = self._preparation(used, changed)
        self._unwatch(used)
        return structured_like(graph, outputs)

    def _unwatch(self, variables: Sequence[ShardedPlacement]) -> None:
        """Keeps calls of the functions being traced from asking for the variables' handles."""
        graph = tf.compat.v1.get_default_graph()
        while graph.building_function:
            for sharded in variables:
                graph._watched_variables.discard(first_copy(sharded.variable()))
            graph = graph.outer_graph

    def _copy(
        self,
        graph: tf.Graph,
        inputs: Sequence[Value],
        used: Sequence[ShardedPlacement],
        unsharded: Sequence[ShardedPlacement],
    ) -> tuple[list[tf.Tensor], set[ShardedPlacement]]:
        """Returns the outputs of the partitioned graph, and the variables that it writes."""
        partitioner = Partitioner(
            Schedule(self._collectives, self._fusion_bytes),
            {sharded.shape for sharded in used},
            unsharded,
        )
        # On a CPU, packing would copy all weights twice more, to save calls that cost little. The
        # messages of pipelines and elastic jobs are not ordered with the segments of a GPU.
        can_pack = bool(self._collectives.device) and self._store.is_fixed
        if can_pack and self._fusion_bytes and not self._keeps_full:
            partitioner.pack_messages(graph, inputs)
        return partitioner.run(graph, inputs), partitioner.written

    def _preparation(
        self, used: Sequence[ShardedPlacement], written: Collection[ShardedPlacement]
    ) -> Callable[[], None]:
        """Returns a function that makes the shards current before each run of the traced step."""
        world = self._group.global_world
        keeps_full = self._keeps_full and not written

        def prepare() -> None:
            if not self._store.is_fixed and world is not self._group.global_world:
                raise UsageError(
                    "This step was traced for the shards of other ranks: compile its model "
                    "again, or use a new tf.function.",
                    ranks=self._group.global_world.size,
                    traced_for=world.size,
                )
            self._store.prepare_step(used, written, keeps_full=keeps_full)

        return prepare

    def _register(self, captured: Sequence[tf.Tensor]) -> list[ShardedPlacement]:
        handles = [tensor for tensor in captured if HandleInfo.sharded.is_set(tensor)]
        candidates = [HandleInfo(handle).sharded for handle in handles]
        candidates.sort(key=lambda sharded: sharded.order)
        used = sharded_among(sharded.variable() for sharded in candidates)
        for sharded in used:
            sharded.note_use(in_step=True)
        with tf.init_scope():
            for sharded in candidates:
                if sharded not in used:  # such as accumulated gradients, which differ by rank
                    sharded.release()
            self._store.register(used)
        return used


class TableSharding(WeightSharding):
    """Shards only large embedding tables, and only until `fit` ends; for `shard_optimizer`.

    Most optimizers change every row in every step. If the table were replicated, the ranks would
    have to gather all of its updated rows after each step.
    """

    _keeps_full = True

    @property
    def features(self) -> Features:
        return {}

    def begin_step(self) -> bool:
        call = current_call() if is_running() else None
        if call is not None:  # the step of a model that is not built may create a table
            return not tf.executing_eagerly() and (
                not call.model.built or bool(sharded_among(model_variables(call.model)))
            )
        # A custom training loop uses whole tables, which must start as rank 0's.
        unregistered = [sharded for sharded in self._sharded if sharded.number is None]
        new = [sharded for sharded in unregistered if placement_of(sharded.variable()) is sharded]
        if new:
            self._store.synchronize(sorted(new, key=lambda sharded: sharded.order))
        return False

    def on_variable_created(self, variable: tf.Variable) -> None:
        is_table = (
            variable.trainable
            and variable.shape.rank == 2
            and variable_path(variable).rpartition("/")[2] == "embeddings"
        )
        is_large_table = is_table and size_bytes(variable) >= shards.MIN_TABLE_BYTES
        if is_large_table or placement_of(VariableInfo(variable).slot_of).is_sharded:
            self._shard(variable)

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        needs_owners = Feature.KFAC in optimizer_features(getattr(call.model, "optimizer", None))
        # K-FAC and eager steps use unsharded tables, which must start with rank 0's values.
        if needs_owners or call.model.run_eagerly or tf.config.functions_run_eagerly():
            self.reshard(training_variables_of(call.model))
        if needs_owners:
            for sharded in sharded_among(training_variables_of(call.model)):
                set_placement([sharded.variable()], REPLICATED)
                sharded.release()

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        super().on_fit_end(model, completed=completed)
        if completed:
            # Afterwards no rank needs the others to save.
            for sharded in sharded_among(training_variables_of(model)):
                sharded.gather_to_host()
