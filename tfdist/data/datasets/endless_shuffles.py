"""Gives each later iterator over `shuffle(...).repeat()` seed generators of its own.

Each repetition takes a seed from the shuffle's generator, also one that is only read ahead. Ranks
read ahead by different amounts, so after one iterator their generators may differ. The first
iterator reads the user's dataset, and so has the order of one process.
"""

import zlib

import tensorflow as tf

from tfdist.data.datasets.chain import read_chain, sources, traced
from tfdist.data.datasets.dataset_info import DatasetInfo, FunctionInfo
from tfdist.data.datasets.resources import original_of
from tfdist.data.datasets.table import can_reapply, reapply
from tfdist.data.sharding_plan import Node


def with_own_generators(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns the dataset for the next iterator that all ranks create, and counts that iterator.

    It is the same dataset if that is the first, or if a transformation cannot be reapplied.
    """
    shuffles = {
        original_of(upstream)
        for source in sources(dataset)
        if type(source).__name__.endswith("RepeatDataset") and int(source._count) < 0
        for upstream in sources(source)
        if _reshuffles(upstream)
    }
    if not shuffles or int(dataset.cardinality()) >= 0:
        return dataset
    # One count for all keeps shuffles with equal seeds in step, as those of images and masks.
    count = max(DatasetInfo(shuffle).repeated for shuffle in shuffles)
    for shuffle in shuffles:
        DatasetInfo(shuffle).repeated = count + 1
    rebuilt = _rebuild(read_chain(dataset), count, {}) if count else None
    return dataset if rebuilt is None else rebuilt


def _reshuffles(dataset: tf.data.Dataset) -> bool:
    original = original_of(dataset)
    flags = ("_reshuffle_each_iteration", "_rerandomize")
    return any(getattr(original, flag, False) for flag in flags)


def _rebuild(
    node: Node, count: int, shuffles: dict[tf.data.Dataset, tf.data.Dataset]
) -> tf.data.Dataset | None:
    """Replaces the shuffles of a pipeline; None if it cannot. `shuffles` has those so far."""
    dataset = node.dataset
    # A cache keeps the order of its first pass, and a copy would lose what it holds.
    if node.kind == "cache" or not any(map(_reshuffles, sources(dataset))):
        return dataset
    if hasattr(dataset, "_impl"):  # a reader of files, which wraps a `flat_map`
        return _rebuild(read_chain(dataset._impl, is_batched=False), count, shuffles)
    inputs = [_rebuild(upstream, count, shuffles) for upstream in node.inputs]
    if any(upstream is None for upstream in inputs):
        return None
    if node.kind in ("random", "shuffle"):
        original = original_of(dataset)
        if original not in shuffles:
            shuffles[original] = _reseeded(original, inputs, count)
        return shuffles[original]
    if not can_reapply(node):
        return None
    if all(new is old.dataset for new, old in zip(inputs, node.inputs, strict=True)):
        return dataset

    rebuilt = reapply(node, *inputs)
    if node.kind == "map":  # so that it is sharded as the user's is
        FunctionInfo(rebuilt._map_func).as_written = traced(dataset._map_func)
        if DatasetInfo.retraced.is_set(dataset):
            DatasetInfo(rebuilt).retraced = DatasetInfo(dataset).retraced
    return rebuilt


def _reseeded(
    original: tf.data.Dataset, inputs: list[tf.data.Dataset], count: int
) -> tf.data.Dataset:
    seed = zlib.crc32(f"{int(original._seed)} {int(original._seed2)} {count}".encode())
    if inputs:
        reseeded = inputs[0].shuffle(original._buffer_size, seed, _reshuffles(original))
    else:
        reseeded = tf.data.Dataset.random(seed, True)
    DatasetInfo(reseeded).counted_as = original
    return reseeded
