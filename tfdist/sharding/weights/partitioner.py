"""Rebuilds the graph of a replicated step so that it works on shards."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Collection, Iterator, Sequence
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.variables import fill, first_copy, read_copy
from tfdist.comm.graph_state import graph_state
from tfdist.graph.copying import copy_operation
from tfdist.graph.markers import marker_of
from tfdist.graph.op_types import (
    UNARY_IDENTITIES,
)
from tfdist.graph.traversal import body_of, sources_of
from tfdist.plans.shards import packed_block_bytes, RowLayout
from tfdist.sharding.weights import operations
from tfdist.sharding.weights.lookahead import Lookahead
from tfdist.sharding.weights.operations import writes
from tfdist.sharding.weights.schedule import Lazy, Packing, Schedule
from tfdist.sharding.weights.tensor_rules import is_lookup, PartialReduction, TensorRules
from tfdist.sharding.weights.variable import ShardedPlacement
from tfdist.xla.scopes import Outside, outside_xla

Value: TypeAlias = tf.Tensor | Lazy | PartialReduction | ShardedPlacement
"""What replaces a tensor of the traced graph; a `ShardedPlacement` replaces a variable's handle."""
Results: TypeAlias = tuple[Sequence[Value], list[tf.Operation]]
"""The outputs of an operation, and the new operations that stand for its side effects."""


