"""Rebuilds a `tf.data` pipeline so that one rank reads only its share of the source.

The earlier in the pipeline a rank drops the other ranks' elements, the less work it repeats. So the
split is moved from the end toward the source, as far as batches stay as good as those of one
process. `table` says which transformations it can move past.

- Without a shuffle, a rank takes exactly the samples of its shards, so batches keep their
  members and order. The split then moves only past one-to-one transformations, such as `map`.
- Before a shuffle, any representative share will do, so the split also moves past `filter` and
  readers. A rank takes elements at random, or whole files if it gets enough; see `files`.

```
as written   files -> interleave -> shuffle -> map -> batch(256)
rank 1 of 4  a quarter of the files -> interleave -> shuffle -> map -> batch(64)
or           files -> interleave(a quarter of the records) -> shuffle -> map -> batch(64)
```

A share has the same elements in every pass, so it can be cached.
"""

from __future__ import annotations

import dataclasses
import json
import math
import zlib

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.analysis.chain import (
    call_mapped,
    is_per_shard,
    is_repeatable,
    read_chain,
    retraced_for_shards,
    why_not_for_shards,
)
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.batches import local_batch_size
from tfdist.data.caches.cache_files import copy_cache, requested_file
from tfdist.data.causes import Unsplit
from tfdist.data.checks.facts import checksum_of_arrays, facts_of
from tfdist.data.datasets.reapply import rank_seed, reapply
from tfdist.data.datasets.rebuild import Batching, on_element, remap
from tfdist.data.sharding_plan import BATCHES, Node
from tfdist.data.split import caches, nodes, safety
from tfdist.data.split.file_checks import sample_files
from tfdist.data.split.files import FileSplitter
from tfdist.data.split.part import Part, select
from tfdist.data.split.selection import Selection
from tfdist.data.split.share import CannotSplitError, Facts, InputLayout, Share, sizes_by_rank
from tfdist.data.table import Split

_KEEP_BATCHES = (Split.ONE_TO_ONE, Split.ANY_SHARE, Split.BY_POSITION)


def split_pipeline(
    dataset: tf.data.Dataset,
    world: World,
    gather: caches.Gather | None = None,
    *,
    may_regroup: bool = False,
) -> Share:
    """Returns this rank's share of a dataset of global batches.

    With `gather`, this is a collective: every rank must call it. Without `gather`, the rank decides
    alone and changes no cache file. `may_regroup` states that the result does not depend on which
    samples share a batch.

    Raises:
        CannotSplitError: If the batches might be worse than those of one process.
    """
    shapes = [getattr(spec, "shape", None) for spec in tf.nest.flatten(dataset.element_spec)]
    if all(shape is None or shape.rank == 0 for shape in shapes):
        raise CannotSplitError(Unsplit.UNBATCHED)
    chain = read_chain(dataset)
    safety.check_known(chain)
    return _Splitter(chain, world, gather, may_regroup).share()


