"""What a dataset was made from, and what can be told of it."""

import math
import os
import re
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.python.data.util import structure

from tfdist.data.fingerprint import fingerprint_of
from tfdist.data.map_analysis.functions import called_graphs, why_not_per_sample, why_not_pure
from tfdist.data.sharding_plan import BATCHES, Link

_KINDS = {"parallel_map": "map", "parallel_batch": "batch"}
_MANY = 8
_STRING_BYTES = 64


def unseeded_shuffle(dataset: Any) -> bool:
    """Whether a dataset shuffles by a seed that differs between processes."""
    shuffles = [each for each in sources(dataset) if "Shuffle" in type(each).__name__ and hasattr(each, "_seed2")]
    return any(int(each._seed) == int(each._seed2) == 0 for each in shuffles)


def sources(dataset: Any) -> list[Any]:
    """The dataset and those it was made from, the last transformation first."""
    found = [dataset]
    for inner in found:
        names = getattr(inner, "_filenames", None)
        inputs: list[Any] = getattr(inner, "_inputs", list)()
        found.extend(inputs or ([names] if isinstance(names, tf.data.Dataset) else []))
    return found


def ramp_of(dataset: Any) -> Any:
    """What `tfdist.data.rampable` made changeable of a dataset, or of what it was made from, else None."""
    return next((inner.tfdist_ramp for inner in sources(dataset) if hasattr(inner, "tfdist_ramp")), None)


def static_batch_size(dataset: Any) -> int | None:
    """The global batch size that a dataset was batched with, where it can be seen, else None."""
    ramp = ramp_of(dataset)
    if ramp is not None:
        return int(ramp.size.numpy())
    for spec in tf.nest.flatten(dataset.element_spec):
        shape = getattr(spec, "shape", None)
        if shape is not None and shape.rank and shape[0] is not None:
            return int(shape[0])
    return batch_size_of(*sources(dataset))


def batch_size_of(*transformations: Any) -> int | None:
    """The size that the first of them that batches was given; None if there is none, or it has several sizes."""
    given = (getattr(each, "_batch_size", getattr(each, "_batch_sizes", None)) for each in transformations)
    size = next((each for each in given if each is not None), None)
    return None if size is None or size.shape.rank else int(size)


def has_state(dataset: Any) -> bool:
    """Whether functions in a dataset draw random numbers, or call Python."""
    return any(why_not_pure(graph) for inner in sources(dataset) for graph in graphs_of(inner))


def operations(dataset: Any) -> list[Any]:
    """What the functions do that were given to a transformation, and those that they call."""
    graphs = graphs_of(dataset)
    for graph in graphs:
        graphs.extend(called for op in graph.get_operations() for called in called_graphs(op) if called is not None)
    return [op for graph in graphs for op in graph.get_operations()]


def graphs_of(dataset: Any) -> list[Any]:
    """The graphs of the functions that were given to a transformation."""
    return [wrapper.function.graph for wrapper in dataset._functions() if hasattr(wrapper.function, "graph")]


