"""Rewrites the parts of a pipeline that work in one process, but would go wrong on several ranks.

For example, `deterministic=False` would give each rank another order, and all ranks would write the
same cache file. `rewrite_for_ranks` lists the cases. The script's own loops are redirected to the
rewritten pipeline where they must see the same data as `fit`.
"""

import functools
import logging
from collections.abc import Callable, Collection

import tensorflow as tf
from tensorflow.python.data.ops import dataset_ops

from tfdist._compat.patches import Patch, patch
from tfdist.cluster.notice import notice
from tfdist.data.analysis.chain import is_repeatable, is_unordered, read_chain, sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.analysis.resources import resource_of
from tfdist.data.caches.cache_files import (
    agree_on_file,
    avoid_shared_write,
    copy_cache,
    current_file,
    is_cache,
    is_redirected,
    redirect,
    requested_file,
    should_share,
)
from tfdist.data.datasets.global_input import in_order
from tfdist.data.datasets.reapply import can_reapply, reapply
from tfdist.data.datasets.rebuild import no_autograph
from tfdist.data.randomness.endless_shuffles import overread_repeats, with_seeds_by_pass
from tfdist.data.randomness.iteration_count import count_iterators
from tfdist.data.randomness.races import depends_on_timing, without_threads
from tfdist.data.randomness.unseeded import begin_pass, shared_draws
from tfdist.data.sharding_plan import Node
from tfdist.data.table import name_of
from tfdist.errors import UnsupportedError

_log = logging.getLogger(__name__)
_Recache = Callable[[tf.data.Dataset, tf.data.Dataset], tf.data.Dataset | None]
"""A function that takes a user's cache and its rebuilt input, and returns a new cache.

It returns None if the cache cannot be replaced.
"""


def rewrite_for_ranks(
    dataset: tf.data.Dataset, rank: int, on_all_ranks: Callable[[bool], bool] = bool
) -> tf.data.Dataset:
    """Rewrites a dataset so that all ranks read the same order, and no two write the same file.

    ```
    deterministic=False     ignored; options need no rewrite, since later ones win
    order by timing         read without threads; see `races`
    shuffle().repeat()      new seeds for each pass that ends; see `endless_shuffles`
    zip((views, views))     a copy of each unseeded function for each branch
    cache("file")           cache("file.rank1of4"), unless the file is complete
    ```

    A rewrite is impossible if a later transformation cannot be reapplied. For `zip` and `cache`,
    that raises an error. An order by timing is then fixed by reading that whole transformation
    without threads. The other cases are left as they are, and the comparison of fingerprints shows
    whether the ranks' data differs.

    Args:
        dataset: The user's dataset.
        rank: This rank.
        on_all_ranks: A collective that returns whether a condition holds on every rank. By default
            this rank decides alone.
    """
    if any(map(is_unordered, sources(dataset))) and rank == 0:
        _log.info(
            "The data is read in order despite deterministic=False: all ranks must read the same "
            "samples."
        )
    if any(map(_races, sources(dataset))) and rank == 0:
        notice(
            _log,
            "Part of the input pipeline runs without threads, since its order would depend on "
            "timing. To avoid that, shuffle each branch on its own, and draw the numbers that "
            "select samples within `filter`.",
        )
    for cache in filter(is_cache, sources(dataset)):
        if requested_file(cache):
            best_file = agree_on_file(cache, rank, on_all_ranks)
            _redirect_if_possible(dataset, cache, best_file)
    return _rewritten(dataset)


def _redirect_if_possible(dataset: tf.data.Dataset, cache: tf.data.Dataset, file: str) -> None:
    previous = current_file(cache)
    if file == previous:
        return
    redirect(cache, file)
    try:
        _rewritten(dataset)
    except UnsupportedError:
        redirect(cache, previous)


@patch(
    "What a cache holds depends on who fills it, so the script must read it as `fit` does: in "
    "order, and from this rank's file.",
    targets={
        "tf.data.Dataset": ["__iter__", "reduce", "get_single_element"],
        "tf.data.DatasetSpec": ["_to_components"],
    },
)
def redirect_cached_reads(patch: Patch) -> None:
    """Makes the script's own loops over a cached dataset read the rewritten one."""
    count_iterators()
    patch.set(tf.data.Dataset, "__iter__", _redirected(tf.data.Dataset.__iter__))
    for name in ("reduce", "get_single_element"):
        patch.set(tf.data.Dataset, name, _redirected(_as_pass(getattr(tf.data.Dataset, name))))
    to_components = tf.data.DatasetSpec._to_components

    def pass_to_function(self: tf.data.DatasetSpec, value: tf.data.Dataset) -> tf.Tensor:
        # Inside the `tf.function`, an argument's transformations can no longer be seen.
        if tf.executing_eagerly():
            value = _as_fit_reads(value)
            begin_pass(value)
        return to_components(self, value)

    patch.set(tf.data.DatasetSpec, "_to_components", pass_to_function)


