"""Checks whether a traced `tf.data.Dataset.map` function is pure and works per sample."""

import re
from collections.abc import Callable

import tensorflow as tf

from tfdist.data.batches import with_unknown_batch_size
from tfdist.spmd.graphs import called_graphs
from tfdist.spmd.independence import why_not_independent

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


def why_not_per_sample(graph: tf.Graph) -> str:
    """Returns why a function from `trace` cannot be applied to a shard; "" if it can.

    It can if its result for a shard equals that shard of its result for the batch.

    The analysis is conservative: the effect of every op must be known for certain. Values may
    differ in the last bit, since TensorFlow computes some ops (`exp`, `matmul`) differently for
    fewer samples.
    """
    return why_not_pure(graph) or why_not_independent(graph)
