"""Proves that a function can run unchanged on a shard, without being partitioned.

Such a function is called independent: its result for a shard is that shard of its result for the
whole batch. `x / 255` is independent, and `x - tf.reduce_mean(x)` is not.

The proof asks the partitioner for its plan: how it would run each operation on shards. That plan
must meet two conditions. First, no tensor may need a conversion, such as a gather or an all-reduce.
Second, the batch size may be used only where the plan would replace it by the shard's size anyway,
because `tf.shape` in the unchanged function returns the shard's size.
"""

import contextlib
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.framework import ops

from tfdist.spmd import effects, layouts
from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.placement import (
    Batch,
    is_sum,
    Multiple,
    Partial,
    Placement,
    REPLICATED,
    Sharded,
    SUMMED,
)
from tfdist.spmd.plan import plan_graph
from tfdist.spmd.program import Block, Kind, Node, Value
from tfdist.spmd.rules import RULES
from tfdist.spmd.shape_arithmetic import evaluate
from tfdist.spmd.signature import Layout

_MEASURES = ("Rank", "Shape", "ShapeN", "Size")
_MOVE_ELEMENTS = frozenset(
    (
        "Cast ConcatV2 ExpandDims GatherV2 Pack Reshape Slice SplitV Squeeze StridedSlice Unpack"
    ).split()
)
_MAX_RANK = 6


def for_any_batch_size(
    function: Callable[..., object], samples: Sequence[tf.Tensor]
) -> tf.types.experimental.PolymorphicFunction:
    """Wraps a function in a `tf.function` that takes tensors like `samples`, of any batch size."""
    signature = [tf.TensorSpec([None, *tensor.shape[1:]], tensor.dtype) for tensor in samples]
    # TensorFlow counts how often the functions of one code object are traced, and would warn of
    # retracing.
    function.__code__ = function.__code__.replace(co_name=f"{function.__name__}_{ops.uid()}")
    return tf.function(function, input_signature=signature, autograph=False)


def why_not_independent(graph: tf.Graph, *, has_own_seeds: bool = False) -> str:
    """Returns why a function may not be independent; "" if it is proved to be.

    Every argument that is not a scalar must have the samples on axis 0. The function must have no
    side effects. It may draw random numbers only if `has_own_seeds` is set, which means that each
    shard has different seeds.
    """
    arguments = _arguments(graph)
    if any(tensor.dtype == tf.variant for tensor in arguments):
        return "takes ragged or sparse tensors, or datasets"
    if any(tensor.shape.rank and tensor.shape[0] is not None for tensor in arguments):
        return "was traced for a fixed batch size"

    reason = _Analysis(graph, has_own_seeds=has_own_seeds).why_not_independent()
    if reason and any(tensor.shape.rank is None for tensor in arguments):
        # Rules need tensor ranks, so try each: a function like `x / 255` is independent for all of
        # them. A rule may raise for a rank that its operation does not accept.
        with contextlib.suppress(IndexError, StopIteration, ValueError):
            for offset in range(_MAX_RANK):
                if _Analysis(graph, offset).why_not_independent():
                    return reason
            return ""
    return reason


def batch_dependencies(graph: tf.Graph) -> list[tf.Operation]:
    """Returns the operations that may make a result or a variable depend on the whole batch."""
    analysis = _Analysis(graph)
    writes = [op for op in analysis.effects if op.inputs and op.inputs[0].dtype == tf.resource]
    return [*analysis.causes, *writes]


def returns_sums(graph: tf.Graph) -> bool:
    """Returns whether a function's results for the shards add up to its results for the batch."""
    analysis = _Analysis(graph)
    if analysis.plan.fallback_reason or analysis.causes:
        return False
    for value in analysis.plan.block.outputs:
        is_count = value.shape == () and counts_samples(value)
        if not is_count and not is_sum(value.placement):
            return False
    return True


def samples_like(tensor: tf.Tensor, batch: Batch) -> Value:
    """Returns a sharded `Value` for a tensor that has one entry for each sample on axis 0."""
    value = Value.of(tensor)
    value.placement = Sharded(0, batch)
    value.is_data = True
    value.leading_dim = Multiple(batch)
    value.refine(None)
    return value


def counts_samples(value: Value) -> bool:
    """Returns whether an element of a value is known to be a multiple of the batch size."""
    return bool(_batch_size_positions(value))


