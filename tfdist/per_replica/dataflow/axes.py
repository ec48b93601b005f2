"""Asks `tfdist.spmd` what an operation does to the batch axis, in a step traced on a shard.

This module has no rules. Where the partitioner would gather, it returns an `assumptions` flow.
"""

import contextlib
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist.graph.op_types import CONTROL_FLOW, IDENTITIES
from tfdist.per_replica.dataflow.assumptions import assume_per_sample
from tfdist.per_replica.dataflow.dependence import Dependence, Form
from tfdist.per_replica.dataflow.flow import Effect, Flow, REDUCTIONS
from tfdist.per_replica.dataflow.operations import Operation
from tfdist.per_replica.dataflow.sizes import ASSUMED_RANK
from tfdist.per_replica.dataflow.symbolic import BATCH, describe, is_nonlinear_size, SELECTION
from tfdist.spmd import layouts, positions
from tfdist.spmd.operands import Operands, UnknownError
from tfdist.spmd.placement import Multiple, Partial, Sharded
from tfdist.spmd.plan import place_without_collectives
from tfdist.spmd.program import Node, Value
from tfdist.spmd.rules import elementwise, RULES
from tfdist.spmd.signature import Signature

_UNCHANGED = IDENTITIES | {"EnsureShape"}
ELEMENTWISE = elementwise.TYPES | _UNCHANGED | {"BiasAdd"}
# Along the batch axis, these are certain to combine samples. Of others, a rule only fails to show
# that they do not.
_MIXING = ("Cumprod", "Cumsum", "LogSoftmax", "ReverseV2", "Roll", "Softmax", "TopKV2")


def follow(operation: Operation, inputs: Sequence[Dependence], index: int) -> Flow:
    """The batch axis of one output, where some input has such an axis, or holds the batch size."""
    values = list(map(describe, operation.inputs, inputs))
    node = Node(operation, values, list(map(Value.of, operation.outputs)), [])
    axes = {arg: each.axis for arg, each in enumerate(inputs) if each.form is Form.SAMPLES}
    has_lists = any(value.dtype == tf.variant for value in (*values, *node.outputs))

    flow = None
    if operation.type in _UNCHANGED and index in axes:
        flow = Flow(Effect.KEPT, axes[index], symbolic=values[index])
    elif has_lists or operation.type in CONTROL_FLOW:
        flow = _by_propagation(node, inputs, index)
    elif any(values[arg].shape is None for arg in axes):
        flow = _at_unknown_rank(node, axes, index)
    elif all(values[arg].has_batch_axis for arg in axes):
        flow = _by_positions(node) or _by_rule(node, axes, index)

    if flow is None or _contradicts_shapes(flow, operation, inputs, index):
        return assume_per_sample(operation, inputs, index)
    if any(map(is_nonlinear_size, inputs)):
        return flow._replace(is_assumed=True)
    return flow


def _by_propagation(node: Node, inputs: Sequence[Dependence], index: int) -> Flow | None:
    """Follows a loop, a branch or an operation on a tensor list, which counts as stacked."""
    if not isinstance(node.op, tf.Operation):
        return None
    for value, dependence in zip(node.inputs, inputs, strict=True):
        if dependence.form is Form.SAMPLES and not value.has_batch_axis:
            if dependence.assumption and dependence.symbolic is None:
                return None
    result = place_without_collectives(node.op, node.inputs, index)
    if result is None:
        return None
    held = result.element or result
    if isinstance(held.placement, Partial):
        return Flow(Effect.UNKNOWN)
    if node.op.type in ("EmptyTensorList", "TensorListReserve") and inputs[1].form is not Form.SIZE:
        return Flow(Effect.KEPT, 1, symbolic=result)  # its first write decides
    flow = _of_result(held)
    if flow is None or held is result:
        return flow
    return flow._replace(axis=flow.axis + 1, symbolic=result)


def _by_positions(node: Node) -> Flow | None:
    """Follows a mask, or a lookup or scatter at positions within the replica's own shard."""
    result = node.outputs[0]
    if node.op.type == "Where":
        positions.select(node, [], [BATCH])
    else:
        positions.place_indexing(node)
    if not node.layouts:
        return None
    if node.op.type == "Where":
        layouts.set_placement(result, Sharded(0, SELECTION))
        result.refine((Multiple(SELECTION), None))
    return _of_result(result)


def _by_rule(node: Node, axes: dict[int, int], index: int) -> Flow | None:
    kind = node.op.type
    signature = _signature(node)
    if signature is None:
        return None
    layouts.infer_shapes(signature, node.inputs, node.outputs)
    result = node.outputs[index]
    if not axes:
        positions.track(node)
        return _of_result(result)

    labels = [signature.label_of(arg, axis) for arg, axis in axes.items()]
    if None in labels:
        # Integers along the batch axis are bookkeeping, such as the offsets of a ragged tensor.
        if kind in _MIXING and node.inputs[0].dtype.is_floating:
            return Flow(Effect.COMPARED)
        if _picks_one_sample(node.op, axes):
            return Flow(Effect.UNKNOWN)
        if kind == "Reshape" and _readings_of_constant_shape(node):
            return None  # the inferred shape would take the local batch size for a constant
    elif len(set(labels)) > 1:
        if kind not in (*positions.INDEX_INPUTS, "ConcatV2"):
            return Flow(Effect.COMPARED)
    elif labels[0] in signature.outputs[index]:
        shardings = [v.placement for v in node.inputs if isinstance(v.placement, Sharded)]
        blocks = signature.blocks or max(sharding.blocks for sharding in shardings)
        axis = signature.outputs[index].index(labels[0])
        result.placement = Sharded(axis, shardings[0].batch, blocks)
        positions.track(node)
        return Flow(Effect.KEPT, axis, is_assumed=signature.has_statistics, symbolic=result)
    elif not any(isinstance(dim, Multiple) for dim in signature.shape or ()) or kind in REDUCTIONS:
        return Flow(REDUCTIONS.get(signature.reduction, Effect.UNKNOWN))

    # The rule does not keep samples apart, but may still know the length of the result.
    flow = _of_result(result)
    return None if flow is None else flow._replace(is_assumed=True)