class _Splitter:
    """Walks a pipeline from its end, and tells each transformation which elements this rank needs.

    Take `files.interleave(read).shuffle(n).batch(8).map(f)` on two ranks. `map` and `batch` ask for
    4 of every 8 samples. `shuffle` marks that selection as free, which means that any half of the
    samples will do. So the reader may read half of the files.

    Where a transformation cannot pass a selection on to its input, `select` applies the selection
    to its output. Every rank then computes that transformation, and all before it, in full.
    """

    def __init__(
        self, chain: Node, world: World, gather: caches.Gather | None, may_regroup: bool
    ) -> None:
        self._world = world
        self._gather = gather
        self._of_batches = [chain]  # from the end to the transformation that batches
        while nodes.split_of(self._of_batches[-1]) in _KEEP_BATCHES:
            self._of_batches.append(self._of_batches[-1].inputs[0])
        self._batch = self._of_batches[-1]
        self._batching = Batching(self._batch) if self._batch.kind in BATCHES else None
        self._filters_batches = any(node.kind == "filter" for node in self._of_batches)
        self._is_regrouped = self._batching is not None or nodes.makes_buckets(self._batch)
        self._shuffles_samples = self._is_regrouped and nodes.is_shuffled(self._batch.inputs[0])
        self._repeat = nodes.final_repeat(chain)
        # If a rank cannot make its shards, it makes whole batches, and `BatchStream` divides them.
        self._makes_shards = self._can_make_shards()
        if not (self._makes_shards or self._repeat in self._of_batches):
            self._repeat = None  # a whole batch may span two passes
        self._has_free_samples = may_regroup and self._makes_shards and self._keeps_batches()

    def _keeps_batches(self) -> bool:
        """Returns whether samples stay independent of their batch, unlike with padding or MixUp."""
        maps = [node.dataset for node in self._of_batches if node.kind == "map"]
        is_padded = self._batching is not None and self._batching.padding
        return not is_padded and not any(map(is_per_shard, maps))

    def share(self) -> Share:
        chain = self._of_batches[0]
        part = self._split(chain, Selection(self._world.rank, (1,) * self._world.size))
        constants = _constant_facts(chain, part)
        checksum_of_files = sample_files(list(part.shared))
        # A cache outlives the job, so it records which data filled it.
        records = checksum_of_files() if part.cache_files else 0
        source = zlib.crc32(json.dumps([constants, records]).encode())
        if self._gather is not None:
            caches.reconcile(part.cache_files, source, self._gather)

        def facts() -> Facts:
            # Each difference is 0 as long as that cache holds this job's data.
            cached = [caches.source_of(file, source) - source for file in part.cache_files]
            return {**constants, "records": checksum_of_files(), "caches": cached}

        layout = InputLayout(
            repeats=part.repeats,
            num_passes=-1 if self._repeat is None else int(self._repeat.dataset._count),
            mixes_passes=any(map(self._repeats_alone, chain.walk())),
            keeps_length=self._makes_shards or part.is_exact or not self._is_regrouped,
            keeps_order=not part.is_reordered,
            is_shuffled=self._shuffles_samples and part.is_reordered,
            facts=facts,
        )
        if self._batching is not None:
            layout = dataclasses.replace(layout, drops_remainder=self._batching.drops_remainder)
            if self._makes_shards:
                layout = dataclasses.replace(
                    layout, batch_size=self._batch_size, padding=self._batching.padding
                )
        return Share(part.dataset, layout, part.readers_per_file)

    def _repeats_together(self, node: Node) -> bool:
        """Returns whether a node is a `repeat` whose passes all ranks begin at the same step."""
        return nodes.is_endless(node) or node is self._repeat

    def _repeats_alone(self, node: Node) -> bool:
        return nodes.is_counted_repeat(node) and node is not self._repeat

    def _batch_size(self) -> int:
        if self._batch.kind == "rampable":
            return int(DatasetInfo(self._batch.dataset).ramp.size.numpy())
        return Batching(self._batch).size or 0

    def _can_make_shards(self) -> bool:
        """Returns whether nothing after `batch` needs whole batches."""
        if self._batching is None or self._batch_size() < self._world.num_replicas:
            return False
        is_sliced = False
        for node in self._of_batches:
            is_sliced = is_sliced or nodes.split_of(node) is Split.BY_POSITION
            if node.kind == "filter" or self._repeats_alone(node):
                return False
            if nodes.split_of(node) is Split.ANY_SHARE:
                # Ranks would reorder or drop different shards, and so join parts of two batches.
                breaks_batches = node.kind != "repeat" and not self._shuffles_samples
                if is_sliced or breaks_batches:
                    return False
            if node.kind == "map":
                if self._batching.padding or why_not_for_shards(node.dataset, may_draw=True):
                    return False
        return True

    def _split(self, node: Node, selection: Selection) -> Part:
        """Returns a node's share, memoized so that the next `fit` reuses caches and shuffles."""
        parts = DatasetInfo(node.dataset).shares
        # A share built without `gather` has its own key: reusing it would make this rank skip a
        # collective.
        has_repeat = any(one is self._repeat for one in node.walk())
        key = self._key(node, selection), self._gather is None, has_repeat
        if key not in parts:
            parts[key] = self._build(node, selection)
        return parts[key]

    def _key(self, node: Node, selection: Selection) -> str:
        mode = (self._makes_shards, self._has_free_samples) if node in self._of_batches else None
        return repr((self._world.rank, self._world.topology.devices, selection, mode))

    def _build(self, node: Node, selection: Selection) -> Part:
        if hasattr(node.dataset, "_impl"):  # a reader of files, which wraps a `flat_map`
            implementation = read_chain(node.dataset._impl, is_batched=False)
            safety.check_known(implementation)
            return self._split(implementation, selection)
        if node.kind == "permutation" and not selection.is_positional:
            numbers = read_chain(node.dataset.as_shuffled_range(), is_batched=False)
            return self._split(numbers, selection)
        safety.check_functions(node, is_batched=node in self._of_batches[:-1])
        split = nodes.split_of(node)
        # These keep track of positions, so any selection passes through them.
        if node.kind == "take":
            return self._split(node.inputs[0], selection.within(int(node.dataset._count)))
        if node.kind == "skip" and int(node.dataset._count) >= 0:
            return self._split(node.inputs[0], selection.skipping(int(node.dataset._count)))
        if node.kind == "repeat" and int(node.dataset._count) == 1:
            return self._split(node.inputs[0], selection)
        if node.kind == "zip":
            return self._zip(node, selection)
        if node is self._batch and self._batching is not None:
            return self._batches(self._batching, selection)
        if split is Split.ONE_TO_ONE or nodes.undoes_batch(node):
            return self._reapply(node, selection)

        # The remaining kinds move or drop elements, so positions from a later `take` or `skip`
        # cannot pass through them.
        if selection.is_positional:
            return select(node, selection)
        if self._repeats_together(node) and node in self._of_batches:
            # Each pass begins with a whole batch.
            return self._reapply(node, selection)
        if node is self._batch and nodes.makes_buckets(node):
            return self._buckets(node, selection)

        is_shuffled = nodes.is_shuffled(node) or (
            node in self._of_batches and self._shuffles_samples
        )
        if not selection.is_free and not is_shuffled:
            # The user's order decides which samples share a batch.
            return select(node, selection)
        if split is Split.ANY_SHARE:
            return self._reapply(node, selection)
        if split is Split.READER:
            return FileSplitter(self._world, self._gather, self._split).read(node, selection)
        if node.kind == "concatenate":
            return self._concatenate(node, selection)
        return select(node, selection)

    def _reapply(self, node: Node, selection: Selection) -> Part:
        of_input = selection
        if node.kind == "filter":
            safety.check_filter(node)
            # A filter may drop any number of records, so no record count proves that a later
            # shuffle buffer fills. Equal turns let the filters for training and validation share
            # the caches before them.
            of_input = dataclasses.replace(
                selection, runs=(1,) * len(selection.runs), shuffles=True
            )
            if selection.buffered:
                of_input = dataclasses.replace(of_input, buffered=math.inf)
        elif node.kind == "shuffle":
            of_input = selection.before_shuffle(nodes.buffer_size(node))
        elif node.kind == "ignore_errors":
            of_input = dataclasses.replace(selection, may_fail=True)
        upstream = self._split(node.inputs[0], of_input)
        is_batched = node in self._of_batches
        if self._repeats_together(node):
            # Ranks begin each pass together, or those with less data would repeat it more often.
            repeats = upstream.repeats or ("batches" if is_batched else "samples")
            return upstream._replace(repeats=repeats)
        if node.kind == "cache":
            return self._cache(node, selection, upstream)

        rank = self._world.rank
        if node.kind == "map" and is_batched and self._makes_shards:
            retraced = retraced_for_shards(node.dataset)
            call = on_element(lambda shard: call_mapped(retraced, shard, rank), upstream.dataset)
            dataset = remap([node], call, upstream.dataset)
        else:
            dataset = reapply(node, upstream.dataset, stream=rank)
        is_one_to_one = nodes.split_of(node) is Split.ONE_TO_ONE or nodes.undoes_batch(node)
        return upstream._replace(
            dataset=dataset,
            is_exact=upstream.is_exact and (is_batched or is_one_to_one or node.kind == "shuffle"),
            is_reordered=upstream.is_reordered or not is_one_to_one,
        )

    def _cache(self, node: Node, selection: Selection, upstream: Part) -> Part:
        """Gives a share a separate cache, since the user's cache must hold all elements."""
        file = requested_file(node.dataset)
        if file:
            # Another layout or selection gives a rank other elements, and so another file.
            name = zlib.crc32(self._key(node, selection).encode(), upstream.readers_per_file)
            file += f".shard{self._world.rank}of{self._world.size}-{name:08x}"
        return upstream._replace(
            dataset=copy_cache(node.dataset, upstream.dataset, file),
            cache_files=(*upstream.cache_files, file) if file else upstream.cache_files,
        )

    def _batches(self, batching: Batching, selection: Selection) -> Part:
        node = self._batch
        if batching.size is None and (selection.is_positional or not self._makes_shards):
            raise CannotSplitError(Unsplit.RAMPED_BATCHES)
        # Without a shuffle, the ranks' turns would have to change with the batch size.
        if batching.size is None and not self._shuffles_samples:
            raise CannotSplitError(Unsplit.MAP_BEFORE_POSITION, node.kind)
        size = batching.size or DatasetInfo(node.dataset).ramp.first
        runs = sizes_by_rank(size, self._world) if self._makes_shards else [size] * self._world.size
        # A shuffle of batches keeps each batch together, so it does not free the samples.
        of_samples = Selection(
            selection.index,
            tuple(runs),
            is_positional=selection.is_positional,
            may_fail=selection.may_fail,
            start=selection.start * size,
            stop=None if selection.stop is None else selection.stop * size,
        )
        if self._has_free_samples and not selection.is_positional:
            of_samples = dataclasses.replace(of_samples, is_free=True, mixes=False)
        samples = self._split(node.inputs[0], of_samples)
        if self._makes_shards:
            return samples._replace(dataset=self._shards(batching, samples.dataset))

        # Each rank would have a short last batch to drop or to fill from the next pass, while one
        # process has only one.
        may_drop = batching.drops_remainder or self._filters_batches
        if samples.repeats or (may_drop and not samples.is_exact):
            raise CannotSplitError(Unsplit.SHORT_BATCHES)
        return samples._replace(dataset=reapply(node, samples.dataset))

    def _shards(self, batching: Batching, samples: tf.data.Dataset) -> tf.data.Dataset:
        """Batches by this rank's part of the global batch size."""

        def local_size(size: int | tf.Tensor) -> int | tf.Tensor:
            return local_batch_size(size, self._world.parts, self._world.num_replicas)

        if batching.size is None:
            ramp = DatasetInfo(self._batch.dataset).ramp
            return ramp.batch(samples, lambda size: tf.maximum(local_size(size), 1))
        return batching.like_original(samples, local_size(batching.size))

    def _buckets(self, node: Node, selection: Selection) -> Part:
        """Splits the samples before `bucket_by_sequence_length`, if the pipeline has any shuffle.

        Bucketing separates neighboring samples anyway, so a shuffle of only the files is enough.
        """
        if not any(other.kind == "shuffle" for other in node.walk()):
            return select(node, selection)
        if nodes.drops_remainder(node.dataset) or self._filters_batches:
            raise CannotSplitError(Unsplit.BUCKET_REMAINDERS)
        of_samples = Selection(selection.index, selection.runs, is_free=True, shuffles=True)
        samples = self._split(
            node.inputs[0], dataclasses.replace(of_samples, may_fail=selection.may_fail)
        )
        buckets = reapply(node, samples.dataset, stream=self._world.rank)
        return samples._replace(dataset=buckets, is_exact=False, is_reordered=True)

    def _zip(self, node: Node, selection: Selection) -> Part:
        others = nodes.without_seeds(node)
        if not others:
            return select(node, selection)
        if len(others) > 1:
            selection = selection.within(int(node.dataset.cardinality()))
            if not all(map(nodes.is_indexed, others)):
                if selection.may_fail:
                    raise CannotSplitError(Unsplit.FAILING_ZIP)
                selection = dataclasses.replace(selection, is_streamed=True)

        rank = self._world.rank
        parts = {other: self._split(other, selection) for other in others}
        inputs = [
            parts[other].dataset
            if other in parts
            else tf.data.Dataset.random(rank_seed(other.dataset, rank), True)
            for other in node.inputs
        ]
        joined = _joined(reapply(node, *inputs), list(parts.values()))
        return joined._replace(repeats=parts[others[0]].repeats)

    def _concatenate(self, node: Node, selection: Selection) -> Part:
        parts = [self._split(upstream, selection) for upstream in node.inputs]
        if any(part.repeats for part in parts):
            raise CannotSplitError(Unsplit.ENDLESS_INPUT)
        joined = _joined(reapply(node, *(part.dataset for part in parts)), parts)
        return joined._replace(is_exact=False, is_reordered=True)


def _joined(dataset: tf.data.Dataset, parts: list[Part]) -> Part:
    return Part(
        dataset,
        is_exact=all(part.is_exact for part in parts),
        is_reordered=any(part.is_reordered for part in parts),
        shared=tuple(node for part in parts for node in part.shared),
        cache_files=tuple(file for part in parts for file in part.cache_files),
        readers_per_file=max(part.readers_per_file for part in parts),
    )


def _constant_facts(chain: Node, part: Part) -> Facts:
    facts = facts_of(chain.dataset)
    facts.pop("first numbers", None)  # steps compare floats, with a tolerance
    # The number of cores can change the order of `interleave`, which matters only where ranks read
    # the same elements.
    if not any(
        "cores" in facts_of(node.dataset) for node in part.shared if is_repeatable(node.dataset)
    ):
        facts.pop("cores", None)
    return {**facts, "arrays": checksum_of_arrays(chain.dataset)}
