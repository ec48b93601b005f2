"""Rewrites a traced step into a function that calls its compiled segments."""

import hashlib
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import tensorflow as tf
from tensorflow.core.framework.function_pb2 import FunctionDef

from tfdist.xla.control_edges import relay_control_edges
from tfdist.xla.fallback import can_guard, guard, merged_result, MUST_COMPILE
from tfdist.xla.host_scalars import is_only_a_factor, receiving_nodes, sending_nodes
from tfdist.xla.placement import Placed, PlacedGraph
from tfdist.xla.screening import unverified_operation
from tfdist.xla.segments import controls_of, find_segments, inputs_of, Segment, unique

SEGMENT = "tfdist_segment"
LEADING_SEGMENT = "tfdist_segment_leading"
"""The name prefixes of compiled functions.

A segment is leading if the step has changed nothing before it. If such a segment fails to compile,
the step can be repeated.
"""


class _Call(NamedTuple):
    """The call of a segment.

    Attributes:
        own: The operations that belong to the segment.
        operations: The operations of earlier segments that it recomputes, followed by `own`.
        kind: `SEGMENT` or `LEADING_SEGMENT`.
        needs_guard: Whether the compiler may fail on it, and no caller would recover from that.
    """

    own: Segment
    operations: Segment
    kind: str
    needs_guard: bool


def rewrite(
    graph: PlacedGraph,
    functions: dict[str, FunctionDef],
    *,
    compiles: bool = True,
    leads: bool = True,
    guarded_kinds: Collection[str] = (),
) -> FunctionDef:
    """Returns a function that is equivalent to a graph, and runs it as compiled segments.

    That function and the functions that it calls are added to `functions`. Segments of the
    `guarded_kinds`, which are `SEGMENT` or `LEADING_SEGMENT`, run uncompiled if the compiler fails
    on them.
    """
    pairs = find_segments(graph) if compiles else []
    late = _after_segments(graph, [own for own, _ in pairs]) if leads else set(graph.operations)
    segments = []
    for own_operations, repeated in pairs:
        operations = repeated + own_operations
        kind = SEGMENT if any(placed.op in late for placed in own_operations) else LEADING_SEGMENT
        needs_guard = kind in guarded_kinds and unverified_operation(operations) is not None
        segments.append(_Call(own_operations, operations, kind, needs_guard))

    inside = {placed.op for segment in segments for placed in segment.own}
    rest = [
        placed
        for placed in graph.operations.values()
        if placed.op not in inside and placed.op.type != "Const"
    ]
    for placed in rest:
        if placed.is_cut or (placed.bodies and MUST_COMPILE not in placed.node.attr):
            _rewrite_bodies(
                placed,
                functions,
                compiles=compiles and placed.is_cut,
                leads=placed.op not in late,
                guarded_kinds=guarded_kinds,
            )
    outputs = graph.graph.outputs
    effects = set(graph.graph.control_outputs)
    outer = _Function(graph, graph.graph.inputs, rest)
    used = [*outputs, *(tensor for placed in rest for tensor in placed.op.inputs)]
    used += [tensor for segment in segments for tensor in inputs_of(segment.operations)]
    on_host = {placed.op for placed in rest}
    calls = []
    for number, segment in enumerate(segments):
        own = {placed.op for placed in segment.own}
        inputs = inputs_of(segment.operations)
        results = unique(tensor for tensor in used if tensor.op in own)
        is_guarded = segment.needs_guard and can_guard(inputs, results)
        counts = [] if is_guarded else _host_counts(inputs, segment.operations, on_host)
        function = _Function(graph, inputs, segment.operations, counts).build(
            results, [op for op in effects if op in own], functions, segment.kind
        )
        name = f"segment_{number}"
        outer.names.update(dict.fromkeys(own, name))
        for index, tensor in enumerate(results):
            reference = merged_result(name, index) if is_guarded else f"{name}:output:{index}"
            outer.tensors[tensor.name] = reference
        calls.append((name, function, inputs, counts, segment.operations, is_guarded))

    for name, function, inputs, counts, operations, is_guarded in calls:
        call = outer.call_node(name, function, inputs, operations)
        for index in counts:
            nodes, call.input[index] = sending_nodes(
                f"{name}/count_{index}", call.input[index], call.device
            )
            outer.add_nodes(nodes)
        outer.add_nodes(guard(call, inputs, functions) if is_guarded else [call])
    for wait in graph.final_waits:
        # TensorFlow would join the effects again, by an edge that makes the host wait for the GPU.
        effects = effects.difference(wait.control_inputs) | {wait}
    return outer.build(outputs, effects, functions, "tfdist_step")