def apply_to_shard(op: tf.Operation, inputs: list[Value]) -> list[Value] | None:
    """Returns a `Value` for each output of an operation that runs unchanged on a shard.

    Returns None if the operation may need the whole batch.

    Each input must be sharded or replicated. A mean over the batch is returned as a partial sum.
    """
    outputs = [Value.of(tensor) for tensor in op.outputs]
    operands = Operands(op, inputs)
    node = Node(op, inputs, outputs, [])
    placements = [value.placement for value in inputs]
    if op.type in _MEASURES or set(placements) <= {REPLICATED}:
        if op.type in ("Prod", "StridedSlice", "Unpack"):
            # A caller may describe a shape that was cast to floats by its integers.
            for value in outputs:
                value.dtype = inputs[0].dtype
        evaluate(operands, outputs)
        if not _misuses_batch_size(node, Layout(placements, [])):
            return outputs
    if op.type not in RULES:
        return None
    try:
        signature = RULES[op.type].signature(operands)
    except UnknownError:
        return None

    node.signature = signature
    layouts.infer_shapes(signature, inputs, outputs)
    layout = layouts.sharded_layout(signature, inputs, always_runs=False)
    length = outputs[0].shape[0] if outputs[0].shape else None
    if layout is None and isinstance(length, Multiple) and signature.outputs[0][0] is not None:
        layout = signature.along(signature.outputs[0][0], length.batch, 1, len(inputs))
    if layout is None or layout.inputs != placements or _needs_rebuilding(node, layout):
        return None
    for value, placement in zip(outputs, layout.outputs, strict=True):
        layouts.set_placement(value, placement)
    return outputs


class _Analysis:
    """Finds the operations that may give a wrong result if the function runs unchanged on a shard.

    Such an operation is said to deviate from the plan. For example, a mean over the batch deviates,
    since it would cover only the shard's samples.

    Args:
        graph: The function.
        rank_offset: If set, each argument of unknown rank is given a rank, which depends on this
            offset and on the argument's position.
        has_own_seeds: Whether the function's seeds differ between shards.

    Attributes:
        causes: The deviating operations on which a result depends.
        effects: The operations with a side effect that deviate, or depend on an operation that
            deviates.
    """

    def __init__(
        self, graph: tf.Graph, rank_offset: int | None = None, *, has_own_seeds: bool = False
    ) -> None:
        self._batch = Batch(0)
        self._has_own_seeds = has_own_seeds
        inputs = [Value.of(tensor) for tensor in graph.inputs]
        for index, tensor in enumerate(_arguments(graph)):
            if tensor.shape.rank != 0:
                inputs[index] = samples_like(tensor, self._batch)
            if tensor.shape.rank is None and rank_offset is not None:
                inputs[index].refine((None,) * (1 + (rank_offset + index) % _MAX_RANK))
        self.plan = plan_graph(graph, inputs, self._result_placement, has_own_seeds=has_own_seeds)

        self._producers: dict[Value, Node] = {}
        self._causes: dict[Value, list[tf.Operation]] = {}
        self.effects: list[tf.Operation] = []
        self._visit(self.plan.block)
        self.causes: list[tf.Operation] = []
        for value in self.plan.block.outputs:
            self.causes += self._causes.get(value, [])

    def why_not_independent(self) -> str:
        if self.plan.fallback_reason:
            return f"may depend on whole batches ({self.plan.fallback_reason})"
        if self.effects:
            return f"has a check or side effect that needs whole batches ({self.effects[0].name})"
        if self.causes:
            return f"may depend on whole batches ({self.causes[0].type})"
        for graph in self.plan.graphs:
            if any(map(_fixes_first_axis, graph.get_operations())):
                return "may depend on whole batches (EnsureShape)"

        for value in self.plan.block.outputs:
            is_sharded = self._is_computed_as(value, Sharded(0, self._batch))
            if is_sharded and (not value.shape or value.shape[0] == Multiple(self._batch)):
                continue
            if value.placement == REPLICATED or value not in self._producers:
                return "returns a value without a batch axis"
            return f"may depend on whole batches ({self._producers[value].op.type})"
        return ""

    def _result_placement(self, value: Value) -> Placement:
        if value.placement == REPLICATED and value.shape and isinstance(value.shape[0], Multiple):
            return Sharded(0, self._batch)
        return value.placement

    def _visit(self, block: Block) -> None:
        for node in block.nodes:
            # How far a shard's own generator advances makes no difference.
            advances = self._has_own_seeds and node.op.type == "RngReadAndSkip"
            if advances or effects.is_logging(node.op):
                continue
            causes = list(dict.fromkeys(self._causes_of(node)))
            if causes and node.has_effect:
                self.effects.append(node.op)
            for value in node.outputs:
                self._producers[value] = node
                self._causes[value] = causes

    def _causes_of(self, node: Node) -> list[tf.Operation]:
        """Returns the operations that may make a node's outputs wrong on a shard.

        These are the causes found for the node's inputs, and possibly the node's own operation. The
        list is empty if the outputs are right.
        """
        layout = node.layouts[0]
        uses = list(zip(node.inputs, layout.inputs, strict=True))
        if node.kind is Kind.OBSERVE:
            # The other inputs of an assertion are its message.
            uses = uses[:1]
            deviates = False
        else:
            deviates = len(node.layouts) > 1 or _needs_rebuilding(node, layout)

        for block in node.blocks:
            self._visit(block)
            results = _block_results(node, block)
            if any(counts_samples(value) for value, _ in results):
                deviates = True
            uses += results

        causes = []
        for value, placement in uses:
            causes += self._causes.get(value, [])
            if self._is_computed_as(value, placement):
                continue
            deviates = True
            if isinstance(value.placement, Partial) and value in self._producers:
                causes.append(self._producers[value].op)

        # The builder would weight a shard's mean by its share of the batch.
        is_mean = node.op.type == "Mean" and layout.batch is not None and is_sum(layout.outputs[0])
        if is_mean or (deviates and not causes):
            causes.append(node.op)
        return causes

    def _is_computed_as(self, value: Value, placement: Placement) -> bool:
        source = value.placement
        if value in self._producers:
            # Scheduling moves the operations of some replicated values onto shards.
            node = self._producers[value]
            source = node.layouts[0].outputs[node.outputs.index(value)]
        return source == placement or (is_sum(source) and placement == SUMMED)


