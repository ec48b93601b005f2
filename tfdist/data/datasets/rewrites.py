"""Rewrites of a pipeline that would go wrong on several ranks."""

import logging

import tensorflow as tf

from tfdist.data.datasets.chain import call_mapped, read_chain, sources
from tfdist.data.datasets.iteration_count import graph_of
from tfdist.data.datasets.rebuild import on_element, reapply, remap
from tfdist.data.sharding_plan import Node, ORDER
from tfdist.errors import UnsupportedError

_log = logging.getLogger(__name__)


def rewrite_for_ranks(dataset: tf.data.Dataset, rank: int) -> tf.data.Dataset:
    """A dataset that yields the same order on all ranks, and writes no file that another rank writes.

    ```
    deterministic=False     ignored; options need no rewrite, since later ones win
    cache("file")           cache("file.rank1")
    ```

    The dataset is returned as it is if it needs no rewrite, or if a later transformation cannot be reapplied; then the comparison
    of fingerprints shows whether it mattered.
    """
    if any(map(_is_unordered, sources(dataset))) and rank == 0:
        _log.info("The data is read in order despite deterministic=False: all ranks must read the same samples.")
    if not _needs_rewrite(dataset):
        return dataset
    if not hasattr(dataset, "tfdist_rewritten"):  # once, so that the next `fit` continues the sequence of shuffles
        dataset.tfdist_rewritten = _rewrite(read_chain(dataset), rank)
    return dataset.tfdist_rewritten


def _needs_rewrite(dataset: tf.data.Dataset) -> bool:
    return any(_is_unordered(each) or _cache_file(each) for each in sources(dataset))


def _cache_file(dataset: tf.data.Dataset) -> str:
    return dataset._filename.numpy().decode() if "Cache" in type(dataset).__name__ else ""


def _is_unordered(dataset: tf.data.Dataset) -> bool:
    if "ParallelInterleave" not in type(dataset).__name__:
        return getattr(dataset, "_deterministic", None) == "false"
    # Only its graph has the argument. Its input, such as file names, is small enough to serialize.
    graph = graph_of(dataset)
    return any(node.op.startswith("ParallelInterleave") and node.attr["deterministic"].s == b"false" for node in graph.node)


def _rewrite(node: Node, rank: int) -> tf.data.Dataset:
    given = node.dataset
    if not _needs_rewrite(given):
        return given
    if len(node.inputs) == 1:
        upstream = _rewrite(node.inputs[0], rank)
        if node.kind == "map":
            return remap([node], on_element(lambda element: call_mapped(given, element), upstream), upstream)
        if node.kind == "parallel_interleave":
            arguments = (given._map_func._func, given._cycle_length, given._block_length, given._num_parallel_calls)
            return upstream.interleave(*arguments, deterministic=True)
        if _cache_file(given):
            return upstream.cache(f"{_cache_file(given)}.rank{rank}")
        if node.kind in (*ORDER, "batch", "cache") and node.kind != "unbatch":
            return reapply(node, upstream)
    if file := next(filter(None, map(_cache_file, sources(given))), ""):
        raise UnsupportedError(
            "Each rank needs its own cache file, which cannot be arranged before this transformation: use `cache()` in memory, "
            "or cache after it.",
            cache=file,
            transformation=node.kind,
        )
    return given