def _host_counts(
    inputs: Sequence[tf.Tensor], segment: Segment, on_host: Collection[tf.Operation]
) -> list[int]:
    """Returns the indices of the inputs that `host_scalars` can pass to a segment.

    An int32 result of any operation outside of XLA is in host memory.
    """
    if "GPU" not in str(segment[0].device):
        return []
    operations = {placed.op for placed in segment}
    return [
        index
        for index, tensor in enumerate(inputs)
        if tensor.dtype == tf.int32
        and tensor.shape.rank == 0
        and tensor.op in on_host
        and is_only_a_factor(tensor, operations)
    ]


def _after_segments(graph: PlacedGraph, segments: list[Segment]) -> set[tf.Operation]:
    """Returns the operations that wait for an earlier segment, or for a call that has segments.

    Segments without stateful operations do not count, since they can be run again.
    """
    owner: dict[tf.Operation, object] = {
        op: op for op, placed in graph.operations.items() if placed.is_cut
    }
    for number, segment in enumerate(segments):
        # A segment without variables only prepares the batch, and can be run again.
        if any(placed.op._is_stateful for placed in segment):
            owner.update((placed.op, number) for placed in segment)
    late: set[tf.Operation] = set()
    for op in graph.operations:
        sources = [*(tensor.op for tensor in op.inputs), *controls_of(op)]
        if op.type != "Const" and any(
            source in late or (source in owner and owner[source] != owner.get(op))
            for source in sources
        ):
            late.add(op)
    return late


def _rewrite_bodies(
    placed: Placed,
    functions: dict[str, FunctionDef],
    *,
    compiles: bool,
    leads: bool,
    guarded_kinds: Collection[str],
) -> None:
    leads = leads and "Call" in placed.op.type  # a loop may have run before
    names = {
        name: rewrite(
            body, functions, compiles=compiles, leads=leads, guarded_kinds=guarded_kinds
        ).signature.name
        for name, body in placed.bodies.items()
    }
    for value in placed.node.attr.values():
        callees = [value.func] if value.HasField("func") else value.list.func
        for function in callees:
            function.name = names[function.name]
    placed.node.attr.pop(MUST_COMPILE, None)
    if "Call" not in placed.op.type:
        # Control flow is lowered as outside of XLA's context, or it would run on one device.
        placed.node.attr["_lower_using_switch_merge"].b = True


