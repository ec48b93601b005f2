"""Collects facts about a pipeline, such as its length, its seeds and a hash of its file names.

Ranks compare these facts where they cannot compare whole batches. When batches differ, `diagnosis`
infers the cause from the facts, so the two modules use the same keys.
"""

import os
import zlib

import numpy as np
import tensorflow as tf

from tfdist.data.analysis.chain import (
    effects_of,
    graphs_of,
    held_tensors,
    is_parallel,
    kind_of,
    operations,
    source_arrays,
    sources,
)
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.analysis.map_analysis import Effect
from tfdist.data.analysis.resources import original_of
from tfdist.data.checks.fingerprint import fingerprint_of
from tfdist.data.randomness.random_maps import captured_from, has_draws

_MAX_FACTS = 8
_MAX_LABELS = 2**25  # testing them takes a copy


def facts_of(dataset: tf.data.Dataset) -> dict[str, object]:
    """Returns the facts from which `explain_difference` infers why ranks read different data."""
    chain = sources(dataset)
    shuffles = [source for source in map(original_of, chain) if hasattr(source, "_seed2")]
    seeds = [[int(shuffle._seed), int(shuffle._seed2)] for shuffle in shuffles]
    facts: dict[str, object] = {
        "elements": int(dataset.cardinality()),
        "shuffle seeds": seeds[:_MAX_FACTS],
        "lookups": lookups_of(dataset),
        "not in order": any(
            getattr(source, "_deterministic", "") == "false"
            or source.options().deterministic is False
            for source in chain
        ),
        "snapshot": any(kind_of(source) == "snapshot" for source in chain),
        "Python": Effect.PYTHON in effects_of(dataset),
        "drawn in parallel": any(
            is_parallel(source) and any(map(has_draws, graphs_of(source))) for source in chain
        ),
    }
    if any(map(_depends_on_cores, chain)):
        facts["cores"] = os.cpu_count()
    facts.update(_source_facts(source_arrays(dataset)))
    for source in chain:
        if DatasetInfo.facts.is_set(source):
            facts.update(DatasetInfo(source).facts)
            break

    shards = [
        [int(source._num_shards), int(source._index)]
        for source in chain
        if hasattr(source, "_num_shards")
    ]
    if shards:
        facts["shard"] = shards
    return facts


def lookups_of(dataset: tf.data.Dataset) -> int:
    """Fingerprints the integer tables that a pipeline's functions look up; 0 if there are none.

    A typical table maps class names to labels. A rank that maps only its own samples cannot compare
    those labels with other ranks, so ranks compare the tables instead.
    """
    fingerprints = []
    for source in sources(dataset):
        if not DatasetInfo.lookups.is_set(source):
            with tf.init_scope(), tf.device("CPU:0"):
                tables = filter(None, map(looked_up, operations(source)))
                DatasetInfo(source).lookups = [int(fingerprint_of(t, "all")) for t in tables]
        fingerprints += DatasetInfo(source).lookups
    return zlib.crc32(repr(fingerprints).encode()) if fingerprints else 0


def checksum_of_arrays(dataset: tf.data.Dataset) -> int:
    """Fingerprints a pipeline's source arrays, except floats that hosts may round differently."""
    checksums = []
    for source in sources(dataset):
        if not DatasetInfo.array_checksum.is_set(source):
            exact = [
                int(fingerprint_of(array, "start" if array.dtype == tf.string else "all"))
                for array in getattr(source, "_tensors", [])
                if array.shape.rank and _is_exact(array)
            ]
            DatasetInfo(source).array_checksum = zlib.crc32(repr(exact).encode())
        checksums.append(DatasetInfo(source).array_checksum)
    return zlib.crc32(repr(checksums).encode())


def checksum_of_pipeline(dataset: tf.data.Dataset) -> int:
    """Fingerprints all that selects a pipeline's samples: its arrays, arguments and constants."""
    parts: list[object] = [lookups_of(dataset)]
    for source in sources(dataset):
        tensors = [value for value in vars(source).values() if isinstance(value, tf.Tensor)]
        with tf.init_scope(), tf.device("CPU:0"):
            eager = [
                one for one in (*tensors, *held_tensors(source)) if not tf.is_symbolic_tensor(one)
            ]
            parts += [kind_of(source), *(int(fingerprint_of(one, "all")) for one in eager)]
        constants = (op.get_attr("value") for op in operations(source) if op.type == "Const")
        parts += [zlib.crc32(constant.SerializeToString()) for constant in constants]
        # `tf.split(batch, size)[rank]` differs between ranks only in the output that it takes.
        parts += [tensor.value_index for op in operations(source) for tensor in op.inputs]
    return zlib.crc32(repr(parts).encode())


def _is_exact(array: tf.Tensor) -> bool:
    if not array.dtype.is_floating:
        return not array.dtype.is_complex
    may_be_labels = array.shape.rank <= 2 and array.shape.num_elements() <= _MAX_LABELS
    return may_be_labels and bool(tf.reduce_all(array == tf.floor(array)))


def looked_up(op: tf.Operation) -> list[tf.Tensor]:
    """Returns the contents of the constant table or array of integers that an operation reads."""
    if op.type not in ("GatherV2", "GatherNd", "LookupTableFindV2"):
        return []
    table = captured_from(op.inputs[0])
    if not op.outputs[0].dtype.is_integer:
        return []
    if op.type != "LookupTableFindV2":
        is_constant = not tf.is_symbolic_tensor(table) or table.op.type == "Const"
        return [tf.constant(tf.get_static_value(table))] if is_constant else []
    if tf.is_symbolic_tensor(table):
        return []
    try:
        keys, values = tf.raw_ops.LookupTableExportV2(
            table_handle=table, Tkeys=op.inputs[1].dtype, Tvalues=op.outputs[0].dtype
        )
    except tf.errors.OpError:  # it is not initialized, or cannot list its keys
        return []
    # The keys may be paths that differ between hosts, so only their order counts.
    return [tf.gather(values, np.argsort(keys.numpy(), axis=None))]


def _depends_on_cores(dataset: tf.data.Dataset) -> bool:
    """Returns whether TensorFlow chooses the cycle length of an `interleave`."""
    length = getattr(dataset, "_cycle_length", None)
    return length is not None and int(length) == tf.data.AUTOTUNE


def _source_facts(arrays: list[tf.Tensor]) -> dict[str, int]:
    """Returns fingerprints of the file names in `arrays`, both as listed and sorted.

    If no array holds file names, it returns fingerprints of the arrays' first samples.
    """
    for names in arrays:
        if names.dtype == tf.string and names.shape.rank == 1:
            return {
                "files": int(fingerprint_of(names)),
                "files, sorted": int(fingerprint_of(tf.constant(np.sort(names.numpy())))),
            }
    first = [array[:_MAX_FACTS] for array in arrays]
    # `fingerprint_of` omits floats if there are other types, so they get their own fingerprint.
    floats = [array for array in first if array.dtype.is_floating]
    return {"first rows": int(fingerprint_of(first)), "first numbers": int(fingerprint_of(floats))}
