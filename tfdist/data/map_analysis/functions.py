"""What a function does that a user gave to `tf.data.Dataset.map`, by the graph that TensorFlow traced."""

import re
from typing import Any

import tensorflow as tf

from tfdist.data.map_analysis.rules import Kind
from tfdist.data.map_analysis.table import kind_of_result

# Ops that TensorFlow calls stateful, and that only read or report, or call functions, which are looked at too.
ONLY_READ = frozenset(
    "Assert Case CheckNumerics CheckNumericsV2 DatasetToSingleElement DeviceIndex FixedLengthRecordDatasetV2 GuaranteeConst"
    " HashTableV2 If LookupTableExportV2 LookupTableFindV2 LookupTableSizeV2 Print PrintV2 RangeDataset ReadVariableOp"
    " ReduceDataset ResourceGather ResourceGatherNd StatefulPartitionedCall StatelessRandomGetAlg TFRecordDataset"
    " TFRecordDatasetV2 TensorDataset TensorSliceDataset TextLineDataset VarHandleOp VarIsInitializedOp VariableShape While".split()
)
# Ops that TensorFlow calls stateless, and that choose a seed where they are given none.
SEEDLESS = frozenset("FractionalAvgPool FractionalMaxPool SamplingDataset ShuffleAndRepeatDataset ShuffleDataset".split())
REASONS = {
    r"PyFunc": "calls Python, which may keep a state: say numpy_function(..., stateful=False)",
    r"Random|Uniform|Normal|Multinomial|Rng|Distorted|Seed|Shuffle|Sampl|Fractional|NonDeterministic": "draws random numbers",
    r"Assign|Scatter(?!Nd$)|Insert|Remove|Import|Apply|Write|Enqueue": "changes a state",
    r"": "may keep a state",
}

# What a tensor is to the rows, or why that is not known.
Found = Kind | str


def trace(function: Any, element_spec: Any) -> Any:
    """The function as `map` traces it for batches of any number of rows: a `ConcreteFunction`, whose `graph` can be judged.

    It raises what the function raises. The first axis of each dense tensor of an element is taken for the rows.
    """
    any_dataset = tf.data.experimental.to_variant(tf.data.Dataset.range(0))
    dataset = tf.data.experimental.from_variant(any_dataset, tf.nest.map_structure(_any_rows, element_spec))
    return dataset.map(function)._map_func.function


def why_not_pure(graph: Any) -> str:
    """Why a function, or one that it calls, may not be applied to some elements alone, or in another process; "" if it may."""
    for op in graph.get_operations():
        if (op.op_def.is_stateful and op.type not in ONLY_READ) or op.type in SEEDLESS:
            return f"{next(reason for words, reason in REASONS.items() if re.search(words, op.type))} ({op.type})"
        for called in called_graphs(op):
            why = why_not_pure(called) if called else f"calls a function that cannot be seen ({op.type})"
            if why:
                return why
    return ""


def called_graphs(op: Any) -> list[Any]:
    """The graphs of the functions that an op calls, in the order of its attributes; None for one that is not known."""
    attributes = [op.get_attr(each.name) for each in op.op_def.attr if each.type in ("func", "list(func)")]
    functions = [each for value in attributes for each in (value if isinstance(value, list) else [value])]
    return [getattr(op.graph._get_function(function.name), "graph", None) for function in functions]


def _any_rows(spec: Any) -> Any:
    if not isinstance(spec, tf.TensorSpec) or not spec.shape.rank:
        return spec
    return tf.TensorSpec([None, *spec.shape[1:]], spec.dtype, spec.name)


def why_not_per_sample(graph: Any) -> str:
    """Why a function may not be applied to a part of a batch; "" if it gives the same rows then, and as many as it is given.

    It says no to some functions that could be: what an op does to rows must be known for certain. Values may differ in the last
    bit, since TensorFlow computes some (`exp`, `matmul`) in another way for fewer rows.

    The graph is that of a function traced for batches of any number of rows; see `trace`.
    """
    captures = tf.nest.flatten([graph.internal_captures, graph.deferred_internal_captures], expand_composites=True)
    given = graph.inputs[: len(graph.inputs) - len(captures)]
    if any(tensor.dtype == tf.variant for tensor in given):
        return "takes ragged or sparse tensors, or datasets"
    if any(tensor.shape.rank and tensor.shape[0] is not None for tensor in given):
        return "was traced for a fixed number of rows"
    kinds: list[Found] = [Kind.CONSTANT if tensor.shape.rank == 0 else Kind.ROWS for tensor in given]
    return why_not_pure(graph) or _why_not_rows(_results(graph, kinds + [Kind.CONSTANT] * len(captures)))


def _why_not_rows(results: list[Found]) -> str:
    for found in results:
        if found is not Kind.ROWS:
            return found if isinstance(found, str) else "returns a value that has no row for each row it is given"
    return ""


def _results(graph: Any, inputs: list[Found]) -> list[Found]:
    found = {tensor.name: kind for tensor, kind in zip(graph.inputs, inputs, strict=True)}
    for op in graph.get_operations():
        if any(tensor.name in found for tensor in op.outputs):
            continue
        given = [found[tensor.name] for tensor in op.inputs]
        if _may_fail_for_a_part(op, given):
            return [f"checks whole batches ({op.name})"] * len(graph.outputs)
        found.update({tensor.name: kind for tensor, kind in zip(op.outputs, _results_of_op(op, given), strict=True)})
    return [found[tensor.name] for tensor in graph.outputs]


def _may_fail_for_a_part(op: Any, kinds: list[Found]) -> bool:
    """Whether it is a check, such as of the number of rows, that may fail though it does not for the whole batch."""
    graphs = called_graphs(op) if op.type == "If" else []
    checks = op.type == "Assert" or any(inner.type == "Assert" for graph in graphs for inner in graph.get_operations())
    return checks and kinds[0] not in (Kind.CONSTANT, Kind.ALL)


def _results_of_op(op: Any, kinds: list[Found]) -> list[Found]:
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
    return [reason or kind_of_result(op, known) or _reason(op)] * len(op.outputs)


def _reason(op: Any) -> str:
    return f"may do something with whole batches ({op.type})"