def without_read_ahead(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """The same data, of which no more is read than is asked for at the end of the chain."""
    options = tf.data.Options()
    options.experimental_optimization.apply_default_optimizations = False
    inner = dataset._inputs()[0] if "Prefetch" in type(dataset).__name__ else dataset
    return inner.with_options(options)


def read_chain(dataset: Any, *, is_batched: bool = True) -> Link:
    """Reads how a dataset was made, whose elements are batches until the transformation that batches."""
    kind, inputs = _kind(dataset), dataset._inputs()
    if kind == "batch" and _kind(inputs[0]) == "dense_to_ragged":
        kind, inputs = "ragged_batch", inputs[0]._inputs()
    if kind == "unbatch":
        inputs = _rows_that_were_batched(inputs[0]) or inputs
    if kind == "rebatch" and batch_size_of(dataset) and _rows_that_were_batched(inputs[0]):
        kind, inputs = "batch", _rows_that_were_batched(inputs[0])
    links = tuple(read_chain(each, is_batched=is_batched and kind not in BATCHES) for each in inputs)
    return Link(kind, links, _why_whole(kind, dataset, is_batched), _row_bytes(dataset.element_spec), dataset)


def _kind(dataset: Any) -> str:
    if hasattr(dataset, "tfdist_ramp"):
        return "rampable"
    if hasattr(dataset, "tfdist_given"):
        return "shuffle"  # done again by us
    name = re.sub(r"(Dataset)?(V\d)?$", "", type(dataset).__name__.lstrip("_"))
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
    return _KINDS.get(name, name)


def _why_whole(kind: str, dataset: Any, is_batched: bool) -> Callable[[], str]:
    if kind == "map" and is_batched:
        return lambda: _why_not_for_a_part(dataset)
    if kind == "map":
        return lambda: _of_function(why_not_pure(dataset._map_func.function.graph))
    if kind == "cache":
        return lambda: "cache writes all rows to a file" if dataset._filename.numpy() else ""
    if kind == "unbatch":
        return lambda: "" if _rows_that_were_batched(dataset._inputs()[0]) else "unbatch needs whole batches"
    if kind == "padded_batch":
        return lambda: "" if _pads_to_known_shapes(dataset) else "padded_batch needs the longest row"
    return str


def _rows_that_were_batched(batches: Any) -> list[Any]:
    """What `unbatch` undoes, where nothing was done to the batches; else nothing."""
    while _kind(batches) in ("prefetch", "options", "restructured"):
        # TensorFlow puts a map of its own between: it makes sparse tensors dense.
        batches = batches._inputs()[0]._inputs()[0] if _kind(batches) == "restructured" else batches._inputs()[0]
    return batches._inputs() if _kind(batches) == "batch" and not batches._drop_remainder else []


def _why_not_for_a_part(dataset: Any) -> str:
    try:
        mapped = for_any_rows(dataset)
    except Exception as error:  # the user's function needs what it was written for
        return f"its function does not take a part of a batch ({type(error).__name__})"
    return _of_function(why_not_per_sample(mapped._map_func.function.graph))


def _of_function(reason: str) -> str:
    return reason and f"its function {reason}"


def for_any_rows(dataset: Any) -> Any:
    """A dataset with the function of a `map` of batches, traced once more, for any number of rows."""
    if not hasattr(dataset, "tfdist_for_any_rows"):
        batches = dataset._inputs()[0]
        spec = tf.nest.map_structure(any_rows, batches.element_spec)
        any_batches = tf.data.experimental.from_variant(tf.data.experimental.to_variant(batches), spec)
        dataset.tfdist_for_any_rows = any_batches.map(dataset._map_func._func)
    return dataset.tfdist_for_any_rows


def any_rows(spec: Any) -> Any:
    """What batches look like of which one looks like this."""
    is_batch = isinstance(spec, tf.TensorSpec) and spec.shape.rank
    return tf.TensorSpec([None, *spec.shape[1:]], spec.dtype) if is_batch else spec


def _pads_to_known_shapes(dataset: Any) -> bool:
    return all(int(size) >= 0 for shape in tf.nest.flatten(dataset._padded_shapes) for size in shape)


def _row_bytes(spec: Any) -> int | None:
    sizes = []
    for each in tf.nest.flatten(spec):
        if not isinstance(each, tf.TensorSpec) or not each.shape.is_fully_defined() or each.dtype == tf.variant:
            return None
        sizes.append(math.prod(each.shape) * (each.dtype.size or _STRING_BYTES))
    return sum(sizes)


def call_mapped(dataset: Any, element: Any) -> Any:
    """Calls the function of a `map`, as it was traced, for an element of the dataset before it."""
    wrapper = dataset._map_func
    tensors = structure.to_tensor_list(wrapper._input_structure, element)
    return structure.from_compatible_tensor_list(wrapper.output_structure, wrapper.function(*tensors))


def facts_of(dataset: Any) -> dict[str, Any]:
    """Facts by which `explain_difference` finds the cause."""
    chain = sources(dataset)
    reasons = [why_not_pure(graph) for each in chain for graph in graphs_of(each)]
    facts = {
        "elements": int(dataset.cardinality()),
        "shuffle seeds": [[int(each._seed), int(each._seed2)] for each in chain if hasattr(each, "_seed2")][:_MANY],
        "not in order": any(getattr(e, "_deterministic", "") == "false" or e.options().deterministic is False for e in chain),
        "Python": any("Python" in reason or "Generator" in reason for reason in reasons),
        "drawn in parallel": any(map(_draws_in_parallel, chain)),
        **({"cores": os.cpu_count()} if any(map(_goes_by_cores, chain)) else {}),
        **_files(chain),
        **next((each.tfdist_facts for each in chain if hasattr(each, "tfdist_facts")), {}),
    }
    cuts = [[int(each._num_shards), int(each._index)] for each in chain if hasattr(each, "_num_shards")]
    return {**facts, "shard": cuts} if cuts else facts


def _draws_in_parallel(dataset: Any) -> bool:
    """Whether several calls of a function draw random numbers, in the order in which they happen to."""
    return getattr(dataset, "_num_parallel_calls", None) is not None and any(
        "random" in why_not_pure(graph) for graph in graphs_of(dataset)
    )


def _goes_by_cores(dataset: Any) -> bool:
    """Whether TensorFlow chooses from how many inputs `interleave` takes elements in turns."""
    length = getattr(dataset, "_cycle_length", None)
    return length is not None and int(length) == tf.data.AUTOTUNE


def _files(chain: list[Any]) -> dict[str, Any]:
    """The names of files, by a mark of them in their order, and of them sorted; else the first rows of arrays."""
    arrays = [tensor for dataset in chain for tensor in getattr(dataset, "_tensors", []) if tensor.shape.rank]
    for names in arrays:
        if names.dtype == tf.string and names.shape.rank == 1:
            return {"files": int(fingerprint_of(names)), "files, sorted": int(fingerprint_of(tf.constant(np.sort(names.numpy()))))}
    first = [array[:_MANY] for array in arrays]
    numbers = [array for array in first if array.dtype.is_floating]  # beside others, the first mark leaves them out
    return {"first rows": int(fingerprint_of(first)), "first numbers": int(fingerprint_of(numbers))}