class _Function:
    """Builds a `FunctionDef` from some operations of a graph.

    Nodes are numbered, and the function is named by a hash of its content. So when a step is
    retraced, a segment that has not changed is not compiled again.

    Attributes:
        names: The node that runs each operation.
        tensors: How nodes refer to each tensor, by its name in the graph.
    """

    def __init__(
        self,
        graph: PlacedGraph,
        inputs: Sequence[tf.Tensor],
        operations: Sequence[Placed],
        counts: Iterable[int] = (),
    ) -> None:
        self._graph = graph
        self._definition = FunctionDef()
        self._operations: list[Placed] = []
        self.names: dict[tf.Operation, str] = {}
        self.tensors: dict[str, str] = {}
        for index, tensor in enumerate(inputs):  # no underscore, which the name of every node has
            self._definition.signature.input_arg.add(
                name=f"input{index}", type=tensor.dtype.as_datatype_enum
            )
            self.tensors[tensor.name] = f"input{index}"
        for index in counts:
            self._definition.signature.input_arg[index].type = tf.int64.as_datatype_enum
            nodes, reference = receiving_nodes(f"host/count_{index}", f"input{index}")
            self.add_nodes(nodes)
            self.tensors[inputs[index].name] = reference
        for placed in operations:
            self._declare(placed)

    def _declare(self, placed: Placed) -> None:
        last = placed.op.name.rpartition("/")[2]
        number = len(self._operations)
        # Horovod matches by the last part of a name, and the ranks' graphs may differ in their
        # number of operations.
        if placed.op.type.startswith("Horovod"):
            name = f"message_{number}/{last}"
        else:
            name = f"{last.rstrip('_0123456789')}_{number}"
        self.names[placed.op] = name
        self._operations.append(placed)
        references = []
        for output in placed.op.op_def.output_arg:
            count = placed.node.attr[output.number_attr].i if output.number_attr else 1
            if output.type_list_attr:
                count = len(placed.node.attr[output.type_list_attr].list.type)
            references += [f"{name}:{output.name}:{index}" for index in range(count)]
        self.tensors.update(
            zip((tensor.name for tensor in placed.op.outputs), references, strict=True)
        )

    def _refer_to(self, tensor: tf.Tensor) -> str:
        if tensor.name not in self.tensors:
            self._declare(self._graph.operations[tensor.op])  # a constant
        return self.tensors[tensor.name]

    def _wait_for(self, operations: Iterable[tf.Operation]) -> list[str]:
        return sorted({f"^{self.names[op]}" for op in operations if op in self.names})

    def add_nodes(self, nodes: Iterable[tf.compat.v1.NodeDef]) -> None:
        """Adds helper nodes, which do not correspond to operations of the traced graph."""
        self._definition.node_def.extend(nodes)

    def call_node(
        self, name: str, function: FunctionDef, inputs: Sequence[tf.Tensor], segment: Segment
    ) -> tf.compat.v1.NodeDef:
        """Returns a node that calls a compiled segment."""
        node = tf.compat.v1.NodeDef(
            name=name, op="StatefulPartitionedCall", device=f"/device:{segment[0].device}"
        )
        controls = self._wait_for(op for placed in segment for op in controls_of(placed.op))
        node.input.extend(
            [
                *map(self._refer_to, inputs),
                *(control for control in controls if control != f"^{name}"),
            ]
        )
        node.attr["f"].func.name = function.signature.name
        node.attr[MUST_COMPILE].b = True
        node.attr["Tin"].list.type.extend(arg.type for arg in function.signature.input_arg)
        node.attr["Tout"].list.type.extend(arg.type for arg in function.signature.output_arg)
        for attribute in ("config", "config_proto", "executor_type"):
            node.attr[attribute].s = b""
        return node

    def build(
        self,
        outputs: Sequence[tf.Tensor],
        effects: Iterable[tf.Operation],
        functions: dict[str, FunctionDef],
        kind: str,
    ) -> FunctionDef:
        """Finishes the function, and adds it to `functions`."""
        definition = self._definition
        signature = self._definition.signature
        compiles = kind.startswith(SEGMENT)
        for index, tensor in enumerate(outputs):
            signature.output_arg.add(name=f"output_{index}", type=tensor.dtype.as_datatype_enum)
            definition.ret[f"output_{index}"] = self._refer_to(tensor)
        for placed in self._operations:  # grows by the constants
            node = definition.node_def.add()
            node.CopyFrom(placed.node)
            node.name = self.names[placed.op]
            if compiles:
                node.device = ""
            controls = [] if node.op == "Const" else self._wait_for(controls_of(placed.op))
            node.input[:] = [*map(self._refer_to, placed.op.inputs), *controls]
            # These attributes refer to other nodes, or differ between traces.
            for name in ("_class", "_gradient_op_type"):
                node.attr.pop(name, None)

        waited_for = set(effects)
        if compiles:
            for placed in self._graph.operations.values():
                waited_for.update(placed.op.control_inputs)
        names = {self.names[op] for op in waited_for if op in self.names and op.type != "Const"}
        for name in sorted(names):
            signature.control_output.append(f"effect_{len(signature.control_output)}")
            definition.control_ret[signature.control_output[-1]] = name
        signature.is_stateful = True
        if compiles:
            definition.attr[MUST_COMPILE].b = True
            definition.attr["_noinline"].b = True
        else:
            relay_control_edges(definition)
        digest = hashlib.sha256(definition.SerializeToString(deterministic=True)).hexdigest()[:16]
        signature.name = f"{kind}_{digest}"
        return functions.setdefault(signature.name, definition)