def _arguments(graph: tf.Graph) -> list[tf.Tensor]:
    captures = [graph.internal_captures, graph.deferred_internal_captures]
    num_captures = len(tf.nest.flatten(captures, expand_composites=True))
    return graph.inputs[: len(graph.inputs) - num_captures]


def _block_results(node: Node, block: Block) -> list[tuple[Value, Placement]]:
    """Returns the outputs that a loop or branch takes from a block, each with its placement."""
    if node.kind is Kind.LOOP and block is node.blocks[0]:
        return [(block.outputs[0], REPLICATED)]
    results = []
    for value, result in zip(block.outputs, node.outputs, strict=True):
        if result.needed or node.kind is Kind.LOOP:
            results.append((value, result.placement))
    return results


def _fixes_first_axis(op: tf.Operation) -> bool:
    if op.type != "EnsureShape" or not op.outputs[0].shape.rank:
        return False
    return op.inputs[0].shape[0] is None and op.outputs[0].shape[0] is not None


def _needs_rebuilding(node: Node, layout: Layout) -> bool:
    """Returns whether an operation may be wrong on a shard, even if its inputs fit the layout."""
    if node.signature is not None and layout.batch is not None:
        if node.signature.needs_check or node.signature.has_statistics:
            return True
    return _misuses_batch_size(node, layout)


def _misuses_batch_size(node: Node, layout: Layout) -> bool:
    """Returns whether an operation would be wrong if `tf.shape` returned the shard's size.

    The operation is right only if the batch size appears in its inputs exactly where the layout
    would put the shard's size. An example is the first element of a reshape's target shape.
    """
    if node.op.type in _MEASURES:
        has_samples = any(isinstance(placement, Sharded) for placement in layout.inputs)
        return has_samples and any(value.contents is None for value in node.outputs)
    if _is_shape_arithmetic(node):
        return False

    for index, value in enumerate(node.inputs):
        scaled = set(layout.local_sizes.get(index, ()))
        counts = _batch_size_positions(value)
        if counts - scaled:
            return True
        for position in scaled - counts:
            if value.contents is None or value.contents.flat[position] not in (0, -1):
                return True
    return False


def _is_shape_arithmetic(node: Node) -> bool:
    """Returns whether a node only computes on shapes, without losing track of the batch size."""
    if not node.outputs or node.blocks or any(value.contents is None for value in node.outputs):
        return False
    if node.op.type in _MOVE_ELEMENTS or all(value.is_folded for value in node.outputs):
        return True

    positions = [_batch_size_positions(value) for value in node.inputs]
    contents = node.outputs[0].contents
    if node.op.type == "Equal" and node.inputs[0].shape == node.inputs[1].shape:
        compared = positions[0] | positions[1]
        return contents is not None and all(contents.flat[i] is not None for i in compared)
    return node.op.type in ("Mul", "Prod") and sum(map(len, positions)) == 1


def _batch_size_positions(value: Value) -> set[int]:
    if value.contents is None:
        return set()
    return {index for index, dim in enumerate(value.contents.flat) if isinstance(dim, Multiple)}
