"""The components that decide which variables are sharded, and have each step partitioned."""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import TypeVar

import tensorflow as tf
from tensorflow.python.framework import func_graph

from tfdist._compat.calls import Call, current_call, is_running
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import (
    first_copy,
    model_variables,
    training_variables_of,
    unwrap,
    variable_path,
)
from tfdist.cluster.notice import notice
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.graph_state import graph_state
from tfdist.comm.reducers.reducer_state import ReducerState, VARIABLE_NAME
from tfdist.comm.tensors import Gradient, size_bytes
from tfdist.compatibility import check_compatible, Feature, Features
from tfdist.integration.variables import MirroredVariable
from tfdist.plans import shards
from tfdist.sharding.weights.collectives import ShardCollectives
from tfdist.sharding.weights.operations import mark_gradient
from tfdist.sharding.weights.partitioner import Partitioner, Value
from tfdist.sharding.weights.schedule import Schedule
from tfdist.sharding.weights.store import ShardStore
from tfdist.sharding.weights.variable import Sharded
from tfdist.state.placement import placement_of, REPLICATED, set_placement
from tfdist.step.features import optimizer_features
from tfdist.step.runner import StepRunner
from tfdist.step.step import Step
from tfdist.step.weights import Weights
from tfdist.xla.compiler import structured_like

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")


class WeightSharding(Weights):
    """Each rank holds a shard of every large weight, of its gradient and of its optimizer state.

    A step is traced as if weights were replicated, and its graph is then partitioned. So neither
    the model nor the optimizer is changed, or even known.

    Reference:
        Rajbhandari et al. 2019, arXiv 1910.02054, section 5.3; Zhao et al. 2023, arXiv 2304.11277.
    """

    _keeps_whole = False  # in steps that change no weights

    def __init__(
        self,
        runner: StepRunner,
        coordinator: Coordinator,
        groups: Sequence[Sequence[int]],
        fusion_bytes: int,
    ) -> None:
        self._context = runner.context
        self._groups = groups
        self._fusion_bytes = fusion_bytes
        self._store = self._create_store(runner, coordinator)
        self._sharded = weakref.WeakSet[Sharded]()
        self._is_chief = runner.group.rank == 0

    def _create_store(self, runner: StepRunner, coordinator: Coordinator) -> ShardStore:
        return ShardStore(runner.group, coordinator, self._groups)

    @functools.cached_property
    def _collectives(self) -> ShardCollectives:
        with tf.init_scope():
            return ShardCollectives(self._context, self._groups)

    @property
    def features(self) -> Features:
        return {Feature.WEIGHT_SHARDING: True}

    def begin_step(self) -> bool:
        check_compatible(self.features, {Feature.EAGER: tf.executing_eagerly()})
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
                # Else the first run of a traced step initializes it.
                if first_copy(variable).is_initialized():
                    self._sharded.add(self._store.create(variable))

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        in_use = optimizer_features(getattr(call.model, "optimizer", None) if trains else None)
        check_compatible(self.features, in_use, {Feature.EAGER: call.model.run_eagerly or None})
        weights = sharded_among(model_variables(call.model))
        # Frees the whole copy before tracing needs memory.
        if any(each.number is None for each in weights):
            self._store.synchronize(weights)
            if self._is_chief:
                mib = sum(size_bytes(each.variable()) for each in weights) / 2**20
                notice(
                    _log,
                    "Sharded %d variables (%.1f MiB) over %d ranks.",
                    len(weights),
                    mib,
                    self._store.size,
                )

    def on_fit_ready(self, arguments: dict[str, object]) -> None:
        self._store.fit_thread = threading.current_thread()

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        self._store.fit_thread = None

    def reshard(self, variables: Sequence[tf.Variable]) -> None:
        if sharded := sharded_among(variables):
            self._store.synchronize(sharded)

    def reduce_scatter(
        self, gradient: Gradient, state: ReducerState | None = None
    ) -> tf.Tensor | None:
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
        self._collectives.states = []
        try:
            with self._in_step():
                return self._partition(step, run_phases)
        finally:
            self._collectives.states = []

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
        # Which owns the Python functions that operations call.
        tf.compat.v1.get_default_graph().tfdist_source = graph
        return graph

    def _partition(self, step: Step, run_phases: Callable[[], _Result]) -> _Result:
        graph = self._trace(step, run_phases)
        captured = [
            *graph.external_captures,
            *tf.nest.flatten([closure() for closure in graph.deferred_external_captures]),
        ]
        used = self._register(captured)
        written = step.written | step.assigned_weights
        unsharded = [each for each in used if id(each.variable()) in written]
        by_handle = {id(each.handle): each for each in used if each not in unsharded}
        current = tf.compat.v1.get_default_graph()
        outputs, changed = self._copy(
            graph,
            [by_handle.get(id(each)) or current.capture(each) for each in captured],
            used,
            unsharded,
        )
        step.before_barrier = self._preparation(used, changed)
        self._unwatch(used)
        return structured_like(graph, outputs)

    def _unwatch(self, variables: Sequence[Sharded]) -> None:
        """Keeps each call of the functions that are being traced from asking for the variables'
        handles.
        """
        graph = tf.compat.v1.get_default_graph()
        while graph.building_function:
            for each in variables:
                graph._watched_variables.discard(first_copy(each.variable()))
            graph = graph.outer_graph

    def _copy(
        self,
        graph: tf.Graph,
        inputs: Sequence[Value],
        used: Sequence[Sharded],
        unsharded: Sequence[Sharded],
    ) -> tuple[list[tf.Tensor], set[Sharded]]:
        """The outputs of the partitioned graph, and the variables that it writes."""
        partitioner = Partitioner(
            Schedule(self._collectives, self._fusion_bytes),
            {each.shape for each in used},
            unsharded,
        )
        return partitioner.run(graph, inputs), partitioner.written

    def _preparation(
        self, used: Sequence[Sharded], written: Collection[Sharded]
    ) -> Callable[[], None]:
        """What makes the shards current before each run of the step that was just traced."""
        return functools.partial(
            self._store.scatter, used, keeps_whole=self._keeps_whole and not written
        )

    def _register(self, captured: Sequence[tf.Tensor]) -> list[Sharded]:
        found = sorted(
            (each.tfdist_sharded for each in captured if hasattr(each, "tfdist_sharded")),
            key=lambda each: each.order,
        )
        used = sharded_among(each.variable() for each in found)
        for each in used:
            each.note_use(in_step=True)
        with tf.init_scope():
            for each in found:
                if each not in used:  # such as accumulated gradients, which differ by rank
                    each.release()
            self._store.register(used)
        return used


