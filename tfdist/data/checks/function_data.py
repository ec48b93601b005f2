"""Detects a function of `distribute_datasets_from_function` that gives all ranks the same data.

Equal pipelines do not prove that: Python code, variables and files may differ between ranks. And
constant data, as in a benchmark, would be the same after sharding.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist.comm.process_group import ProcessGroup
from tfdist.data.analysis.chain import (
    calls_python,
    has_state,
    held_tensors,
    kind_of,
    operations,
    sources,
)
from tfdist.data.checks.facts import checksum_of_pipeline
from tfdist.data.checks.fingerprint import fingerprint_of, joined
from tfdist.errors import UnsupportedError

BatchCheck: TypeAlias = Callable[[Sequence[object]], None]
"""Checks the first batches of a rank's replicas. It is a collective."""

_IN_MEMORY = ("range", "tensor", "tensor_slice")
# `from_tensors`, and the transformations that make no different elements from equal ones.
_CONSTANT = ("tensor", "batch", "cache", "map", "options", "prefetch", "repeat", "shuffle", "take")
_HANDLES = (tf.resource, tf.variant)
_MIN_LABELS = 32  # fewer may be equal on all ranks by chance


def check_function_data(dataset: tf.data.Dataset, group: ProcessGroup) -> BatchCheck | None:
    """Refuses a dataset that is certain to have the same samples on all ranks.

    This is a collective: every rank must call it.

    Returns:
        The check that must follow, if only the first batches can tell.
    """
    if not is_common(checksum_of_pipeline(dataset), group):
        return None
    chain = sources(dataset)
    if all(kind_of(source) in _CONSTANT for source in chain) and not has_state(dataset):
        return None
    if calls_python(dataset):
        # Shards of sorted data, shuffled with one seed, have the same sequence of labels.
        return functools.partial(_check_batch, group=group, by_labels=False)

    arrays = [
        array for source in chain if kind_of(source) == "tensor_slice" for array in source._tensors
    ]
    if all(map(_is_transparent, chain)) and not all(map(_has_equal_rows, arrays)):
        raise _unsharded_error(group, "pipeline")
    return functools.partial(_check_batch, group=group, by_labels=any(map(_has_strings, chain)))


def is_common(checksum: int, group: ProcessGroup) -> bool:
    """Returns whether there are several ranks, all with this checksum. This is a collective."""
    checksums = group.all_gather_stacked(np.array(checksum), "compare the ranks' data")
    return len(checksums) > 1 and len(set(checksums.tolist())) == 1


def _is_transparent(source: tf.data.Dataset) -> bool:
    """Returns whether `checksum_of_pipeline` covers all that a transformation reads."""
    if len(sources(source)) == 1 and kind_of(source) not in _IN_MEMORY:
        return False
    return not _has_strings(source) and all(
        tensor.dtype not in _HANDLES for tensor in held_tensors(source)
    )


def _has_strings(source: tf.data.Dataset) -> bool:
    """Returns whether a transformation handles strings, which may name a host's own files."""
    outputs = [output for op in operations(source) for output in op.outputs]
    parts = (*tf.nest.flatten(source.element_spec), *outputs)
    return any(getattr(part, "dtype", None) == tf.string for part in parts)


def _has_equal_rows(tensor: tf.Tensor) -> bool:
    if not tensor.shape.rank or tensor.shape[0] < 2:
        return True
    with tf.device("CPU:0"):
        return all(bool(tf.reduce_all(rows == tensor[:1])) for rows in (tensor[:2], tensor))


def _check_batch(shards: Sequence[object], group: ProcessGroup, *, by_labels: bool) -> None:
    """Raises if all ranks have the same first batch. This is a collective.

    With `by_labels`, only the labels are compared if there are enough of them. Random augmentation
    changes the floats, and would hide that the ranks read the same files.
    """
    parts = tf.nest.flatten(shards, expand_composites=True)
    tensors = [one for one in parts if isinstance(one, tf.Tensor) and one.dtype not in _HANDLES]
    varying = [tensor for tensor in tensors if not _has_equal_rows(tensor)]
    num_labels = sum(one.shape.num_elements() for one in varying if not one.dtype.is_floating)
    with tf.device("CPU:0"):
        if not varying:
            checksum = group.rank
        elif by_labels and num_labels >= _MIN_LABELS:
            checksum = int(fingerprint_of(varying, "all"))
        else:
            checksum = int(joined([fingerprint_of(tensor, "all") for tensor in tensors]))
    if is_common(checksum, group):
        raise _unsharded_error(group, "first batch")


def _unsharded_error(group: ProcessGroup, evidence: str) -> UnsupportedError:
    return UnsupportedError(
        "The function of `distribute_datasets_from_function` gives all ranks the same data, so "
        "each sample would count several times. Shard it with `.shard(context.num_input_pipelines, "
        "context.input_pipeline_id)`, or use a dataset of global batches instead of the function. "
        'If this is intended, pass check_input="off".',
        ranks=group.size,
        same=evidence,
    )