def _as_pass(read: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(read)
    def read_anew(self: tf.data.Dataset, *args: object, **kwargs: object) -> object:
        begin_pass(self)
        return read(self, *args, **kwargs)

    # Keep AutoGraph from converting this wrapper, but not the function that `reduce` is given.
    read_anew.autograph_info__ = None  # type: ignore[attr-defined]
    return read_anew


def _redirected(read: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(read)
    def read_rewritten(self: tf.data.Dataset, *args: object, **kwargs: object) -> object:
        return read(_as_fit_reads(self), *args, **kwargs)

    return read_rewritten


@no_autograph
def _as_fit_reads(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns a dataset that draws numbers, and reads and fills caches, as `fit` does."""
    caches = list(filter(is_cache, sources(dataset)))
    has_shared_draws = bool(shared_draws(dataset))
    if not caches and not has_shared_draws:
        return dataset
    if tf.is_symbolic_tensor(dataset._variant_tensor):
        with tf.init_scope():
            _check_can_refill(list(filter(is_redirected, caches)), "tf.function")
        return dataset

    with tf.init_scope():  # a `tf.function` may have captured the dataset
        for cache in caches:
            avoid_shared_write(cache)
            if should_share(cache):
                _redirect_if_possible(dataset, cache, requested_file(cache))
        rewritten = [cache for cache in caches if any(map(_needs_rewrite, sources(cache)))]
        has_other_caches = any(map(is_redirected, caches)) or not all(map(is_repeatable, rewritten))
        if has_other_caches or has_shared_draws:
            try:
                dataset = _rewritten(dataset)
            except UnsupportedError as error:
                if "cache" not in error.received:
                    raise
                _check_can_refill(caches, str(error.received["transformation"]))
        if dataset.options().deterministic is False:
            dataset = in_order(dataset)
    return dataset


def _check_can_refill(caches: Collection[tf.data.Dataset], transformation: str) -> None:
    """Refuses a loop that cannot read the caches of `fit`, if its own could hold other data."""
    if all(map(is_repeatable, caches)):
        return
    if transformation == "tf.function":
        cause = "the dataset is transformed inside a tf.function that captures it"
        remedy = "Pass the dataset to the function as an argument."
    else:
        cause = "of this transformation"
        remedy = (
            "Create the strategy before the dataset, or call `cache()` without a file, after that "
            "transformation."
        )
    raise UnsupportedError(
        f"Because {cause}, the loop cannot read the cache of `fit` and `predict`, and would get "
        f"another order or other random values. {remedy}",
        transformation=transformation,
    )


def stop_at_last_batch(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Keeps tfdist's prefetching from completing a cache that plain Keras would leave incomplete.

    Keras does not read past the last batch of a dataset whose length it knows. Unless tf.data
    prefetches, a cache then never sees the end of its input, and the next pass fills it again. If
    passes differ, as after a shuffle, completing the cache would change the data of later epochs.
    """
    caches = filter(is_cache, sources(dataset))
    if _prefetches(dataset) or all(map(is_repeatable, caches)):
        return dataset
    num_batches = int(dataset.cardinality())
    return dataset.take(num_batches) if num_batches > 0 else dataset


def _prefetches(dataset: tf.data.Dataset) -> bool:
    """Returns whether the script or tf.data's optimizations prefetch a dataset's batches."""
    for source in sources(dataset):
        if "Prefetch" in type(source).__name__:
            return True
        if hasattr(source, "_batch_size"):
            break
    options = dataset.options()
    optimization = options.experimental_optimization
    if options.autotune.enabled is False:
        return False
    if optimization.inject_prefetch is not None:
        return bool(optimization.inject_prefetch)
    return optimization.apply_default_optimizations is not False


def with_own_caches(dataset: tf.data.Dataset, suffix: str) -> tf.data.Dataset:
    """Rebuilds a pipeline with separate caches, for sharding by file.

    Otherwise a rank would fill the user's cache with only its own files, or read the files of all
    ranks from that cache.
    """

    def recache(cache: tf.data.Dataset, upstream: tf.data.Dataset) -> tf.data.Dataset:
        # Keep the replacement caches, so that the next `fit` finds them filled.
        replacements = DatasetInfo(cache).shard_caches
        if suffix not in replacements:
            file = requested_file(cache)
            replacements[suffix] = copy_cache(cache, upstream, file + suffix if file else "")
        return replacements[suffix]

    rebuilt = _rebuild(read_chain(dataset), is_cache, recache)
    if not isinstance(rebuilt, Node):
        return rebuilt
    raise UnsupportedError(
        "With the policy FILE, each rank needs a cache of its own files, which cannot be arranged "
        "before this transformation. Cache after it.",
        transformation=name_of(rebuilt.kind),
    )


def _rewritten(dataset: tf.data.Dataset) -> tf.data.Dataset:
    shared = shared_draws(dataset)
    repeats = overread_repeats(dataset)
    if not shared and not repeats and not any(map(_needs_rewrite, sources(dataset))):
        return dataset
    caches = list(filter(is_redirected, sources(dataset)))
    files = tuple(map(current_file, caches))
    versions = DatasetInfo(dataset).rewritten
    if files not in versions:
        versions[files] = _rebuild(
            read_chain(dataset),
            lambda part: part in shared or part in repeats or _needs_rewrite(part),
            _same_cache,
            repeats,
        )
    rebuilt = versions[files]
    if isinstance(rebuilt, Node):
        raise UnsupportedError(
            "Each rank needs its own cache file, which cannot be arranged before this "
            "transformation: use `cache()` in memory, or cache after it.",
            cache=requested_file(caches[0]) if caches else "",
            transformation=name_of(rebuilt.kind),
        )
    if shared and shared_draws(rebuilt):
        kinds = {
            node.kind
            for node in read_chain(dataset).walk()
            if node.inputs and not can_reapply(node)
        }
        raise UnsupportedError(
            "Several branches of this pipeline use one dataset with an unseeded random function, "
            "and would draw the same numbers. Call `map` separately for each branch.",
            transformations=sorted(map(name_of, kinds)),
        )
    return rebuilt


def _needs_rewrite(dataset: tf.data.Dataset) -> bool:
    return is_unordered(dataset) or is_redirected(dataset) or _races(dataset)


def _races(dataset: tf.data.Dataset) -> bool:
    if not DatasetInfo.races.is_set(dataset):
        DatasetInfo(dataset).races = depends_on_timing(dataset)
    return DatasetInfo(dataset).races


def _same_cache(cache: tf.data.Dataset, upstream: tf.data.Dataset) -> tf.data.Dataset | None:
    if requested_file(cache):
        return copy_cache(cache, upstream, current_file(cache))
    if resource_of(cache) is None:
        return None
    return _SharedCacheDataset(upstream, cache)


class _SharedCacheDataset(dataset_ops.UnaryUnchangedStructureDataset):
    """An in-memory cache of `upstream` that shares its storage with the user's `cache`.

    Both must cache the same elements.
    """

    def __init__(self, upstream: tf.data.Dataset, cache: tf.data.Dataset) -> None:
        self._owner = cache  # the shared resource is deleted with the user's cache
        variant = tf.raw_ops.CacheDatasetV2(
            input_dataset=upstream._variant_tensor,
            filename="",
            cache=resource_of(cache),
            **upstream._flat_structure,
        )
        super().__init__(upstream, variant)


def _rebuild(
    node: Node,
    must_change: Callable[[tf.data.Dataset], bool],
    recache: _Recache,
    repeats: Collection[tf.data.Dataset] = (),
) -> tf.data.Dataset | Node:
    """Rebuilds the transformations for which `must_change` holds, and all that follow them.

    If a cache must change and a later transformation cannot be rebuilt, the result is that
    transformation's `Node` instead of a dataset.
    """
    changing = list(filter(must_change, sources(node.dataset)))
    if not changing or DatasetInfo(node.dataset).is_serialized:
        return node.dataset
    inputs = [_rebuild(upstream, must_change, recache, repeats) for upstream in node.inputs]
    for upstream in inputs:
        if isinstance(upstream, Node):
            return upstream
    if not must_change(node.dataset) and all(
        new is old.dataset for new, old in zip(inputs, node.inputs, strict=True)
    ):
        return node.dataset
    if node.kind == "cache":
        rebuilt = recache(node.dataset, inputs[0])
    else:
        rebuilt = reapply(node, *inputs) if can_reapply(node) else None
    if rebuilt is None and any(map(is_cache, changing)):
        return node
    if rebuilt is None:  # it cannot be rebuilt, so a race removes the threads of all its inputs
        return _serialized(node.dataset) if any(map(_races, changing)) else node.dataset
    if node.dataset in repeats:
        return with_seeds_by_pass(rebuilt)
    return _serialized(rebuilt) if node.dataset in changing and _races(node.dataset) else rebuilt


def _serialized(dataset: tf.data.Dataset) -> tf.data.Dataset:
    serialized = without_threads(dataset)
    DatasetInfo(serialized).is_serialized = True
    return serialized
