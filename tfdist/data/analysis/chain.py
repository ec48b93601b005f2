"""Inspects a `tf.data` pipeline: its transformations, their functions, and their side effects.

tf.data has no public interface for this, so the module reads private attributes of datasets.
`read_chain` turns a pipeline into the tree of nodes that sharding and splitting work on.
"""

from __future__ import annotations

import math
import re

import numpy as np
import tensorflow as tf
from tensorflow.python.data.ops.structured_function import StructuredFunctionWrapper
from tensorflow.python.data.util import structure
from tensorflow.python.framework import config

from tfdist.data.analysis.dataset_info import DatasetInfo, FunctionInfo
from tfdist.data.analysis.map_analysis import Effect, impurities, why_not_per_sample
from tfdist.data.analysis.per_shard import PerShard
from tfdist.data.analysis.ramp import Ramp
from tfdist.data.analysis.resources import graph_of, original_of, resource_of
from tfdist.data.batches import with_unknown_batch_size
from tfdist.data.causes import Reason, Unsharded
from tfdist.data.randomness.random_maps import call_on_stream, has_draws, has_seeded_draws
from tfdist.data.sharding_plan import BATCHES, Node
from tfdist.graph.traversal import called_graphs

_KINDS = {"parallel_map": "map", "parallel_batch": "batch"}
_STRING_BYTES = 64
# Serializing a dataset briefly holds several copies of its arrays.
_MAX_SERIALIZED_BYTES = 256 * 2**20
_FIXED_SOURCES = ("csv", "range", "sparse_tensor_slice", "tensor", "tensor_slice")
_IMPURE = {Effect.DRAWS: Unsharded.DRAWS, Effect.MODIFIES_STATE: Unsharded.MODIFIES_STATE}
_VARIABLE_READS = ("ReadVariableOp", "ResourceGather", "ResourceGatherNd")


