"""Propagates placements through a traced graph, from its inputs to its outputs.

A placement says how a tensor is divided among the replicas, and an operation's layout gives the
placements of its inputs and outputs. This is the partitioner's first pass. Each operation starts
with the replicated layout, which is always correct, and gets a cheaper layout where a rule allows
one.
"""

import contextlib
from collections.abc import Sequence

import tensorflow as tf

from tfdist.graph.markers import Marker, marker_of
from tfdist.graph.op_types import (
    ASSIGNMENTS,
    BRANCHES,
    CONTROL_FLOW,
    IDENTITIES,
    LOOPS,
)
from tfdist.graph.traversal import called_graphs, in_order
from tfdist.spmd import effects, layouts, positions
from tfdist.spmd.containers import place_container
from tfdist.spmd.joins import are_alike, join
from tfdist.spmd.markers import Deferred, LocalMean, Replicated, SameSharding, Seed
from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.placement import (
    Batch,
    is_sum,
    Multiple,
    NotPartitionableError,
    Partial,
    PER_REPLICA,
    REPLICATED,
    Sharded,
    SUMMED,
)
from tfdist.spmd.program import batch_of, Block, Kind, Node, static_shape, Value, Variable
from tfdist.spmd.rules import RULES
from tfdist.spmd.shape_arithmetic import evaluate
from tfdist.spmd.signature import Layout, Signature

_SHAPE_CHECKS = ("EnsureShape", "PlaceholderWithDefault")
_MAY_GROW = frozenset(("ConcatV2", "Pack", "Pad", "Reshape", "StridedSliceGrad", "Sum"))
_MAX_ROUNDS = 12


