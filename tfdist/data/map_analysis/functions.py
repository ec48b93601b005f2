"""Checks whether a traced `tf.data.Dataset.map` function is pure and works per sample."""

import re
from collections.abc import Callable

import tensorflow as tf

from tfdist.data.batches import with_unknown_batch_size
from tfdist.data.map_analysis.rules import Kind, RULES

# Ops that TensorFlow marks as stateful, but that only read or report, or call functions, which are
# analyzed too.
ONLY_READ = frozenset(
    (
        "Assert Case CheckNumerics CheckNumericsV2 DatasetToSingleElement DeviceIndex "
        "FixedLengthRecordDatasetV2 GuaranteeConst HashTableV2 If LookupTableExportV2 "
        "LookupTableFindV2 LookupTableSizeV2 Print PrintV2 RangeDataset ReadVariableOp "
        "ReduceDataset ResourceGather ResourceGatherNd StatefulPartitionedCall "
        "StatelessRandomGetAlg TFRecordDataset TFRecordDatasetV2 TensorDataset "
        "TensorSliceDataset TextLineDataset VarHandleOp VarIsInitializedOp VariableShape While"
    ).split()
)
# Ops that TensorFlow marks as stateless, but that choose a seed if they are given none.
SEEDLESS = frozenset(
    (
        "FractionalAvgPool FractionalMaxPool SamplingDataset ShuffleAndRepeatDataset ShuffleDataset"
    ).split()
)
REASONS = {
    r"PyFunc": "calls Python, which may be stateful: use numpy_function(..., stateful=False)",
    (
        r"Random|Uniform|Normal|Multinomial|Rng|Distorted|Seed|Shuffle|Sampl|Fractional"
        r"|NonDeterministic"
    ): "draws random numbers",
    r"Assign|Scatter(?!Nd$)|Insert|Remove|Import|Apply|Write|Enqueue": "modifies state",
    r"": "may be stateful",
}

Found = Kind | str  # the kind of a tensor, or why it is unknown


def trace(
    function: Callable[..., object], element_spec: object
) -> tf.types.experimental.ConcreteFunction:
    """Traces a function as `map` does, with the first axis of each dense tensor unknown.

    Raises what the function raises.
    """
    # In a graph a real dataset would be stateful, and so be created in each step.
    any_dataset = (
        tf.data.experimental.to_variant(tf.data.Dataset.range(0))
        if tf.executing_eagerly()
        else tf.raw_ops.OptionalNone()
    )
    dataset = tf.data.experimental.from_variant(
        any_dataset, tf.nest.map_structure(with_unknown_batch_size, element_spec)
    )
    return dataset.map(function)._map_func.function


def why_not_pure(graph: tf.Graph) -> str:
    """Returns why a function, or one that it calls, is not pure; "" if it is pure.

    A pure function can be applied to only some elements, or in another process.
    """
    for op in graph.get_operations():
        if (op.op_def.is_stateful and op.type not in ONLY_READ) or op.type in SEEDLESS:
            reason = next(text for pattern, text in REASONS.items() if re.search(pattern, op.type))
            return f"{reason} ({op.type})"
        for called in called_graphs(op):
            why = (
                why_not_pure(called)
                if called
                else f"calls a function that cannot be inspected ({op.type})"
            )
            if why:
                return why
    return ""


def called_graphs(op: tf.Operation) -> list[tf.Graph]:
    """Returns the graphs that an op calls, in attribute order, with None for an unknown one."""
    attributes = [
        op.get_attr(each.name) for each in op.op_def.attr if each.type in ("func", "list(func)")
    ]
    functions = [
        each for value in attributes for each in (value if isinstance(value, list) else [value])
    ]
    return [getattr(op.graph._get_function(function.name), "graph", None) for function in functions]


def why_not_per_sample(graph: tf.Graph) -> str:
    """Returns why a function from `trace` cannot be applied to a shard; "" if it can.

    It can if its result for a shard equals that shard of its result for the batch.

    The analysis is conservative: the effect of every op must be known for certain. Values may
    differ in the last bit, since TensorFlow computes some ops (`exp`, `matmul`) differently for
    fewer samples.
    """
    captures = tf.nest.flatten(
        [graph.internal_captures, graph.deferred_internal_captures], expand_composites=True
    )
    given = graph.inputs[: len(graph.inputs) - len(captures)]
    if any(tensor.dtype == tf.variant for tensor in given):
        return "takes ragged or sparse tensors, or datasets"
    if any(tensor.shape.rank and tensor.shape[0] is not None for tensor in given):
        return "was traced for a fixed batch size"
    kinds: list[Found] = [
        Kind.CONSTANT if tensor.shape.rank == 0 else Kind.SAMPLES for tensor in given
    ]
    why = why_not_pure(graph)
    if why:
        return why
    for found in _results(graph, kinds + [Kind.CONSTANT] * len(captures)):
        if found is not Kind.SAMPLES:
            return found if isinstance(found, str) else "returns a value without a batch axis"
    return ""


def _results(graph: tf.Graph, inputs: list[Found]) -> list[Found]:
    found = {tensor.name: kind for tensor, kind in zip(graph.inputs, inputs, strict=True)}
    for op in graph.get_operations():
        if any(tensor.name in found for tensor in op.outputs):
            continue
        given = [found[tensor.name] for tensor in op.inputs]
        if _may_fail_for_a_shard(op, given):
            return [f"checks whole batches ({op.name})"] * len(graph.outputs)
        found.update(
            {
                tensor.name: kind
                for tensor, kind in zip(op.outputs, _results_of_op(op, given), strict=True)
            }
        )
    return [found[tensor.name] for tensor in graph.outputs]


def _may_fail_for_a_shard(op: tf.Operation, kinds: list[Found]) -> bool:
    """Returns whether an op asserts something, like the batch size, that only a shard may fail."""
    graphs = called_graphs(op) if op.type == "If" else []
    checks = op.type == "Assert" or any(
        inner.type == "Assert" for graph in graphs for inner in graph.get_operations()
    )
    return checks and kinds[0] not in (Kind.CONSTANT, Kind.ALL)


def _results_of_op(op: tf.Operation, kinds: list[Found]) -> list[Found]:
    if all(kind is Kind.CONSTANT for kind in kinds):
        return [Kind.CONSTANT] * len(op.outputs)
    if op.type == "IdentityN":
        return kinds
    if op.type in ("PartitionedCall", "StatefulPartitionedCall"):
        return _results(called_graphs(op)[0], kinds)
    if op.type in ("If", "StatelessIf") and kinds[0] is Kind.CONSTANT:
        branches = [_results(graph, kinds[1:]) for graph in called_graphs(op)]
        return [one if one == other else _reason(op) for one, other in zip(*branches, strict=True)]
    known = [kind for kind in kinds if isinstance(kind, Kind)]
    reason = next((kind for kind in kinds if isinstance(kind, str)), None)
    return [
        reason or (RULES[op.type](op, known) if op.type in RULES else None) or _reason(op)
    ] * len(op.outputs)


def _reason(op: tf.Operation) -> str:
    return f"may depend on whole batches ({op.type})"