def _picks_one_sample(operation: Operation, axes: dict[int, int]) -> bool:
    if operation.type == "StridedSlice" and 0 in axes:
        return bool(operation.get_attr("shrink_axis_mask") >> axes[0] & 1)
    return operation.type in ("ArgMax", "ArgMin")


def _signature(node: Node) -> Signature | None:
    rule = RULES.get(node.op.type)
    if rule is None:
        return None
    with contextlib.suppress(UnknownError):
        if node.op.type == "Reshape":
            for shape in _readings_of_constant_shape(node):
                signature = rule.signature(Operands(node.op, [node.inputs[0], shape]))
                if signature.blocks is not None:
                    return signature
        return rule.signature(Operands(node.op, node.inputs))
    return None


def _readings_of_constant_shape(reshape: Node) -> list[Value]:
    """Returns a static target shape once for each element that may hold the local batch size."""
    source, target = reshape.inputs
    sharding = source.placement
    given = reshape.op.inputs[0].shape
    made = reshape.op.outputs[0].shape
    if not isinstance(sharding, Sharded) or not source.shape or not given.rank or not made.rank:
        return []
    if target.contents is not None and any(isinstance(d, Multiple) for d in target.contents.flat):
        return []
    length = given[sharding.axis]
    dim = source.shape[sharding.axis]
    if length is None or not isinstance(dim, Multiple):
        return []

    size = length // (dim.factor or 1)
    shapes = []
    # With one sample every reading fits, so the unchanged axis comes first.
    for axis in sorted(range(made.rank), key=lambda a: (a, made[a]) != (sharding.axis, length)):
        contents = np.array(made.as_list(), object)
        if made[axis] == length:
            contents[axis] = dim
        elif size and made[axis] and made[axis] % size == 0:
            contents[axis] = Multiple(dim.batch, made[axis] // size)
        else:
            continue
        shapes.append(Value(target.dtype, contents.shape, contents=contents))
    return shapes


def _at_unknown_rank(node: Node, axes: dict[int, int], index: int) -> Flow | None:
    """Applies the rule of an operation that accepts any rank, by supplying one."""
    operation = node.op
    result = node.outputs[index]
    if operation.type in ELEMENTWISE or operation.type == "Transpose":
        ranks = [len(value.shape or ()) for value in (result, *node.inputs)]
        rank = max(*ranks, max(axes.values()) + 1)
        # Broadcasting may add axes in front.
        is_assumed = result.shape is None and sum(v.shape != () for v in node.inputs) > 1
    elif operation.type in (*REDUCTIONS, "ArgMax", "ArgMin", "EuclideanNorm", "L2Loss", "Prod"):
        rank = ASSUMED_RANK
        reduced = node.inputs[-1]
        tensor = operation.inputs[-1]
        if reduced.contents is None and tensor.op.type == "Range":  # `tf.range(tf.rank(x))`
            reduced.contents = np.arange(rank).astype(object)
        is_assumed = reduced.contents is not None and -1 in reduced.contents
    else:
        return _by_rule(node, axes, index)

    for arg, value in enumerate(node.inputs):
        if value.shape is None:
            value.shape = (None,) * rank if arg in axes else ()
    flow = _by_rule(node, axes, index)
    if flow is None or flow.effect is Effect.COMPARED:
        return None
    return flow._replace(is_assumed=is_assumed or flow.is_assumed, symbolic=None)


def _of_result(result: Value) -> Flow | None:
    """Returns the axis that is sharded, or whose length is a multiple of the batch size."""
    lengths = {a: dim for a, dim in enumerate(result.shape or ()) if isinstance(dim, Multiple)}
    if isinstance(result.placement, Sharded):
        lengths = {result.placement.axis: Multiple(result.placement.batch)}
    if not lengths:
        return None
    axis = min(lengths)
    is_regular = not lengths[axis].batch.is_selection
    return Flow(Effect.KEPT, axis, len(lengths) > 1, is_regular, result)


def _contradicts_shapes(
    flow: Flow, operation: Operation, inputs: Sequence[Dependence], index: int
) -> bool:
    """Returns whether the result shows that an earlier assumption may have been wrong."""
    output = operation.outputs[index]
    if flow.effect is Effect.KEPT:
        return output.shape.rank == 0 and output.dtype != tf.variant
    if flow.effect not in REDUCTIONS.values() or not output.shape.rank:
        return False
    if output.shape.is_fully_defined():
        return False
    # If the result still has the batch axis, it must not be combined with other replicas' results.
    for tensor, source in zip(operation.inputs, inputs, strict=True):
        if source.form is Form.SAMPLES and source.assumption:
            if source.axis or not source.is_regular or tensor.shape[:1].is_fully_defined():
                return True
    return False
