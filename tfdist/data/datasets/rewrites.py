"""What would go wrong on several ranks in a dataset, mended."""

import logging
from typing import Any

import tensorflow as tf

from tfdist.data.datasets.chain import call_mapped, read_chain, sources
from tfdist.data.datasets.iteration_count import graph_of
from tfdist.data.datasets.rebuild import do_again, map_again, of_one
from tfdist.data.sharding_plan import Link, ORDER

_log = logging.getLogger(__name__)


def mended(dataset: tf.data.Dataset, rank: int) -> tf.data.Dataset:
    """A dataset that gives the same rows in the same order on all ranks, and writes no file that another rank writes.

    ```
    deterministic=False     as if it was not said; options need no such care: later ones win
    cache("file")           cache("file.rank1")
    ```

    It is the same dataset if nothing is to be mended, or if what stands above that cannot be made anew; then ranks find out, when
    they compare what they read, whether it mattered.
    """
    chain = sources(dataset)
    if any(map(_is_told_not_to_wait, chain)) and rank == 0:
        _log.info("The data is read in order, though it was told deterministic=False: all ranks must read the same rows.")
    if not any(map(_needs_mending, chain)):
        return dataset
    if not hasattr(dataset, "tfdist_mended"):  # made once: the next `fit` shuffles on
        dataset.tfdist_mended = _made_again(read_chain(dataset), rank)
    return dataset.tfdist_mended


def _needs_mending(dataset: Any) -> bool:
    return _is_told_not_to_wait(dataset) or _file_of(dataset) != ""


def _file_of(dataset: Any) -> str:
    """The file that a cache writes; empty if it is in memory."""
    return dataset._filename.numpy().decode() if "Cache" in type(dataset).__name__ else ""


def _is_told_not_to_wait(dataset: Any) -> bool:
    if "ParallelInterleave" not in type(dataset).__name__:
        return getattr(dataset, "_deterministic", None) == "false"
    # It does not keep what it was told; its graph has it. What it reads from, such as names of files, is small.
    graph = graph_of(dataset)
    return any(node.op.startswith("ParallelInterleave") and node.attr["deterministic"].s == b"false" for node in graph.node)


def _made_again(link: Link, rank: int) -> Any:
    given = link.dataset
    if not any(map(_needs_mending, sources(given))):
        return given
    made = _made_on(_made_again(link.inputs[0], rank), link, rank) if len(link.inputs) == 1 else None
    files = [_file_of(each) for each in sources(given) if _file_of(each)]
    if made is None and files:
        raise ValueError(
            "Each rank caches in a file of its own, which cannot be arranged below this transformation: use `cache()` in memory, "
            f"or cache after it. Received: cache({files[0]!r}) before {link.kind}."
        )
    return given if made is None else made


def _made_on(below: Any, link: Link, rank: int) -> Any:
    given = link.dataset
    if link.kind == "map":
        return map_again([link], of_one(lambda element: call_mapped(given, element), below), below)
    if link.kind == "parallel_interleave":
        arguments = (given._map_func._func, given._cycle_length, given._block_length, given._num_parallel_calls)
        return below.interleave(*arguments, deterministic=True)
    if _file_of(given):
        return below.cache(f"{_file_of(given)}.rank{rank}")
    return do_again(link, below) if link.kind in (*ORDER, "batch", "cache") and link.kind != "unbatch" else None
