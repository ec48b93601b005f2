"""Groups the operations of a traced step into the segments that XLA compiles."""

from collections.abc import Collection, Iterable

import tensorflow as tf

from tfdist.plans.segments import Node, plan_segments
from tfdist.xla.placement import Placed, PlacedGraph
from tfdist.xla.recomputation import repeated_operations
from tfdist.xla.scopes import Outside

_MIN_OPERATIONS = 12
"""A segment with fewer operations, all on scalars and vectors, is faster if it is not compiled."""
_MIN_REPEATED_SLICES = 64
"""The number of repeated slices from which `_repeated_slices` keeps slices out of XLA.

Fewer slices add under two seconds of compilation, and a small step is faster with fewer inputs.
"""
_ALIGNMENT_BYTES = 64
_FREE = frozenset(("Identity", "NoOp", "ReadVariableOp", "Reshape"))
Segment = list[Placed]


def find_segments(graph: PlacedGraph) -> list[tuple[Segment, Segment]]:
    """Returns two lists for each segment: its operations, and earlier ones that it recomputes."""
    segments = _group(graph)
    repeated = []
    earlier: Segment = []
    for segment in segments:
        may_repeat = earlier and _is_worth_compiling(segment)
        repeated.append(repeated_operations(graph, segment, earlier) if may_repeat else [])
        earlier += segment

    pairs = list(zip(segments, repeated, strict=True))
    shared = {tensor.op for own, copies in pairs for tensor in inputs_of(copies + own)}
    pairs = [(_without_shared_reads(own, shared), copies) for own, copies in pairs]
    return [(own, copies) for own, copies in pairs if _is_worth_compiling(own)]


def _group(graph: PlacedGraph) -> list[Segment]:
    operations = [placed for placed in graph.operations.values() if placed.op.type != "Const"]
    index = {placed.op: number for number, placed in enumerate(operations)}
    needs = []
    for placed in operations:
        sources = [*(tensor.op for tensor in placed.op.inputs), *controls_of(placed.op)]
        needs.append([index[op] for op in sources if op in index])
    outside = {placed for placed in operations if placed.reason is not None}
    outside.update(_repeated_slices(graph))
    outside.update([placed for placed in operations if _is_size_for_host(graph, placed)])

    def plan(early: Collection[Placed] = ()) -> list[Segment]:
        nodes = [
            Node(needed, None if placed in outside else placed.device)
            for placed, needed in zip(operations, needs, strict=True)
        ]
        # A consumer outside of XLA keeps an operation in the first segment that it can be in.
        nodes += [Node([index[placed.op]], None) for placed in early]
        planned = plan_segments(nodes)
        return [[operations[number] for number in segment] for segment in planned]

    def torn_lists(segments: list[Segment]) -> list[Placed]:
        """Returns the compiled operations on tensor lists that cross a segment's boundary.

        XLA cannot pass on a list of tensors, such as the activations of a loop.
        """
        crossing = [
            *graph.graph.outputs,
            *(tensor for placed in outside for tensor in placed.op.inputs),
        ]
        crossing += [tensor for segment in segments for tensor in inputs_of(segment)]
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
    return segments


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


def _is_size_for_host(graph: PlacedGraph, placed: Placed) -> bool:
    """Returns whether an operation slices a constant shape for use only outside of XLA.

    If a segment computed that size, it would have to be copied back from the GPU.
    """
    op = placed.op
    if op.type != "StridedSlice" or any(tensor.op.type != "Const" for tensor in op.inputs):
        return False
    consumers = map(graph.operations.get, op.outputs[0].consumers())
    return all(consumer is None or consumer.reason is not None for consumer in consumers)


def _repeated_slices(graph: PlacedGraph) -> list[Placed]:
    """Returns the slices that unpack gradient buckets on a CPU, so that they stay out of XLA.

    The list is empty unless many slices have the same length. XLA compiles equal fusions only once,
    such as the updates of all weights of one shape. But fusions that include a slice differ in its
    offset, so each would be compiled separately. TensorFlow slices without a copy.
    """
    slices = [placed for placed in graph.operations.values() if _is_bucket_view(graph, placed)]
    lengths = {placed.op.outputs[0].shape[0] for placed in slices}
    return slices if len(slices) - len(lengths) >= _MIN_REPEATED_SLICES else []


def _is_bucket_view(graph: PlacedGraph, placed: Placed) -> bool:
    """Returns whether an operation takes an aligned slice of a CPU vector from outside of XLA."""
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
            and own.isdisjoint([op.inputs[0].op, *controls_of(op)])
        )

    return [placed for placed in segment if not is_shared_read(placed.op)]


def _is_worth_compiling(segment: Segment) -> bool:
    work = [placed for placed in segment if placed.op.type not in _FREE]
    has_matrices = any(
        output.shape.rank not in (0, 1) for placed in work for output in placed.op.outputs
    )
    return len(work) >= _MIN_OPERATIONS or has_matrices or any(placed.bodies for placed in work)


def unique(tensors: Iterable[tf.Tensor]) -> list[tf.Tensor]:
    """Returns each tensor once, in order."""
    return list({tensor.name: tensor for tensor in tensors}.values())


def inputs_of(segment: Segment) -> list[tf.Tensor]:
    """Returns the tensors that a segment takes from outside, except constants."""
    own = {placed.op for placed in segment}
    inputs = []
    for placed in segment:
        for tensor in placed.op.inputs:
            if tensor.op not in own and tensor.op.type != "Const":
                inputs.append(tensor)
    return unique(inputs)


def controls_of(op: tf.Operation) -> list[tf.Operation]:
    """Returns an operation's control inputs, including those of the constants that it uses.

    Each function gets its own copy of a constant, without control inputs. So the constant's
    consumers must wait for those control inputs instead.
    """
    controls = [control for control in op.control_inputs if control.type != "Const"]
    for source in (*(tensor.op for tensor in op.inputs), *op.control_inputs):
        if source.type == "Const":
            controls += controls_of(source)
    return controls
