"""Rewrites a traced step into a function that calls its compiled segments."""

import hashlib
from collections.abc import Collection, Iterable, Sequence

import tensorflow as tf
from tensorflow.core.framework.function_pb2 import FunctionDef

from tfdist.plans.segments import Node, plan_segments
from tfdist.xla.control_edges import relay_control_edges
from tfdist.xla.fallback import can_guard, guard, merged_result, MUST_COMPILE
from tfdist.xla.placement import Placed, PlacedGraph
from tfdist.xla.scopes import Outside
from tfdist.xla.screening import doubtful_operation

_MIN_OPERATIONS = 12
"""A segment with fewer, all on scalars and vectors, takes longer to launch than to run as it is."""
_MIN_REPEATED_SLICES = 64
"""Fewer add under two seconds of compilation, and a small step is faster with fewer inputs."""
_ALIGNMENT_BYTES = 64
_FREE = frozenset(("Identity", "NoOp", "ReadVariableOp", "Reshape"))
SEGMENT = "tfdist_segment"
LEADING_SEGMENT = "tfdist_segment_leading"
"""How the names of compiled functions begin.

If a leading one fails to compile, the step has changed nothing yet.
"""
Segment = list[Placed]


def rewrite(
    graph: PlacedGraph,
    functions: dict[str, FunctionDef],
    *,
    compiles: bool = True,
    leads: bool = True,
    guarded_kinds: Collection[str] = (),
) -> FunctionDef:
    """Returns a function that computes what a graph does, by compiled segments.

    It and those that it calls are added to `functions`. Segments of the `guarded_kinds`, which are
    `SEGMENT` or `LEADING_SEGMENT`, run uncompiled if the compiler fails on them.
    """
    segments = _find_segments(graph) if compiles else []
    inside = {placed.op for segment in segments for placed in segment}
    rest = [
        placed
        for placed in graph.operations.values()
        if placed.op not in inside and placed.op.type != "Const"
    ]
    late = _after_segments(graph, segments) if leads else set(graph.operations)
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
    used += [tensor for segment in segments for tensor in _inputs_of(segment)]
    calls = []
    for number, segment in enumerate(segments):
        own = {placed.op for placed in segment}
        inputs = _inputs_of(segment)
        results = _unique(tensor for tensor in used if tensor.op in own)
        kind = LEADING_SEGMENT if own.isdisjoint(late) else SEGMENT
        function = _Function(graph, inputs, segment).build(
            results, [op for op in effects if op in own], functions, kind
        )
        name = f"segment_{number}"
        outer.names.update(dict.fromkeys(own, name))
        is_guarded = (
            kind in guarded_kinds
            and doubtful_operation(segment) is not None
            and can_guard(inputs, results)
        )
        for index, tensor in enumerate(results):
            reference = merged_result(name, index) if is_guarded else f"{name}:output:{index}"
            outer.tensors[tensor.name] = reference
        calls.append((name, function, inputs, segment, is_guarded))

    for name, function, inputs, segment, is_guarded in calls:
        call = outer.call_node(name, function, inputs, segment)
        outer.add_nodes(guard(call, inputs, functions) if is_guarded else [call])
    return outer.build(outputs, effects, functions, "tfdist_step")


def _after_segments(graph: PlacedGraph, segments: list[Segment]) -> set[tf.Operation]:
    """Returns the operations that wait for another segment, or for a call that has segments."""
    owner: dict[tf.Operation, object] = {
        op: op for op, placed in graph.operations.items() if placed.is_cut
    }
    owner.update(
        (placed.op, number) for number, segment in enumerate(segments) for placed in segment
    )
    late: set[tf.Operation] = set()
    for op in graph.operations:
        sources = [*(tensor.op for tensor in op.inputs), *op.control_inputs]
        if any(
            source in late or (source in owner and owner[source] != owner.get(op))
            for source in sources
        ):
            late.add(op)
    return late


def _find_segments(graph: PlacedGraph) -> list[Segment]:
    operations = [placed for placed in graph.operations.values() if placed.op.type != "Const"]
    index = {placed.op: number for number, placed in enumerate(operations)}
    needs = []
    for placed in operations:
        sources = [*(tensor.op for tensor in placed.op.inputs), *_controls(placed.op)]
        needs.append([index[op] for op in sources if op in index])
    outside = {placed for placed in operations if placed.reason is not None}
    outside.update(_repeated_slices(graph))

    def plan(early: Collection[Placed] = ()) -> list[Segment]:
        nodes = [
            Node(needed, None if placed in outside else placed.device)
            for placed, needed in zip(operations, needs, strict=True)
        ]
        # A consumer outside of XLA keeps an operation in the first segment that it can be in.
        nodes += [Node([index[placed.op]], None) for placed in early]
        return [[operations[number] for number in segment] for segment in plan_segments(nodes)]

    def torn_lists(segments: list[Segment]) -> list[Placed]:
        """Returns the compiled operations on tensor lists that cross a segment's boundary.

        XLA cannot pass on a list of tensors, such as the activations of a loop.
        """
        crossing = [
            *graph.graph.outputs,
            *(tensor for placed in outside for tensor in placed.op.inputs),
        ]
        crossing += [tensor for segment in segments for tensor in _inputs_of(segment)]
        names = {tensor.name for tensor in crossing if tensor.dtype == tf.variant}
        users = []
        for segment in segments:
            for placed in segment:
                if any(tensor.name in names for tensor in (*placed.op.inputs, *placed.op.outputs)):
                    users.append(placed)
        return users

    segments = plan()
    if torn_lists(segments):  # it is better to give up the overlap than to leave a loop uncompiled
        outside = {placed for placed in outside if placed.reason is not Outside.BOUNDARY}
        segments = plan()
    # What reads a loop's results may have moved on to the segment of the update.
    early: set[Placed] = set()
    candidate = segments
    while readers := _readers_of_outer_lists(candidate) - early:
        early |= readers
        candidate = plan(early)
    if early and not torn_lists(candidate):
        segments = candidate
    while torn := torn_lists(segments):
        outside.update(torn)
        segments = plan()
    shared = {tensor.op for segment in segments for tensor in _inputs_of(segment)}
    segments = [_without_shared_reads(segment, shared) for segment in segments]
    return [segment for segment in segments if _is_worth_compiling(segment)]