class TableSharding(WeightSharding):
    """The same for large embedding tables alone, which are whole again after `fit`; for
    `shard_optimizer`.

    Most optimizers change every row in every step, so a replicated table would have to be gathered
    whole each time.
    """

    _keeps_whole = True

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
        if new := [
            each
            for each in self._sharded
            if each.number is None and placement_of(each.variable()) is each
        ]:
            self._store.synchronize(sorted(new, key=lambda each: each.order))
        return False

    def on_variable_created(self, variable: tf.Variable) -> None:
        is_table = (
            variable.trainable
            and variable.shape.rank == 2
            and variable_path(variable).rpartition("/")[2] == "embeddings"
        )
        if (is_table and size_bytes(variable) >= shards.MIN_TABLE_BYTES) or placement_of(
            variable.tfdist_slot_of
        ).is_sharded:
            self._shard(variable)

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        needs_owners = Feature.KFAC in optimizer_features(getattr(call.model, "optimizer", None))
        if needs_owners or call.model.run_eagerly or tf.config.functions_run_eagerly():  # likewise
            self.reshard(training_variables_of(call.model))
        for each in sharded_among(training_variables_of(call.model)) if needs_owners else ():
            set_placement([each.variable()], REPLICATED)
            each.release()

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        super().on_fit_end(model, completed=completed)
        # So that no rank needs the others to save.
        for each in sharded_among(training_variables_of(model)) if completed else ():
            each.materialize()


def sharded_among(variables: Iterable[tf.Variable]) -> list[Sharded]:
    """The placements of those that are sharded, each once."""
    placements = (placement_of(unwrap(variable)) for variable in variables)
    return list(dict.fromkeys(each for each in placements if isinstance(each, Sharded)))