def unseeded_shuffle(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset shuffles with a seed that differs between processes."""
    shuffles = [
        source
        for source in sources(dataset)
        if "Shuffle" in type(source).__name__ and hasattr(source, "_seed2")
    ]
    return any(int(source._seed) == int(source._seed2) == 0 for source in shuffles)


def sources(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the dataset and all upstream of it, the last transformation first."""
    datasets = [dataset]
    for inner in datasets:
        names = getattr(inner, "_filenames", None)
        inputs: list[tf.data.Dataset] = getattr(inner, "_inputs", list)()
        datasets.extend(inputs or ([names] if isinstance(names, tf.data.Dataset) else []))
    return datasets


def ramp_of(dataset: tf.data.Dataset) -> Ramp | None:
    """Returns the changeable batch size of a pipeline that uses `tfdist.data.rampable`."""
    for source in sources(dataset):
        if DatasetInfo.ramp.is_set(source):
            return DatasetInfo(source).ramp
    return None


def static_batch_size(dataset: tf.data.Dataset) -> int | None:
    """Returns the global batch size of a dataset, if it can be found without reading."""
    ramp = ramp_of(dataset)
    if ramp is not None:
        return int(ramp.size.numpy())
    for spec in tf.nest.flatten(dataset.element_spec):
        shape = getattr(spec, "shape", None)
        if shape is not None and shape.rank and shape[0] is not None:
            return int(shape[0])
    return batch_size_of(*sources(dataset))


def batch_size_of(*transformations: tf.data.Dataset) -> int | None:
    """Returns the batch size of the first transformation that batches.

    The result is None if none batches, or if that transformation has several sizes.
    """
    for dataset in transformations:
        size = getattr(dataset, "_batch_size", getattr(dataset, "_batch_sizes", None))
        if size is not None:
            return None if size.shape.rank else int(size)
    return None


def effects_of(dataset: tf.data.Dataset) -> set[Effect]:
    """Returns the effects of all functions in a pipeline."""
    graphs = [graph for source in sources(dataset) for graph in graphs_of(source)]
    return {impurity.effect for graph in graphs for impurity in impurities(graph)}


def has_state(dataset: tf.data.Dataset) -> bool:
    """Returns whether any function in a pipeline is impure, as with random numbers or Python."""
    return bool(effects_of(dataset))


def has_random_ops(dataset: tf.data.Dataset) -> bool:
    """Returns whether functions in a pipeline use TensorFlow's or Keras's random generators."""
    # Keras's generators are variables.
    return bool(effects_of(dataset) & {Effect.DRAWS, Effect.MODIFIES_STATE})


def calls_stateful_python(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline has a generator, or a Python function that may keep a state."""
    return Effect.PYTHON in effects_of(dataset)


def calls_python(dataset: tf.data.Dataset) -> bool:
    """Returns whether functions in a pipeline call Python code."""
    return any("PyFunc" in op.type for source in sources(dataset) for op in operations(source))


def reads_tfrecord_files(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline reads whole TFRecord files."""
    others = [source for source in sources(dataset) if not DatasetInfo(source).reads_records]
    return any(
        kind_of(source) == "tfrecord" or any("TFRecord" in op.type for op in operations(source))
        for source in others
    )


def is_random_map(dataset: tf.data.Dataset) -> bool:
    """Returns whether the last transformation is a `map` that draws random numbers."""
    return kind_of(dataset) == "map" and has_draws(traced(dataset._map_func).graph)


def is_per_shard(dataset: tf.data.Dataset) -> bool:
    """Returns whether the script has stated that the function of a `map` may run on shards."""
    return isinstance(dataset._map_func._func, PerShard)


def is_parallel(dataset: tf.data.Dataset) -> bool:
    """Returns whether a transformation may call its function for several elements at once."""
    calls = getattr(dataset, "_num_parallel_calls", None)
    return calls is not None and int(calls) != 1


def has_reproducible_draws(dataset: tf.data.Dataset) -> bool:
    """Returns whether a transformation draws the same random numbers in each run of one process."""
    # With op determinism, tf.data calls stateful functions in order.
    if is_parallel(dataset) and not config.is_op_determinism_enabled():
        return False
    return any(map(has_seeded_draws, graphs_of(dataset)))


def source_arrays(dataset: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the arrays in memory from which a pipeline reads."""
    arrays: list[tf.Tensor] = []
    for source in sources(dataset):
        arrays.extend(tensor for tensor in getattr(source, "_tensors", []) if tensor.shape.rank)
        if DatasetInfo.index.is_set(source):
            arrays.append(tf.constant(DatasetInfo(source).index.paths))
    return arrays


def is_unordered(dataset: tf.data.Dataset) -> bool:
    """Returns whether a transformation was given `deterministic=False`."""
    if "ParallelInterleave" not in type(dataset).__name__:
        return getattr(dataset, "_deterministic", None) == "false"
    if not DatasetInfo.is_unordered.is_set(dataset):
        # A parallel interleave keeps `deterministic` only in its graph. Its input, such as file
        # names, is small enough to serialize.
        nodes = [
            node for node in graph_of(dataset).node if node.op.startswith("ParallelInterleave")
        ]
        DatasetInfo(dataset).is_unordered = any(
            node.attr["deterministic"].s == b"false" for node in nodes
        )
    return bool(DatasetInfo(dataset).is_unordered)


def is_repeatable(dataset: tf.data.Dataset) -> bool:
    """Returns whether every pass is known to yield the same elements in the same order.

    Files and lookup tables count as constant.
    """
    return not has_state(dataset) and not any(map(_may_vary, sources(dataset)))


def _may_vary(dataset: tf.data.Dataset) -> bool:
    """Returns whether a transformation's output may differ between passes.

    Side effects of its functions are not considered here; `has_state` covers those.
    """
    original = original_of(dataset)
    if hasattr(original, "_seed2"):
        return getattr(original, "_reshuffle_each_iteration", True) is not False
    if isinstance(dataset, tf.compat.v1.data.Dataset):  # a wrapper that hides its transformation
        return True
    if kind_of(dataset) == "snapshot":  # it is read back in another order than it was written
        return True
    if len(sources(dataset)) == 1 and kind_of(dataset) not in _FIXED_SOURCES:
        return True
    if holds_datasets(dataset):
        return True
    if is_unordered(dataset) or dataset.options().deterministic is False:
        return True
    return any(op.type in _VARIABLE_READS for op in operations(dataset))


def holds_datasets(dataset: tf.data.Dataset) -> bool:
    """Returns whether a transformation holds variant tensors, which may be nested datasets.

    `sources` does not find such datasets.
    """
    return any(tensor.dtype == tf.variant for tensor in held_tensors(dataset))


def held_tensors(dataset: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the arrays of a source, and what the functions of a transformation have captured."""
    captured = [tensor for graph in graphs_of(dataset) for tensor in graph.external_captures]
    return [*getattr(dataset, "_tensors", []), *captured]


def operations(dataset: tf.data.Dataset) -> list[tf.Operation]:
    """Returns the ops of a transformation's functions, and of the functions that these call."""
    graphs = graphs_of(dataset)
    for graph in graphs:
        for op in graph.get_operations():
            graphs.extend(called for called in called_graphs(op) if called is not None)
    return [op for graph in graphs for op in graph.get_operations()]


def graphs_of(dataset: tf.data.Dataset) -> list[tf.Graph]:
    """Returns the traced functions of a dataset's last transformation."""
    functions = map(traced, dataset._functions())
    return [function.graph for function in functions if hasattr(function, "graph")]


def traced(wrapper: StructuredFunctionWrapper) -> tf.types.experimental.ConcreteFunction:
    """Returns a transformation's function as the script has written it.

    tf.data may be running a copy with other random operations; see `randomness.unseeded`.
    """
    return FunctionInfo.as_written.get(wrapper, wrapper.function)


def without_read_ahead(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns the same data without prefetching at the end of the pipeline."""
    options = tf.data.Options()
    optimization = dataset.options().experimental_optimization
    options.experimental_optimization.apply_default_optimizations = False
    if optimization.shuffle_and_repeat_fusion is None:  # a default that decides the order
        options.experimental_optimization.shuffle_and_repeat_fusion = (
            optimization.apply_default_optimizations is not False
        )
    inner = dataset._inputs()[0] if "Prefetch" in type(dataset).__name__ else dataset
    return inner.with_options(options)


def read_chain(
    dataset: tf.data.Dataset, *, is_batched: bool = True, may_draw: bool = False
) -> Node:
    """Returns the pipeline as a tree of nodes.

    `is_batched` says whether the elements of `dataset` are batches. Without `may_draw`, a `map`
    that draws random numbers is never sharded. With `may_draw`, such a `map` may be sharded unless
    its numbers are reproducible, since sharding would change them.
    """
    kind = kind_of(dataset)
    inputs = dataset._inputs()
    if kind == "batch" and kind_of(inputs[0]) == "dense_to_ragged":
        kind = "ragged_batch"
        inputs = inputs[0]._inputs()
    if kind == "unbatch":
        inputs = _before_batch(inputs[0]) or inputs
    if kind == "rebatch" and batch_size_of(dataset) and _before_batch(inputs[0]):
        kind = "batch"
        inputs = _before_batch(inputs[0])
    nodes = tuple(
        read_chain(upstream, is_batched=is_batched and kind not in BATCHES, may_draw=may_draw)
        for upstream in inputs
    )
    return Node(
        kind,
        nodes,
        lambda: _why_global(kind, dataset, is_batched, may_draw),
        _element_bytes(dataset.element_spec),
        dataset,
        DatasetInfo(dataset).reads_records,
    )


def kind_of(dataset: tf.data.Dataset) -> str:
    """Names the last transformation of a dataset, such as "map"."""
    if DatasetInfo.ramp.is_set(dataset):
        return "rampable"
    if DatasetInfo.original.is_set(dataset):
        return "shuffle"  # a copy of the user's
    name = re.sub(r"(Dataset)?(V\d)?$", "", type(dataset).__name__.lstrip("_"))
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
    return _KINDS.get(name, name)


def _why_global(
    kind: str, dataset: tf.data.Dataset, is_batched: bool, may_draw: bool
) -> Reason | None:
    if kind == "map":
        why_not = why_not_for_shards if is_batched else _why_impure
        if not may_draw:
            reason = why_not(dataset, may_draw=False)
            only_draws = reason and not why_not(dataset, may_draw=True)
            return Reason(Unsharded.DRAWS_ALIKE) if only_draws else reason
        return why_not(
            dataset, may_draw=is_per_shard(dataset) or not has_reproducible_draws(dataset)
        )
    if kind == "cache" and dataset._filename.numpy():
        return Reason(Unsharded.CACHE_FILE)
    if kind == "cache" and not is_repeatable(dataset):
        return Reason(Unsharded.CACHE_VARIES)
    if kind == "shuffle" and (
        _held_bytes(dataset) > _MAX_SERIALIZED_BYTES or resource_of(dataset) is None
    ):
        return Reason(Unsharded.LARGE_SHUFFLE)
    if kind == "unbatch" and not _before_batch(dataset._inputs()[0]):
        return Reason(Unsharded.UNBATCHES)
    if kind == "padded_batch" and any(
        int(size) < 0 for shape in tf.nest.flatten(dataset._padded_shapes) for size in shape
    ):
        return Reason(Unsharded.PADS)
    return None


def _why_impure(dataset: tf.data.Dataset, *, may_draw: bool) -> Reason | None:
    impurity = next(impurities(traced(dataset._map_func).graph, may_draw=may_draw), None)
    if impurity is None:
        return None
    if may_draw and impurity.effect is Effect.MODIFIES_STATE:
        # The state is not a random generator's, so `num_parallel_calls` would not help.
        return Reason(Unsharded.FUNCTION, str(impurity))
    return Reason(_IMPURE.get(impurity.effect, Unsharded.FUNCTION), str(impurity))


def _held_bytes(dataset: tf.data.Dataset) -> int:
    total = 0
    for transformation in sources(dataset):
        for tensor in held_tensors(transformation):
            if tensor.dtype == tf.string and tf.executing_eagerly():
                total += int(tf.strings.length(tensor).numpy().sum(dtype=np.int64))
            else:
                total += (tensor.shape.num_elements() or 0) * tensor.dtype.size
    return total


def why_not_for_shards(dataset: tf.data.Dataset, *, may_draw: bool) -> Reason | None:
    """Returns why the function of a `map` of batches cannot run on shards; None if it can."""
    reason = _why_impure(dataset, may_draw=may_draw)
    if reason:
        return reason
    try:
        retraced = retraced_for_shards(dataset)
    except Exception as error:  # the user's function needs the batch size that it was written for
        detail = f"does not accept a shard of a batch ({type(error).__name__})"
        cause = Unsharded.FIXED_SIZE if is_per_shard(dataset) else Unsharded.COMBINES_SAMPLES
        return Reason(cause, detail)
    if retraced is not dataset and DatasetInfo(retraced).has_changed:
        detail = "uses Python values that have changed since `map` was called"
        return Reason(Unsharded.FUNCTION, detail)
    if is_per_shard(dataset):
        return None
    detail = why_not_per_sample(traced(retraced._map_func).graph, may_draw=may_draw)
    return Reason(Unsharded.COMBINES_SAMPLES, detail) if detail else None


def _computation(dataset: tf.data.Dataset) -> list[object]:
    """Describes what the function of a `map` computes, without names that differ by trace."""
    ops = operations(dataset)
    positions = {op: position for position, op in enumerate(ops)}
    computation: list[object] = []
    for op in ops:
        names = [attribute.name for attribute in op.op_def.attr if "func" not in attribute.type]
        inputs = [(positions[tensor.op], tensor.value_index) for tensor in op.inputs]
        computation.append((op.type, inputs, [op.node_def.attr[name] for name in names]))
    return [*computation, *(tensor.ref() for tensor in held_tensors(dataset))]


def _before_batch(batches: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the input of the `batch` that made `batches`, as a list of one dataset.

    The list is empty unless `unbatch` would restore exactly the samples of that input.
    """
    while kind_of(batches) in ("prefetch", "options", "restructured"):
        if kind_of(batches) == "restructured":
            # TensorFlow inserts a map of its own, which encodes sparse tensors as dense ones.
            batches = batches._inputs()[0]
        batches = batches._inputs()[0]

    if kind_of(batches) == "batch" and not batches._drop_remainder:
        return batches._inputs()
    return []


def retraced_for_shards(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns a version of a `map` of batches that accepts any batch size.

    Its function is traced again only if the size was static.
    """
    batches = dataset._inputs()[0]
    spec = tf.nest.map_structure(with_unknown_batch_size, batches.element_spec)
    if spec == batches.element_spec:
        return dataset
    if not DatasetInfo.retraced.is_set(dataset):
        any_batches = tf.data.experimental.from_variant(
            tf.data.experimental.to_variant(batches), spec
        )
        retraced = any_batches.map(dataset._map_func._func)
        # The script may since have rebound a name that the function reads, as a loop does.
        current = batches.map(dataset._map_func._func)
        DatasetInfo(retraced).has_changed = _computation(current) != _computation(dataset)
        DatasetInfo(dataset).retraced = retraced
    return DatasetInfo(dataset).retraced


def _element_bytes(spec: object) -> int | None:
    specs = tf.nest.flatten(spec)
    if not all(
        isinstance(component, tf.TensorSpec)
        and component.shape.is_fully_defined()
        and component.dtype != tf.variant
        for component in specs
    ):
        return None
    return sum(
        math.prod(component.shape) * (component.dtype.size or _STRING_BYTES) for component in specs
    )


def call_mapped(dataset: tf.data.Dataset, element: object, stream: int | None = None) -> object:
    """Calls the traced function of a `map` or `filter` on an element of its input.

    If `stream` is given, the function draws from the random stream with that number, which is
    usually a rank.
    """
    wrapper = dataset._predicate if kind_of(dataset) == "filter" else dataset._map_func
    return call_traced(wrapper, element, stream)


def call_traced(wrapper: StructuredFunctionWrapper, element: object, stream: int | None) -> object:
    """Calls any function of a transformation; see `call_mapped`."""
    tensors = structure.to_tensor_list(wrapper._input_structure, element)
    if stream is None:
        outputs = traced(wrapper)(*tensors)
    else:
        outputs = call_on_stream(traced(wrapper), tensors, stream)
    return structure.from_compatible_tensor_list(wrapper.output_structure, outputs)