def _readers_of_outer_lists(segments: list[Segment]) -> set[Placed]:
    """Returns the operations that take a tensor list from outside of their segment."""
    readers = set()
    for segment in segments:
        own = {placed.op for placed in segment}
        for placed in segment:
            for tensor in placed.op.inputs:
                if tensor.dtype == tf.variant and tensor.op not in own:
                    readers.add(placed)
    return readers


def _repeated_slices(graph: PlacedGraph) -> list[Placed]:
    """Returns the slices that unpack buckets on a CPU, if many have the same length.

    XLA compiles equal fusions once, such as the updates of all weights of one shape. With a slice
    in it, each has another offset, and is compiled again. TensorFlow slices without a copy.
    """
    slices = [placed for placed in graph.operations.values() if _is_bucket_view(graph, placed)]
    lengths = {placed.op.outputs[0].shape[0] for placed in slices}
    return slices if len(slices) - len(lengths) >= _MIN_REPEATED_SLICES else []


def _is_bucket_view(graph: PlacedGraph, placed: Placed) -> bool:
    """Returns whether it takes an aligned slice of a vector that comes from outside of XLA."""
    if placed.op.type != "Slice" or not (placed.device or "").startswith("CPU"):
        return False
    vector, *bounds = placed.op.inputs
    source = graph.operations.get(vector.op)
    if source is None or source.reason is not Outside.HOST or vector.shape.rank != 1:
        return False
    return all(
        bound.op.type == "Const"
        and int(tf.get_static_value(bound)[0]) * vector.dtype.size % _ALIGNMENT_BYTES == 0
        for bound in bounds
    )


def _without_shared_reads(segment: Segment, shared: set[tf.Operation]) -> Segment:
    """Removes the reads of weights that a later segment needs too.

    XLA would copy those weights; TensorFlow reads them without a copy.
    """
    own = {placed.op for placed in segment}

    def is_shared_read(op: tf.Operation) -> bool:
        return (
            op.type == "ReadVariableOp"
            and op in shared
            and own.isdisjoint([op.inputs[0].op, *_controls(op)])
        )

    return [placed for placed in segment if not is_shared_read(placed.op)]


def _is_worth_compiling(segment: Segment) -> bool:
    work = [placed for placed in segment if placed.op.type not in _FREE]
    has_matrices = any(
        output.shape.rank not in (0, 1) for placed in work for output in placed.op.outputs
    )
    return len(work) >= _MIN_OPERATIONS or has_matrices or any(placed.bodies for placed in work)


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


def _unique(tensors: Iterable[tf.Tensor]) -> list[tf.Tensor]:
    return list({tensor.name: tensor for tensor in tensors}.values())


def _inputs_of(segment: Segment) -> list[tf.Tensor]:
    own = {placed.op for placed in segment}
    inputs = []
    for placed in segment:
        for tensor in placed.op.inputs:
            if tensor.op not in own and tensor.op.type != "Const":
                inputs.append(tensor)
    return _unique(inputs)


def _controls(op: tf.Operation) -> list[tf.Operation]:
    """Returns what an operation waits for.

    Each function gets its own copy of a constant, so consumers wait for what that did.
    """
    controls = [control for control in op.control_inputs if control.type != "Const"]
    for source in (*(tensor.op for tensor in op.inputs), *op.control_inputs):
        if source.type == "Const":
            controls += _controls(source)
    return controls


class _Function:
    """Builds a function of some operations of a graph.

    Nodes are numbered, and the function is named by its content: what a retraced step has not
    changed is not compiled again.

    Attributes:
        names: The node that runs each operation.
        tensors: How nodes refer to each tensor, by its name in the graph.
    """

    def __init__(
        self, graph: PlacedGraph, inputs: Sequence[tf.Tensor], operations: Sequence[Placed]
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
        """Adds nodes that are no operations of the graph."""
        self._definition.node_def.extend(nodes)

    def call_node(
        self, name: str, function: FunctionDef, inputs: Sequence[tf.Tensor], segment: Segment
    ) -> tf.compat.v1.NodeDef:
        """Returns a node that calls a compiled segment."""
        node = tf.compat.v1.NodeDef(
            name=name, op="StatefulPartitionedCall", device=f"/device:{segment[0].device}"
        )
        controls = self._wait_for(op for placed in segment for op in _controls(placed.op))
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
            controls = [] if node.op == "Const" else self._wait_for(_controls(placed.op))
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