class Partitioner:
    """Copies a traced function into the current graph, operation by operation.

    ```
    traced                                       becomes
    reading or assigning a sharded variable      the same on this rank's shard
    the all-reduce of its gradient               a reduce-scatter
    an elementwise operation                     the same on shards
    a sum, norm or maximum of all elements       the same on shards, and a shared small all-gather
    looking up or updating rows                  an exchange of those rows
    anything else                                an all-gather, and the operation as it was
    ```

    The last rule makes any model and any optimizer exact; the other rules only save memory and
    traffic.

    Args:
        schedule: The schedule of the current graph.
        shapes: The shapes of the sharded variables.
        unsharded: Variables that are whole during the step, since each replica writes its own
            values to them.

    Attributes:
        written: The variables whose shard or whole value the new graph changes.

    Reference:
        Xu et al. 2020, arXiv 2004.13336, which shards the weight update in this way.
    """

    def __init__(
        self,
        schedule: Schedule,
        shapes: Collection[tuple[int, ...]],
        unsharded: Sequence[ShardedPlacement] = (),
    ) -> None:
        self._schedule = schedule
        self._shapes = shapes
        self._rules = TensorRules(schedule, shapes)
        self._unsharded = unsharded
        self._reads: dict[ShardedPlacement, Lazy] = {}
        self._casts: dict[tuple[Lazy, tf.DType], Lazy] = {}
        self._lookahead: Lookahead | None = None
        self.written: set[ShardedPlacement] = set()
        self._barrier: list[tf.Operation] = []
        self._at_end = contextlib.ExitStack()

    def pack_messages(self, graph: tf.Graph, inputs: Sequence[Value]) -> None:
        """Makes `run` send each block's weights in one message, and its gradients in another."""
        lookahead = self._lookahead = Lookahead(graph, inputs)

        def upcoming() -> Iterator[Lazy]:
            for variable, casts in lookahead.upcoming():
                value = self._read(variable)
                for op in casts:
                    value = self._cast(op, value)
                yield value

        largest_bytes = max((weight.size_bytes for weight in lookahead.upcoming()), default=0)
        max_bytes = packed_block_bytes(largest_bytes, self._schedule.block_bytes)
        self._schedule.packing = Packing(max_bytes, upcoming)

    def run(
        self, graph: tf.Graph, inputs: Sequence[Value], *, compiles_only_passes: bool = False
    ) -> list[tf.Tensor]:
        """Copies a traced function into the current graph, and returns its outputs in full."""
        with self._at_end:
            outputs, _ = self._inline(graph, inputs, compiles_only_passes)
            return [self._schedule.materialize(output) for output in outputs]

    def _inline(
        self, graph: tf.Graph, inputs: Sequence[Value], compiles_only_passes: bool = False
    ) -> Results:
        values = {tensor.name: value for tensor, value in zip(graph.inputs, inputs, strict=True)}
        effects: dict[tf.Operation, list[tf.Operation]] = {}
        remaining = operations.in_program_order(graph)
        while remaining:
            # What needs a partial reduction waits for the next pass, so that the norms of all
            # layers travel together.
            waiting: dict[tf.Operation, None] = {}
            for op in remaining:
                operands = [values.get(tensor.name) for tensor in op.inputs]
                needs_partial = any(isinstance(value, PartialReduction) for value in operands)
                if needs_partial or (waiting and not waiting.keys().isdisjoint(sources_of(op))):
                    waiting[op] = None
                    continue
                after = [new for old in op.control_inputs for new in effects.get(old, ())]
                is_outside = (
                    compiles_only_passes and op.type != "Const" and not operations.is_pass(op)
                )
                with outside_xla() if is_outside else contextlib.nullcontext():
                    results, effects[op] = self._copy(op, operands, after)
                if self._lookahead is not None:
                    self._lookahead.pass_over(op)
                for tensor, result in zip(op.outputs, results, strict=False):
                    values[tensor.name] = result
            self._finish_partials(values)
            remaining = list(waiting)

        side_effects = []
        for op in graph.control_outputs:
            side_effects.extend(effects[op])
        return [values[tensor.name] for tensor in graph.outputs], side_effects

    def _finish_partials(self, values: dict[str, Value]) -> None:
        """Replaces all partial reductions by their results, with one all-gather."""
        partials = {
            name: value for name, value in values.items() if isinstance(value, PartialReduction)
        }
        if not partials:
            return
        local = [partial.local for partial in partials.values()]
        gathered = self._schedule.collectives.all_gather_numbers(local)
        for name, of_shards in zip(partials, gathered, strict=True):
            values[name] = partials[name].finish(of_shards)

    def _copy(self, op: tf.Operation, inputs: list[Value], after: list[tf.Operation]) -> Results:
        are_special = [isinstance(value, Lazy | ShardedPlacement) for value in inputs]
        marker = marker_of(op)
        if isinstance(marker, operations.ReducedGradient):
            gradient = self._schedule.materialize(inputs[0])
            number = marker.number
            total = self._schedule.reduce_scatter(gradient, tuple(op.outputs[0].shape), number)
            return [total], after
        if isinstance(marker, operations.Stash):
            layout = RowLayout.of(op.inputs[0].shape, self._schedule.collectives.size)
            return [self._schedule.shard(inputs[0], layout)], after
        if isinstance(marker, operations.Unstash):
            shape = tuple(op.outputs[0].shape)
            layout = RowLayout.of(shape, self._schedule.collectives.size)
            shard = self._schedule.materialize(inputs[0])
            shard.set_shape(
                [len(layout.rows_of(self._schedule.collectives.group_rank)), layout.width]
            )
            return [Lazy(shape, layout, lambda: shard)], after
        if operations.may_inline(op) and (
            any(are_special) or not op.node_def.attr["_XlaMustCompile"].b
        ):
            with tf.device(op.device), tf.control_dependencies(after):
                return self._inline(body_of(op, "f"), inputs)
        if any(are_special) and (op.type in UNARY_IDENTITIES or op.type == "IdentityN"):
            return inputs, after
        if any(are_special) and op.type in ("Shape", "ShapeN", "Size", "VariableShape"):
            with tf.device(op.device):
                return [_size_or_shape(op, value) for value in inputs], after
        if any(isinstance(value, ShardedPlacement) for value in inputs):
            return self._on_variables(op, inputs, [*after, *self._barrier])
        if operations.is_float_cast(op) and isinstance(inputs[0], Lazy) and inputs[0].is_weight:
            return [self._cast(op, inputs[0])], after
        with tf.device(op.device) if any(are_special) else contextlib.nullcontext():
            result = self._rules.apply(op, inputs)
        if result is None:
            return self._on_full_tensors(op, inputs, after)
        return [result], after

    def _on_full_tensors(
        self, op: tf.Operation, inputs: list[Value], after: list[tf.Operation]
    ) -> Results:
        tensors = list(map(self._schedule.materialize, inputs))
        start = []
        if any(isinstance(value, Lazy) for value in inputs):
            start = self._schedule.start_of_block()
        # A traced collective may have waited for a later pass than the read of the token that
        # orders it.
        sent = self._schedule.collectives.last_message() if operations.is_collective(op) else []
        with tf.control_dependencies([*after, *start, *sent]):
            new = copy_operation(op, tensors)
        self._schedule.add(new)
        if op.type == "PyFunc" and "tfdist_barrier" in op.name and not self._barrier:
            # Shards may be replaced until the step's barrier ends.
            self._barrier = [new]
            graph_state()["barrier"] = new.outputs[0]
            self._at_end.enter_context(self._materialized(self._unsharded, self._unsharded))
        return new.outputs, [new]

    def _on_variables(
        self, op: tf.Operation, inputs: list[Value], after: list[tf.Operation]
    ) -> Results:
        variables = [value for value in inputs if isinstance(value, ShardedPlacement)]
        first = variables[0]
        written = [
            value
            for index, value in enumerate(inputs)
            if isinstance(value, ShardedPlacement) and writes(op, index)
        ]
        if op.type == "ReadVariableOp":
            return [self._read(first)], []
        if (
            op.type == "ResourceGather"
            and self._schedule.collectives.is_global
            and is_lookup(op, first.shape, first.layout)
        ):
            indices = self._schedule.materialize(inputs[1])
            with tf.device(first.device):
                collectives = self._schedule.collectives
                return [collectives.look_up(first.shard.sparse_read, first.layout, indices)], []

        num_resources = sum(tensor.dtype == tf.resource for tensor in op.inputs)
        if op.type in operations.ELEMENTWISE_WRITES and len(variables) == num_resources:
            shards = []
            for value in inputs:
                if isinstance(value, ShardedPlacement):
                    shards.append(value.shard.handle)
                else:
                    shards.append(self._rules.operand(value, first.shape, first.layout))
            with tf.control_dependencies(after):
                results: Results = [], [copy_operation(op, shards, on_shards=True)]
        elif (
            op.type in operations.SCATTERS
            and first.shape == first.layout[:2]
            and [t.shape.rank for t in op.inputs[1:]] == [1, 2]
        ):
            results = self._scatter(op, first, inputs[1:], after)
        elif op.type == "If" and written:
            results = self._branch(op, inputs, after)
        else:
            # For example the loop of a recurrent layer, whose length may differ between ranks.
            with self._materialized(variables, written):
                handles = [x.handle if isinstance(x, ShardedPlacement) else x for x in inputs]
                outputs, effects = self._on_full_tensors(op, handles, after)
            passed_on = {
                index: x
                for index, x in enumerate(inputs)
                if isinstance(x, ShardedPlacement) and op.type.endswith("While")
            }
            results = (
                [passed_on.get(index, output) for index, output in enumerate(outputs)],
                effects,
            )
        self.written.update(written)
        for variable in written:
            self._reads.pop(variable, None)
        return results

    def _read(self, variable: ShardedPlacement) -> Lazy:
        if variable not in self._reads:
            # XLA would copy a shard that it reads only to hand it to an all-gather.
            is_gathered = self._barrier and not variable.is_slot and variable not in self.written
            with tf.device(variable.device), tf.control_dependencies(self._barrier):
                with outside_xla() if is_gathered else contextlib.nullcontext():
                    shard = read_copy(variable.shard)
            shard.set_shape(variable.shard_shape)
            self._reads[variable] = Lazy(
                variable.shape,
                variable.layout,
                lambda: shard,
                is_update=variable.is_slot,
                weight_dtype=None if variable.is_slot else variable.dtype,
            )
        return self._reads[variable]

    def _cast(self, op: tf.Operation, weight: Lazy) -> Lazy:
        """Returns a weight cast to another dtype.

        Equal casts of a weight return the same `Lazy`, so that they share one gather.
        """
        dtype = op.outputs[0].dtype
        if (weight, dtype) not in self._casts:

            def shard() -> tf.Tensor:
                operand = self._schedule.shard(weight, weight.layout)
                return copy_operation(op, [operand], on_shards=True).outputs[0]

            self._casts[weight, dtype] = Lazy(
                weight.shape, weight.layout, shard, weight_dtype=dtype
            )
        return self._casts[weight, dtype]

    def _scatter(
        self,
        op: tf.Operation,
        variable: ShardedPlacement,
        inputs: list[Value],
        after: list[tf.Operation],
    ) -> Results:
        indices, values = map(self._schedule.materialize, inputs)
        rows = variable.rows
        with outside_xla(Outside.DYNAMIC):
            with tf.device("CPU:0"):
                own = tf.reshape(tf.where((indices >= rows.start) & (indices < rows.stop)), [-1])
                local = tf.gather(indices, own) - rows.start
            with tf.device(variable.device), tf.control_dependencies(after):
                operands = [variable.shard.handle, local, tf.gather(values, own)]
                return [], [copy_operation(op, operands, on_shards=True)]

    def _branch(self, op: tf.Operation, inputs: list[Value], after: list[tf.Operation]) -> Results:
        """Partitions both branches of an `If` that writes sharded variables, as in loss scaling.

        All ranks take the same branch, so it may communicate.
        """
        for value in inputs:
            if isinstance(value, Lazy) and value.is_replicated:
                # A shard computed inside a branch is unusable outside it, so compute it first.
                self._schedule.shard(value, value.layout)

        operands: list[Value] = []
        for value in inputs:
            if not isinstance(value, Lazy):
                operands.append(value)
            elif value.is_replicated:
                operands.append(dataclasses.replace(value, compute_full=None))
            else:
                operands.append(self._schedule.materialize(value))
        predicate = operands.pop(0)

        def branch(name: str) -> list[tf.Tensor]:
            inner = Partitioner(
                Schedule(self._schedule.collectives, self._schedule.block_bytes), self._shapes
            )
            return [tf.zeros([]), *inner.run(body_of(op, name), operands)]

        barrier = graph_state()["barrier"]
        with tf.device(op.device), tf.control_dependencies(after):
            done, *outputs = tf.nest.flatten(
                tf.cond(predicate, lambda: branch("then_branch"), lambda: branch("else_branch"))
            )
        graph_state()["barrier"] = barrier
        return outputs, [done.op]

    @contextlib.contextmanager
    def _materialized(
        self, variables: Sequence[ShardedPlacement], written: Collection[ShardedPlacement]
    ) -> Iterator[None]:
        """Returns a context in which the variables themselves hold their full values."""
        copies = {sharded: first_copy(sharded.variable()) for sharded in variables}
        for sharded, copy in copies.items():
            full = self._schedule.materialize(self._read(sharded))
            with tf.device(sharded.device), outside_xla():
                fill(copy, full)
        yield
        self.written.update(copies)
        for sharded, copy in copies.items():
            with tf.device(sharded.device), outside_xla():
                if sharded in written:
                    sharded.set_shard(self._schedule.shard(read_copy(copy), sharded.layout))
                fill(copy, tf.zeros([0, *sharded.shape[1:]], sharded.dtype))


def _size_or_shape(op: tf.Operation, value: Value) -> tf.Tensor:
    if not isinstance(value, Lazy | ShardedPlacement):
        return tf.shape(value, op.outputs[0].dtype)
    return tf.constant(
        math.prod(value.shape) if op.type == "Size" else value.shape, op.outputs[0].dtype
    )