class Propagation:
    """Turns graphs into blocks of nodes, each with a layout.

    Args:
        batches: The batches of the inputs.
        uses_rules: False to run everything replicated.
        shards_selections: Whether the rows that a mask selects may stay on their replicas.
        has_gathered_inputs: Whether ragged or sparse inputs were gathered before the graph.

    Attributes:
        batches: The batches of the inputs, and any that the pass has created since.
        rules: The operation types whose rules were applied.
        graphs: All graphs that were visited.
    """

    def __init__(
        self,
        batches: Sequence[Batch],
        *,
        uses_rules: bool = True,
        shards_selections: bool = False,
        has_gathered_inputs: bool = False,
    ) -> None:
        self._has_gathered_inputs = has_gathered_inputs
        self._shards_selections = shards_selections
        self._has_selections = False
        self._uses_rules = uses_rules
        self.batches = list(batches)
        self.rules: set[str] = set()
        self.graphs: dict[tf.Graph, list[tf.Operation]] = {}
        self._nodes: list[Node] = []
        self._depth = 0
        self._in_branch = False
        self._in_logged_call = False
        self._logged_only: set[tf.Operation] = set()
        self._local_means: set[LocalMean] = set()
        self._shardings: dict[SameSharding, Value] = {}
        self._per_replica_variables: set[Variable] = set()

    def block(self, graph: tf.Graph, inputs: Sequence[Value]) -> Block:
        """Propagates through a function graph, given a value for each of its inputs."""
        outer = self._nodes
        self._nodes = []
        self._depth += 1
        block = Block(list(inputs), self._nodes, self._inline(graph, inputs))
        self._depth -= 1
        self._nodes = outer
        return block

    def block_of_operation(self, op: tf.Operation, inputs: Sequence[Value]) -> Block:
        """Propagates through one operation and the graphs that it calls."""
        self._nodes = []
        self._depth = 1
        return Block(list(inputs), self._nodes, self._visit(op, list(inputs)))

    def _inline(self, graph: tf.Graph, inputs: Sequence[Value]) -> list[Value]:
        values = self._visit_graph(graph, inputs)
        return [values[id(tensor)] for tensor in graph.outputs]

    def values_of(self, graph: tf.Graph, inputs: Sequence[Value]) -> dict[int, Value]:
        """Propagates through a graph; returns the `Value` of each tensor, by the tensor's `id`."""
        self._nodes = []
        self._depth = 1
        return self._visit_graph(graph, inputs)

    def _visit_graph(self, graph: tf.Graph, inputs: Sequence[Value]) -> dict[int, Value]:
        if graph not in self.graphs:
            self.graphs[graph] = in_order(graph)
            self._logged_only |= effects.logged_only(graph, self.graphs[graph])
        values = {id(tensor): value for tensor, value in zip(graph.inputs, inputs, strict=True)}
        for op in self.graphs[graph]:
            outputs = self._visit(op, [values[id(tensor)] for tensor in op.inputs])
            values.update(zip(map(id, op.outputs), outputs, strict=False))
        return values

    def _visit(self, op: tf.Operation, inputs: list[Value]) -> list[Value]:
        kind = op.type
        marker = marker_of(op) if kind == "IdentityN" else None
        if marker is not None:
            return self._marked(op, inputs, marker)
        if kind in IDENTITIES or (kind in _SHAPE_CHECKS and inputs[0].placement != REPLICATED):
            if self._depth == 1:  # within a branch, a shape may hold for that branch only
                for value, tensor in zip(inputs, op.outputs, strict=True):
                    value.refine(static_shape(tensor))
            return inputs
        # Functions of TensorFlow 1 have no graph to look into.
        if kind in CONTROL_FLOW and all(called_graphs(op)) and not effects.is_assertion(op):
            was_logged = self._in_logged_call
            self._in_logged_call = was_logged or op in self._logged_only
            results = self._control_flow(op, inputs)
            self._in_logged_call = was_logged
            return results

        outputs = [Value.of(tensor) for tensor in op.outputs]
        node = Node(op, inputs, outputs, [layouts.replicated_layout(inputs, outputs)])
        node.is_estimate = self._in_logged_call or op in self._logged_only
        may_index = self._uses_rules and self._depth == 1
        if may_index and kind == "Where" and self._shards_selections:
            earlier = positions.select(node, self._nodes, self.batches)
            if earlier is not None:
                return earlier
        if node.kind is Kind.SELECT:
            self._has_selections = True
        elif not (may_index and positions.place_indexing(node)):
            self._place(node)
        self._add(node)
        if may_index and self._has_gathered_inputs and _makes_rows_dense(node):
            self._divide_first_axis(op, outputs[0])
        positions.track(node)
        if all(value.placement == REPLICATED for value in outputs):
            evaluate(Operands(op, inputs), outputs)
        return outputs

    def _add(self, node: Node) -> None:
        (layout,) = node.layouts
        for value, placement in zip(node.inputs, layout.inputs, strict=True):
            if isinstance(value.placement, Partial) and not isinstance(placement, Partial):
                value.is_reduced = value.is_reduced or not node.is_estimate

        is_random = effects.is_random(node.op.type)
        is_data = is_random or node.kind is Kind.ONCE or any(value.is_data for value in node.inputs)
        has_seed = node.kind is Kind.COPY and any(value.seed_source for value in node.inputs)
        is_seed = has_seed and (not is_random or "KeyCounter" in node.op.type)
        for value, placement in zip(node.outputs, layout.outputs, strict=True):
            layouts.set_placement(value, placement)
            if is_data and node.kind is not Kind.SHAPE:
                value.is_data = True
            if (is_seed and placement == REPLICATED) or node.kind is Kind.SEED:
                value.seed_source = node
        if self._has_selections and not node.is_estimate:  # one rank alone may be logging
            positions.check_selections(node)
        self._nodes.append(node)

    def _place(self, node: Node) -> None:
        """Replaces a node's replicated layout by a cheaper one, where that is provably correct."""
        op = node.op
        kind = op.type
        layout = node.layouts[0]
        as_they_are = [value.placement for value in node.inputs]
        if kind in ("Rank", "Shape", "ShapeN", "Size"):
            node.kind = Kind.SHAPE
            layout.inputs = as_they_are
        elif kind in ("OnesLike", "ZerosLike") and isinstance(as_they_are[0], Partial):
            layout.inputs = as_they_are
            node.outputs[0].refine(node.inputs[0].shape)
        elif kind == "StridedSlice" and effects.only_orders(op):
            layout.inputs[0] = as_they_are[0]
        elif kind in _SHAPE_CHECKS:
            node.outputs[0].refine(node.inputs[0].shape)
        elif kind == "FakeParam":
            node.outputs[0].is_unused = True
        elif effects.is_logging(op) or effects.is_assertion(op):
            self._place_observer(node)
        elif any(value.variable and value.variable.is_summed for value in node.inputs):
            self._place_on_sum(node)
        else:
            if all(value.dtype != tf.variant for value in (*node.inputs, *node.outputs)):
                self._apply_rule(node)
            elif self._uses_rules:
                place_container(node, self.batches)
            self._place_state(node)

    def _apply_rule(self, node: Node) -> None:
        kind = node.op.type
        rule = RULES.get(kind) if self._uses_rules else None
        layout = None
        if rule is not None:
            with contextlib.suppress(UnknownError):
                node.signature = rule.signature(Operands(node.op, node.inputs))
            signature = node.signature
            if signature is not None:
                layouts.infer_shapes(signature, node.inputs, node.outputs)
                layout = layouts.sharded_layout(
                    signature, node.inputs, always_runs=not self._in_branch
                )
                if signature.keeps_dims:
                    node.attributes = {"keep_dims": tf.compat.v1.AttrValue(b=True)}

            is_costly = signature is not None and signature.is_costly
            is_rounded = kind == "Mean" and not node.outputs[0].dtype.is_floating
            if layout is None and not is_rounded and not node.is_estimate:
                may_grow = is_costly or kind in _MAY_GROW or kind == "UnsortedSegmentSum"
                layout = layouts.linear_layout(
                    rule.linear, node.inputs, node.outputs, may_grow=may_grow
                )
                if layout is not None and len(node.outputs) == 1:
                    node.outputs[0].linear_source = node
            if layout is None and signature is not None and is_costly and not node.is_estimate:
                layout = self._shard_again(node, signature)

        if layout is not None:
            node.layouts = [layout]
            if kind == "Mean" and layout.batch and layout.batch.is_selection:
                if is_sum(layout.outputs[0]):
                    layout.outputs = [SUMMED]  # so that the mean of no rows can be NaN
        if layout is not None or (rule and any(value.has_batch_axis for value in node.outputs)):
            self.rules.add(kind)
        if all(not isinstance(value.placement, Sharded) for value in node.inputs) or layout:
            layouts.keep_per_replica(node.layouts[0], node.inputs)

    def _shard_again(self, node: Node, signature: Signature) -> Layout | None:
        """Returns a layout that shards a costly operation whose inputs are replicated.

        Inputs are replicated after a gather, for example. Returns None if no axis can be sharded.
        """
        data = [index for index, value in enumerate(node.inputs) if value.is_data]
        has_batch = any(value.has_batch_axis for value in node.inputs)
        if not has_batch and len(data) == 1 and self._depth == 1:
            label = signature.label_of(data[0], 0)
            is_whole = node.inputs[data[0]].placement == REPLICATED
            if is_whole and label is not None and label in signature.outputs[0][:1]:
                self._divide_first_axis(node.op, node.inputs[data[0]])
                layouts.infer_shapes(signature, node.inputs, node.outputs)

        for index, value in enumerate(node.inputs):
            for axis, dim in enumerate(value.shape or ()):
                label = signature.label_of(index, axis)
                if isinstance(dim, Multiple) and label is not None:
                    return signature.along(label, dim.batch, 1, len(node.inputs))
        return None

    def _divide_first_axis(self, op: tf.Operation, value: Value) -> None:
        """Declares the first axis of an unsharded value to be a batch, so that it can be sharded.

        That is correct even if the axis holds no samples, since any axis can be divided.
        """
        if not value.shape or value.shape[0] in (0, 1):
            return
        size = value.shape[0] if isinstance(value.shape[0], int) else None
        batch = next((batch for batch in self.batches if size and batch.size == size), None)
        if batch is None:
            number = max((batch.number for batch in self.batches), default=0) + 1
            batch = Batch(number, size, is_input=False)
            self.batches.append(batch)
            inputs = [] if size else [value]
            layout = Layout([value.placement] * len(inputs), [], batch)
            node = Node(op, inputs, [], [layout], Kind.NEW_BATCH, has_effect=True)
            # A batch of static size is declared first, so that earlier operations can run on its
            # shards too.
            self._nodes.insert(0 if size else len(self._nodes), node)
        value.shape = (Multiple(batch), *value.shape[1:])

    def _place_observer(self, node: Node) -> None:
        node.kind = Kind.OBSERVE
        node.has_effect = True
        layout = node.layouts[0]
        layout.inputs = [value.placement for value in node.inputs]
        if effects.is_logging(node.op):
            layout.inputs = [p if isinstance(p, Sharded) else REPLICATED for p in layout.inputs]
        else:
            # A condition holds for all samples if it holds for each replica's samples, so an `All`
            # needs no reduction.
            condition = layout.inputs[0]
            if not (isinstance(condition, Partial) and condition.reduction == "All"):
                layout.inputs[0] = REPLICATED

    def _place_on_sum(self, node: Node) -> None:
        """Places an operation on a summed variable, such as a metric's state.

        Each replica's copy of such a variable is one term of its value.
        """
        if node.op.type == "ReadVariableOp":
            node.kind = Kind.READ_SUM
            node.layouts[0].outputs = [SUMMED]
            # The step all-reduces the variable anyway, so use that total. Computing on the partial
            # sums would need a second all-reduce for the result.
            node.outputs[0].is_reduced = self._depth == 1 and not effects.is_assigned(node.op)
        elif node.op.type in ASSIGNMENTS:
            node.kind = Kind.WRITE_LOCAL
            node.layouts[0].inputs[1] = SUMMED
        else:
            node.kind = Kind.ON_TOTAL
        node.has_effect = effects.is_stateful(node.op)

    def _place_state(self, node: Node) -> None:
        """Decides whether an operation with a side effect runs on each replica or once per rank.

        A write to a variable of which each replica has a copy runs on each replica. Any other
        stateful operation runs once per rank.
        """
        layout = node.layouts[0]
        handles = [value for value in node.inputs if value.dtype == tf.resource]
        variables = [handle.variable for handle in handles if handle.variable is not None]
        if not effects.is_stateful(node.op):
            node.has_effect = node.op.type.startswith("CheckNumerics")
            if node.op.type == "ReadVariableOp" and self._per_replica_variables & set(variables):
                layout.outputs = [PER_REPLICA]
            return

        node.has_effect = bool(handles) or not effects.is_random(node.op.type)
        if not variables or len(variables) < len(handles):
            node.kind = Kind.ONCE
            node.layouts = [layouts.replicated_layout(node.inputs, node.outputs)]
        elif PER_REPLICA in layout.inputs:
            node.kind = Kind.WRITE_LOCAL
            self._per_replica_variables.update(variables)

    def _marked(self, op: tf.Operation, inputs: list[Value], marker: Marker) -> list[Value]:
        if isinstance(marker, Deferred):
            inputs = inputs[: marker.num_inputs]
            outputs = [Value.of(tensor) for tensor in op.outputs[marker.num_inputs :]]
            layout = marker.callback.layout(inputs, outputs)
            self._add(
                Node(
                    op,
                    inputs,
                    outputs,
                    [layout],
                    Kind.CALLBACK,
                    has_effect=marker.callback.has_effect,
                )
            )
            return inputs + outputs

        (value,) = inputs
        outputs = [Value(value.dtype, value.shape)]
        if isinstance(marker, Seed):
            self._add(Node(op, inputs, outputs, [Layout([REPLICATED], [REPLICATED])], Kind.SEED))
            return outputs

        if isinstance(marker, Replicated):
            self._add(Node(op, inputs, outputs, [Layout([REPLICATED], [REPLICATED])], Kind.CONVERT))
            return outputs

        if isinstance(marker, SameSharding):
            if marker.forward is None:
                self._shardings[marker] = value
            like = self._shardings.get(marker.forward or marker, value)
            if like.placement == value.placement or not isinstance(like.placement, Sharded):
                return inputs
            value.refine(like.shape)
            outputs[0].refine(like.shape)
            layout = Layout([like.placement], [like.placement])
            self._add(Node(op, inputs, outputs, [layout], Kind.CONVERT))
            return outputs

        if not isinstance(marker, LocalMean):  # it is meant for another rewrite
            return inputs
        batch = batch_of(value.placement) if is_sum(value.placement) else None
        if marker.forward is None and batch is not None:
            self._local_means.add(marker)
        if (marker.forward or marker) not in self._local_means:
            return inputs  # each replica has all samples
        if batch is None:
            raise NotPartitionableError("it gathers within a per-replica batch normalization")
        layout = Layout([value.placement], [PER_REPLICA], batch)
        self._add(Node(op, inputs, outputs, [layout], Kind.LOCAL_MEAN))
        return outputs

    def _control_flow(self, op: tf.Operation, inputs: list[Value]) -> list[Value]:
        if op.type in LOOPS:
            return self._loop(op, inputs)
        if op.type in BRANCHES:
            return self._with_blocks(op, inputs[:1], inputs[1:], Kind.BRANCH)
        if op.node_def.attr["_XlaMustCompile"].b:
            return self._with_blocks(op, [], inputs, Kind.COMPILED_CALL)
        return self._inline(called_graphs(op)[0], inputs)

    def _with_blocks(
        self, op: tf.Operation, predicate: list[Value], arguments: list[Value], kind: Kind
    ) -> list[Value]:
        """Places a conditional or a compiled call.

        A conditional's predicate is replicated, so that all replicas take the same branch.
        """
        graphs = called_graphs(op)
        choice = predicate[0].contents if op.type.endswith("If") else None
        if choice is not None and choice.ndim == 0 and isinstance(choice.item(), int):
            # The other branch may be invalid for these shapes, as after a test of the rank.
            return self._inline(graphs[0 if choice.item() else 1], arguments)

        was_in_branch = self._in_branch
        self._in_branch = was_in_branch or bool(predicate)
        blocks = [self.block(graph, arguments) for graph in graphs]
        self._in_branch = was_in_branch
        columns = zip(*(block.outputs for block in blocks), strict=True)
        outputs = [join(values) for values in columns]
        for value, tensor in zip(outputs, op.outputs, strict=True):
            value.refine(static_shape(tensor))
        layout = Layout([REPLICATED] * len(predicate), [value.placement for value in outputs])
        node = Node(op, predicate, outputs, [layout], kind, blocks=blocks)
        node.has_effect = _have_effect(blocks)
        node.is_estimate = self._in_logged_call
        self._add(node)
        return outputs

    def _loop(self, op: tf.Operation, inputs: list[Value]) -> list[Value]:
        """Places a loop, by propagating through its body until the placements stop changing."""
        condition_graph, body_graph = called_graphs(op)
        varying = [index for index in range(len(inputs)) if not _is_invariant(body_graph, index)]
        initial = [inputs[index] for index in varying]

        def with_invariants(values: Sequence[Value]) -> list[Value]:
            replaced = dict(zip(varying, values, strict=True))
            return [replaced.get(index, value) for index, value in enumerate(inputs)]

        carried = [_loop_variable(value) for value in initial]
        for number in range(_MAX_ROUNDS):
            body = self.block(body_graph, with_invariants(carried))
            body = Block(carried, body.nodes, [body.outputs[index] for index in varying])
            following = list(map(_loop_variable, initial, body.outputs))
            pairs = zip(carried, following, strict=True)
            changed = [old for old, new in pairs if not are_alike(old, new)]
            if not changed:
                break
            carried = following
            if number < _MAX_ROUNDS // 3 and any(value.dtype != tf.variant for value in changed):
                # A list keeps the placement of its first write, so reset lists until the placements
                # of the tensors are stable.
                for value, start in zip(carried, initial, strict=True):
                    value.element = start.element
        else:
            raise NotPartitionableError("the batch axis of a loop variable changes")

        arguments = [value.copy() for value in carried]
        condition = self.block(condition_graph, with_invariants(arguments))
        condition.inputs = arguments
        outputs = [value.copy() for value in carried]
        for value, index in zip(outputs, varying, strict=True):
            value.refine(static_shape(op.outputs[index]))
        placements = [value.placement for value in carried]
        node = Node(op, initial, outputs, [Layout(placements, placements)], Kind.LOOP)
        node.blocks = [condition, body]
        node.has_effect = _have_effect(node.blocks)
        self._add(node)
        return with_invariants(outputs)


def _makes_rows_dense(node: Node) -> bool:
    """Returns whether a node of the forward pass pads or pools ragged or sparse rows.

    Its result has one row per sample, and should be sharded at once. By the next costly operation
    it may be flattened, and the samples could no longer be found.
    """
    op = node.op
    is_pooling = op.type.startswith("UnsortedSegment") and "RaggedReduce" in op.name
    if not is_pooling and op.type not in ("RaggedTensorToTensor", "SparseToDense"):
        return False
    (rows,) = node.outputs
    if node.is_estimate or "gradient" in op.name or rows.has_batch_axis:
        return False
    return rows.is_data and (rows.placement == REPLICATED or is_sum(rows.placement))


def _loop_variable(*values: Value) -> Value:
    joined = join(values)
    joined.contents = None
    return joined


def _is_invariant(body: tf.Graph, index: int) -> bool:
    tensor = body.outputs[index]
    while tensor.op.type == "Identity":
        tensor = tensor.op.inputs[0]
    return tensor is body.inputs[index]


def _have_effect(blocks: Sequence[Block]) -> bool:
    return any(node.has_effect for block in blocks for node in block.nodes)
