"""Builds the partitioned graph that this rank's replicas run.

The input is a `Plan`, which lists the operations to run (nodes), and says how each tensor is
divided among the replicas.

Each node is built for all local replicas before the next node, since a collective needs the tensors
of all of them at once.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import cast

import tensorflow as tf

from tfdist.graph.copying import create_like
from tfdist.graph.markers import marker_of
from tfdist.spmd import local_indexing
from tfdist.spmd.effects import is_assertion, STATELESS_DRAWS
from tfdist.spmd.markers import Deferred
from tfdist.spmd.placement import Batch, Partial, REPLICATED, Sharded, SUMMED
from tfdist.spmd.plan import Plan
from tfdist.spmd.program import batch_of, Block, Kind, Locals, Node, Value, Variable
from tfdist.spmd.resharding import check, length_of, on_host, Resharder
from tfdist.spmd.scope import Scope
from tfdist.spmd.signature import Layout
from tfdist.xla.placement import short_name
from tfdist.xla.scopes import outside_xla

_CHECK_INDICES = ("GatherNd", "GatherV2", "ResourceGather", "SparseSoftmaxCrossEntropyWithLogits")


def build(plan: Plan, inputs: Sequence[Locals], resharder: Resharder) -> list[Locals]:
    """Adds a plan's operations to the current graph, and returns its results.

    This is a collective: every rank must call it. The graph must be that of a `tf.function`, whose
    automatic control dependencies keep side effects in program order.
    """
    builder = Builder(resharder)
    with tf.device(resharder.mesh.devices[0]):
        for actual, value, tensors in zip(plan.inputs, plan.block.inputs, inputs, strict=True):
            if value.needed:
                if isinstance(actual.placement, Sharded) and plan.fallback_reason:
                    tensors = resharder.gather(tensors, actual.placement)
                builder.scope.define(value, value.placement, tensors)
        builder.run(plan.block)
        return list(map(builder.scope.get, plan.block.outputs, plan.results))


class Builder:
    """Builds the nodes of one block.

    Attributes:
        scope: The tensors of the values that have been built so far.
    """

    def __init__(self, resharder: Resharder, *, is_nested: bool = False) -> None:
        self._resharder = resharder
        self._mesh = resharder.mesh
        self._is_nested = is_nested
        self._shared_seeds: Locals | None = None
        self._draws: dict[object, int] = {}
        self.scope = Scope(resharder)
        self._handlers: dict[Kind, Callable[[Node, Layout, list[Locals]], list[Locals]]] = {
            Kind.BRANCH: self._control_flow,
            Kind.CALLBACK: self._callback,
            Kind.COMPILED_CALL: self._control_flow,
            Kind.CONVERT: lambda node, layout, inputs: inputs,
            Kind.COPY: self._on_each_replica,
            Kind.LOCAL_LOOKUP: functools.partial(local_indexing.look_up, resharder),
            Kind.LOCAL_MEAN: self._local_mean,
            Kind.LOCAL_SCATTER: functools.partial(local_indexing.scatter, resharder),
            Kind.LOOP: self._control_flow,
            Kind.NEW_BATCH: self._new_batch,
            Kind.OBSERVE: self._observe,
            Kind.ONCE: self._once,
            Kind.ON_TOTAL: self._on_total,
            Kind.READ_SUM: self._read_sum,
            Kind.SEED: lambda node, layout, inputs: inputs,
            Kind.SELECT: functools.partial(local_indexing.select, resharder),
            Kind.SHAPE: self._global_shape,
            Kind.SHARED_DRAW: self._shared_draw,
            Kind.WRITE_LOCAL: self._write_local,
        }

    def run(self, block: Block) -> None:
        for node in block.nodes:
            for layout in node.layouts:
                results = self._handlers[node.kind](node, layout, self._inputs(node, layout))
                for index, tensors in enumerate(results):
                    if node.outputs[index].needed:
                        self.scope.define(node.outputs[index], layout.outputs[index], tensors)

    def _inputs(self, node: Node, layout: Layout) -> list[Locals]:
        inputs = []
        for index, value in enumerate(node.inputs):
            if layout.batch is not None and index in layout.local_sizes:
                positions = layout.local_sizes[index]
                inputs.append(self.scope.local_sizes(value, positions, layout.batch))
            elif node.is_estimate:
                inputs.append(self.scope.estimate(value, layout.inputs[index]))
            else:
                inputs.append(self.scope.get(value, layout.inputs[index]))
        return inputs

    def _create(
        self,
        node: Node,
        inputs: Sequence[tf.Tensor],
        attributes: Mapping[str, tf.compat.v1.AttrValue] | None = None,
    ) -> list[tf.Tensor]:
        """Copies a node's operation, which stays on the CPU if the user has put it there."""
        is_pinned = short_name(node.op.device) == "CPU:0" and "CPU" not in self._mesh.devices[0]
        with tf.device("CPU:0") if is_pinned else contextlib.nullcontext():
            return list(create_like(node.op, inputs, attributes or node.attributes).outputs)

    def _copy(self, node: Node, inputs: list[Locals]) -> list[Locals]:
        return _transposed(self._resharder.map(lambda _, *own: self._create(node, own), *inputs))

    def _on_each_replica(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        signature = node.signature
        batch = layout.batch
        if signature is None or batch is None:
            return self._copy(node, inputs)
        if signature.is_random:
            return self._draw(node, inputs)

        resharder = self._resharder
        if not batch.root.is_input and node.op.type in _CHECK_INDICES:
            # If the whole batch is empty, the dummy's indices are invented and may be out of range.
            if isinstance(layout.inputs[1], Sharded):
                inputs[1] = resharder.mask(inputs[1], batch)
        outputs = self._copy(node, inputs)
        if signature.reduction == "Mean" and isinstance(layout.outputs[0], Partial):
            outputs[0] = resharder.map(
                lambda replica, mean: mean * resharder.share(batch, replica, mean.dtype), outputs[0]
            )
            if layout.outputs[0] == SUMMED:
                outputs[0] = local_indexing.mean_terms(resharder, outputs[0], batch)
        if signature.needs_check:
            message = (
                "A reshape with -1 joins parts of different samples. Compute that length from "
                "tf.shape instead. Rows and samples:"
            )
            rows = length_of(outputs[0][0])
            samples = resharder.shards[batch].lengths[resharder.replicas[0]]
            check(rows % samples == 0, message, rows, samples)
        return outputs

    def _draw(self, node: Node, inputs: list[Locals]) -> list[Locals]:
        """Draws each replica's shard of a random tensor from that replica's own stream."""
        if node.op.type.startswith("Stateless"):
            varied: dict[Node, list[Locals]] = {}
            seeds = [self._own_seed(value, varied) for value in node.inputs[1:]]
            return self._copy(node, [inputs[0], *seeds])

        def draw(replica: int, *own: tf.Tensor) -> list[tf.Tensor]:
            seed = node.op.get_attr("seed")
            if seed or node.op.get_attr("seed2"):
                seed = (seed + self._mesh.seed_offset(replica)) % 2**31
            return self._create(node, own, {"seed": tf.compat.v1.AttrValue(i=seed)})

        return _transposed(self._resharder.map(draw, *inputs))

    def _own_seed(self, value: Value, varied: dict[Node, list[Locals]]) -> Locals:
        """Returns a different version of a seed-derived value for each local replica.

        The value is recomputed from its seed, after the replica's offset is added to that seed. A
        constant, or a value that derives from no seed, is returned unchanged.
        """
        source = value.seed_source
        if source is None or value.is_folded:
            return self.scope.get(value, REPLICATED)
        # The source may lie outside of this loop or branch.
        is_visible = all(v.is_folded or self.scope.has(v, REPLICATED) for v in source.inputs)
        if source.kind is Kind.SEED or not is_visible:
            return self._resharder.map(self._with_offset, self.scope.get(value, REPLICATED))
        if source not in varied:
            varied[source] = self._copy(source, [self._own_seed(v, varied) for v in source.inputs])
        return varied[source][source.outputs.index(value)]

    def _with_offset(self, replica: int, seed: tf.Tensor) -> tf.Tensor:
        offset = self._mesh.seed_offset(replica) % 2**31
        return seed + tf.constant([offset, 0] if seed.shape == [2] else offset, seed.dtype)

    def _shared_draw(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        """Draws the same random numbers on all replicas.

        Each step broadcasts one seed, which is cheaper than broadcasting the numbers.
        """
        seeds = {name: node.op.get_attr(name) for name in ("seed", "seed2")}
        if self._shared_seeds is None:
            with on_host():
                limits = {"minval": tf.constant(0, tf.int64), "maxval": 2**62}
                seed = tf.raw_ops.RandomUniformInt(shape=[2], **limits, **seeds)
            self._shared_seeds = self._resharder.broadcast(seed, seed.shape)
        # Operations with equal seeds draw equal numbers, as for flipping an image and its mask.
        key = tuple(seeds.values()) if any(seeds.values()) else node
        stream = self._draws.setdefault(key, len(self._draws))

        def draw(_: int, seed: tf.Tensor, shape: tf.Tensor, *limits: tf.Tensor) -> tf.Tensor:
            function = STATELESS_DRAWS[node.op.type]
            return function(shape, seed + stream, *limits, dtype=node.outputs[0].dtype)

        return [self._resharder.map(draw, self._shared_seeds, *inputs)]

    def _once(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        outputs = self._create(node, [tensors[0] for tensors in inputs])
        results = []
        for value, tensor in zip(node.outputs, outputs, strict=True):
            is_sent = value.needed and not node.is_estimate
            if is_sent and value.dtype not in (tf.resource, tf.variant):
                shape = self._resharder.static_shape(value, REPLICATED, 0)
                results.append(self._resharder.broadcast(tensor, shape))
            else:
                results.append([tensor] * len(self._resharder.replicas))
        return results

    def _global_shape(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        def scaled(sharding: Sharded, replica: int, sizes: tf.Tensor) -> tf.Tensor:
            shards = self._resharder.shards[sharding.batch]
            local = tf.cast(shards.lengths[replica], sizes.dtype)
            result = sizes // local * tf.cast(shards.total, sizes.dtype)
            if node.op.type == "Size":
                return result
            return tf.where(tf.range(tf.size(sizes)) == sharding.axis, result, sizes)

        outputs = self._copy(node, inputs)
        for index, placement in enumerate(layout.inputs):
            if isinstance(placement, Sharded) and node.op.type != "Rank":
                scale = functools.partial(scaled, placement)
                outputs[index] = self._resharder.map(scale, outputs[index])
        return outputs

    def _observe(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        if not is_assertion(node.op):
            if not node.op.type.endswith("Summary"):
                return self._copy(node, inputs)
            if self._resharder.replicas[0] == 0:
                self._create(node, [tensors[0] for tensors in inputs])
            return []
        if node.inputs[0].is_folded and all(node.inputs[0].contents.flat):  # type: ignore[union-attr]
            return [inputs[0]] * len(node.outputs)
        batch = batch_of(layout.inputs[0])
        if batch is not None:  # a dummy sample may be invalid
            counts = self._resharder.shards[batch].counts
            inputs[0] = self._resharder.map(lambda own, ok: ok | (counts[own] == 0), inputs[0])
        return self._copy(node, inputs)

    def _local_mean(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        return [self._resharder.extrapolate(inputs[0], layout.inputs[0])]

    def _new_batch(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        batch = cast(Batch, layout.batch)
        self._resharder.add_batch(batch, batch.size or length_of(inputs[0][0]))
        return []

    def _callback(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        marker = cast(Deferred, marker_of(node.op))
        return marker.callback.run(inputs, layout.inputs, self._resharder)

    def _write_local(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        for value in node.inputs:
            if value.variable is not None:
                value.variable.record_write()
        return self._copy(node, inputs)

    def _read_sum(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        (result,) = node.outputs
        variable = node.inputs[0].variable
        terms = self._copy(node, inputs)
        if variable is None or self._is_nested or REPLICATED not in result.needed:
            return terms
        # The step all-reduces its metrics anyway, so reading the total costs no extra collective.
        total = variable.read_total()
        self.scope.store(result, SUMMED, terms[0])
        self.scope.store(result, REPLICATED, [total] * len(terms[0]))
        return []

    def _on_total(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        """Runs an operation that needs the total of a summed variable, such as a metric's state.

        Every copy of the variable is set to the total first. Afterwards replica 0 keeps the result
        and the other copies are zeroed, so that the copies again sum to the value.
        """
        resharder = self._resharder
        handles = inputs[0]
        variable = cast(Variable, node.inputs[0].variable)

        def read(_: int, handle: tf.Tensor) -> tf.Tensor:
            return tf.raw_ops.ReadVariableOp(resource=handle, dtype=variable.dtype)

        def write(_: int, handle: tf.Tensor, value: tf.Tensor) -> tf.Operation:
            return tf.raw_ops.AssignVariableOp(resource=handle, value=value)

        resharder.map(write, handles, self._mesh.all_reduce([resharder.map(read, handles)])[0])
        outputs = self._write_local(node, layout, inputs)
        resharder.map(write, handles, resharder.to_partial(resharder.map(read, handles), None))
        return outputs

    def _control_flow(self, node: Node, layout: Layout, inputs: list[Locals]) -> list[Locals]:
        """Builds a copy of a loop or branch for each local replica.

        If `node.is_joint` is set, a single loop or branch serves all local replicas instead.
        """
        # Convert captured values outside the loop, so that each is gathered only once.
        for value, placement in node.captured:
            self.scope.get(value, placement)
        build_for = self._loop if node.kind is Kind.LOOP else self._branch
        count = len(self._resharder.replicas)
        groups = [slice(count)] if node.is_joint else [slice(i, i + 1) for i in range(count)]

        results: list[Locals] = [[] for _ in node.outputs]
        for group in groups:
            with tf.device(self._mesh.devices[self._resharder.replicas[group][0]]):
                outputs = build_for(node, [tensors[group] for tensors in inputs], group)
            for result, tensors in zip(results, outputs, strict=True):
                result += tensors
        return results

    def _nested(self, node: Node, group: slice) -> Builder:
        """Returns a builder for a loop body or branch of `node`, for the replicas in `group`."""
        resharder = Resharder(self._mesh, self._resharder.replicas[group], self._resharder.shards)
        inner = Builder(resharder, is_nested=True)
        for value, placement in node.captured:
            inner.scope.store(value, placement, self.scope.get(value, placement)[group])
        return inner

    def _loop(self, node: Node, inputs: list[Locals], group: slice) -> list[Locals]:
        condition, body = node.blocks
        replicas = self._resharder.replicas[group]
        invariants = []
        for value in body.inputs:
            shape_on = functools.partial(self._resharder.static_shape, value, value.placement)
            invariants.append([shape_on(replica) for replica in replicas])

        def with_invariants(variables: list[Locals]) -> list[Locals]:
            tf.nest.map_structure(lambda t, shape: t.set_shape(shape), variables, invariants)
            return variables

        def run(block: Block, variables: list[Locals]) -> Scope:
            inner = self._nested(node, group)
            for value, tensors in zip(block.inputs, variables, strict=True):
                inner.scope.define(value, value.placement, list(tensors))
            inner.run(block)
            return inner.scope

        def proceeds(variables: list[Locals]) -> tf.Tensor:
            return run(condition, variables).get(condition.outputs[0], REPLICATED)[0]

        def iterate(variables: list[Locals]) -> list[list[Locals]]:
            scope = run(body, variables)
            return [with_invariants(list(map(scope.get, body.outputs, node.layouts[0].outputs)))]

        parallel = 1 if node.communicates else node.op.get_attr("parallel_iterations")
        return tf.while_loop(proceeds, iterate, [with_invariants(inputs)], [invariants], parallel)[
            0
        ]

    def _branch(self, node: Node, inputs: list[Locals], group: slice) -> list[Locals]:
        def run(block: Block) -> tuple[tf.Tensor, list[Locals]]:
            inner = self._nested(node, group)
            inner.run(block)
            outputs = []
            for value, result in zip(block.outputs, node.outputs, strict=True):
                outputs.append(inner.scope.get(value, result.placement) if result.needed else [])
            return tf.zeros([]), outputs  # a branch must return something

        branches = [functools.partial(run, block) for block in node.blocks]
        if node.kind is Kind.COMPILED_CALL:
            if node.is_joint:  # XLA cannot compile a collective
                return branches[0]()[1]
            compiled = tf.function(branches[0], jit_compile=True, autograph=False)
            return compiled.get_concrete_function()()[1]

        selector = self._agreed(inputs[0]) if node.communicates else inputs[0][0]
        if node.op.type.endswith("Case"):
            return tf.switch_case(selector, branches)[1]
        return tf.cond(selector, *branches)[1]

    def _agreed(self, selectors: Locals) -> tf.Tensor:
        """Returns a branch selector, after asserting that it is equal on all ranks.

        Ranks that took different branches would wait forever in each other's collectives.
        """

        def moments(_: int, selector: tf.Tensor) -> tf.Tensor:
            number = tf.cast(tf.reshape(selector, []), tf.float32)
            return tf.stack([1.0, number, number**2])

        ((totals, *_),) = self._mesh.all_reduce([self._resharder.map(moments, selectors)])
        message = (
            "All ranks must take the same branch of a tf.cond that applies gradients or "
            "communicates, so its predicate must not depend on the rank. Received on this rank:"
        )
        with outside_xla():
            # All selectors are equal exactly if their variance is zero: n * sum(x^2) == sum(x)^2.
            count, total, squares = (totals[index] for index in range(3))
            is_unanimous = count * squares == total * total
            assertion = tf.raw_ops.Assert(condition=is_unanimous, data=[message, selectors[0]])
            with tf.control_dependencies([assertion]):
                return tf.identity(selectors[0])


def _transposed(by_replica: Sequence[Sequence[tf.Tensor]]) -> list[Locals]:
    return [list(tensors) for tensors in zip(*by_replica, strict=True)]
