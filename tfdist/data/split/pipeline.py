"""Rebuilds a `tf.data` pipeline on one rank's share of its source.

The share moves from the end of the pipeline toward the source. Transformations such as `filter`
and `shuffle` work on any share. `take`, `skip` and `zip` go by position, so above them the share is
a set of positions, which only one-to-one transformations let through.

```
as written   files -> interleave -> shuffle -> map -> batch(256)
rank 1 of 4  every 4th file -> interleave -> shuffle -> map -> batch(64)
```
"""

from __future__ import annotations

import dataclasses
import json
import zlib
from typing import Literal, NamedTuple

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.datasets.chain import (
    facts_of,
    graphs_of,
    has_random_ops,
    has_reproducible_draws,
    has_state,
    is_repeatable,
    kind_of,
    operations,
    read_chain,
    sources,
    why_not_for_shards,
)
from tfdist.data.datasets.dataset_info import DatasetInfo
from tfdist.data.datasets.rebuild import Batching
from tfdist.data.map_analysis import reasons_not_pure
from tfdist.data.sharding_plan import BATCHES, Node
from tfdist.data.split import transformations
from tfdist.data.split.share import CannotSplitError, InputLayout, Share, sizes_by_rank
from tfdist.plans.samples import count_file_groups, own_indices

_ONE_TO_ONE = ("assert_cardinality", "cache", "map", "options", "prefetch")
_ON_ANY_SHARE = ("filter", "ignore_errors", "repeat", "shuffle")
_READERS = ("flat_map", "interleave", "parallel_interleave")
_SLICES = ("skip", "take")
_MAX_INDICES = 10**8


@dataclasses.dataclass(frozen=True)
class _Selection:
    """The elements of a transformation that a rank takes; see `own_indices`.

    Attributes:
        is_positional: Whether the positions `start` to `stop` matter, or any share will do.
        may_fail: Whether `ignore_errors` follows.
    """

    index: int
    runs: tuple[int, ...]
    shuffles: bool = False
    is_positional: bool = False
    may_fail: bool = False
    start: int = 0
    stop: int | None = None

    def skipping(self, count: int) -> _Selection:
        stop = None if self.stop is None else self.stop + count
        return dataclasses.replace(self, is_positional=True, start=self.start + count, stop=stop)

    def within(self, length: int) -> _Selection:
        """Limits the positions to a length, which is negative if unknown."""
        limits = [limit for limit in (self.stop, length) if limit is not None and limit >= 0]
        return dataclasses.replace(self, is_positional=True, stop=min(limits, default=None))

    def strided(self) -> _Selection:
        return dataclasses.replace(self, runs=(1,) * len(self.runs), shuffles=False)


class _Part(NamedTuple):
    """A rank's share of a transformation.

    Attributes:
        is_exact: Whether it has as many elements as `own_indices` says.
        depends_on_cores: Whether hosts must have equally many cores to agree on it.
    """

    dataset: tf.data.Dataset
    is_exact: bool = False
    depends_on_cores: bool = False
    repeats: Literal["", "samples", "batches"] = ""


def split_pipeline(dataset: tf.data.Dataset, world: World) -> Share:
    """Returns this rank's share of a dataset of global batches.

    Raises:
        CannotSplitError: If the shares might not add up to the dataset.
    """
    shapes = [getattr(spec, "shape", None) for spec in tf.nest.flatten(dataset.element_spec)]
    if all(shape is None or shape.rank == 0 for shape in shapes):
        raise CannotSplitError("it is not batched")
    return _Splitter(read_chain(dataset), world).share()


class _Splitter:
    def __init__(self, chain: Node, world: World) -> None:
        self._world = world
        self._of_batches = [chain]  # from the end to the transformation that batches
        while self._of_batches[-1].kind in (*_ONE_TO_ONE, *_ON_ANY_SHARE, *_SLICES):
            self._of_batches.append(self._of_batches[-1].inputs[0])
        self._batch = self._of_batches[-1]
        self._batching = Batching(self._batch) if self._batch.kind in BATCHES else None
        self._filters_batches = any(node.kind == "filter" for node in self._of_batches)
        self._makes_shards = self._can_make_shards()

    def share(self) -> Share:
        chain = self._of_batches[0]
        part = self._split(chain, _Selection(self._world.rank, (1,) * self._world.size))
        facts = facts_of(chain.dataset)
        facts.pop("first numbers", None)  # steps compare floats, with a tolerance
        if not part.depends_on_cores:
            facts.pop("cores", None)
        checksum = zlib.crc32(json.dumps(facts).encode())

        is_regrouped = self._batching is not None or transformations.makes_buckets(self._batch)
        layout = InputLayout(
            repeats=part.repeats,
            keeps_length=self._makes_shards or part.is_exact or not is_regrouped,
            checksum=lambda: checksum,
        )
        if self._batching is not None:
            layout = dataclasses.replace(layout, drops_remainder=self._batching.drops_remainder)
            if self._makes_shards:
                layout = dataclasses.replace(
                    layout, batch_size=self._batch_size, padding=self._batching.padding
                )
        return Share(part.dataset, layout)

    def _batch_size(self) -> int:
        if self._batch.kind == "rampable":
            return int(DatasetInfo(self._batch.dataset).ramp.size.numpy())
        return Batching(self._batch).size or 0

    def _can_make_shards(self) -> bool:
        """Returns whether nothing after `batch` needs whole batches."""
        if self._batching is None or self._batch_size() < self._world.num_replicas:
            return False
        for node in self._of_batches:
            if node.kind == "filter" or (node.kind == "repeat" and int(node.dataset._count) > 1):
                return False
            if node.kind == "map":
                if self._batching.padding or why_not_for_shards(node.dataset, may_draw=True):
                    return False
        return True

    def _split(self, node: Node, selection: _Selection) -> _Part:
        """Builds a share once, so that the next `fit` continues its caches and shuffles."""
        parts = DatasetInfo(node.dataset).shares
        key = self._key(node, selection)
        if key not in parts:
            parts[key] = self._build(node, selection)
        return parts[key]

    def _key(self, node: Node, selection: _Selection) -> str:
        makes_shards = self._makes_shards if node in self._of_batches else None
        return repr((self._world.rank, self._world.topology.devices, selection, makes_shards))

    def _build(self, node: Node, selection: _Selection) -> _Part:
        if hasattr(node.dataset, "_impl"):  # a reader of files, which wraps a `flat_map`
            return self._split(read_chain(node.dataset._impl, is_batched=False), selection)
        _check_functions(node)
        if node.kind == "take":
            return self._split(node.inputs[0], selection.within(int(node.dataset._count)))
        if node.kind == "skip" and int(node.dataset._count) >= 0:
            return self._split(node.inputs[0], selection.skipping(int(node.dataset._count)))
        if node.kind == "zip":
            return self._zip(node, selection)
        if node is self._batch and self._batching is not None:
            return self._batches(self._batching, selection)
        if node.kind in _ONE_TO_ONE or _undoes_batch(node):
            return self._reapply(node, selection)
        if selection.is_positional:
            return _select(node, selection)

        if node.kind in _READERS:
            return self._read_files(node, selection)
        if node.kind == "concatenate":
            return self._concatenate(node, selection)
        if node is self._batch and transformations.makes_buckets(node):
            if transformations.drops_remainder(node.dataset) or self._filters_batches:
                raise CannotSplitError("each rank would drop the remainder of each bucket")
            return self._reapply(node, selection)
        if node.kind in (*_ON_ANY_SHARE, "restructured", "unbatch"):
            return self._reapply(node, selection)
        return _select(node, selection)

    def _reapply(self, node: Node, selection: _Selection) -> _Part:
        of_input = selection
        if node.kind == "filter":
            _check_filter(node)
            # Two filters of one dataset, as for training and validation, then share its caches.
            of_input = dataclasses.replace(selection.strided(), shuffles=True)
        elif node.kind == "shuffle":
            of_input = dataclasses.replace(selection, shuffles=True)
        elif node.kind == "ignore_errors":
            of_input = dataclasses.replace(selection, may_fail=True)
        upstream = self._split(node.inputs[0], of_input)
        if _undoes_batch(node):
            return upstream
        is_batched = node in self._of_batches
        if node.kind == "repeat" and int(node.dataset._count) < 0:
            # Ranks begin each pass together, or those with less data would repeat it more often.
            repeats = upstream.repeats or ("batches" if is_batched else "samples")
            return upstream._replace(repeats=repeats)

        if node.kind == "cache":
            name = zlib.crc32(self._key(node, selection).encode())
            suffix = f".shard{self._world.rank}of{self._world.size}-{name:08x}"
            dataset = transformations.cache(node, upstream.dataset, suffix)
        else:
            on_shards = is_batched and self._makes_shards
            dataset = transformations.apply(
                node, upstream.dataset, self._world.rank, on_shards=on_shards
            )
        is_exact = upstream.is_exact and (is_batched or node.kind in (*_ONE_TO_ONE, "shuffle"))
        return upstream._replace(dataset=dataset, is_exact=is_exact)

    def _batches(self, batching: Batching, selection: _Selection) -> _Part:
        node = self._batch
        if batching.size is None and (selection.is_positional or not self._makes_shards):
            raise CannotSplitError("what follows `rampable` needs whole batches")
        size = batching.size or DatasetInfo(node.dataset).ramp.first
        runs = sizes_by_rank(size, self._world) if self._makes_shards else [size] * self._world.size
        of_samples = dataclasses.replace(
            selection,
            runs=tuple(runs),
            shuffles=False,
            start=selection.start * size,
            stop=None if selection.stop is None else selection.stop * size,
        )
        samples = self._split(node.inputs[0], of_samples)
        if self._makes_shards:
            shards = transformations.batch_shards(node, samples.dataset, self._world)
            return samples._replace(dataset=shards)

        may_drop = batching.drops_remainder or self._filters_batches
        if samples.repeats or (may_drop and not samples.is_exact):
            raise CannotSplitError(
                "what follows `batch` needs whole batches, and each rank's last one would be short"
            )
        batches = transformations.batch(node, samples.dataset, size, batching.drops_remainder)
        return samples._replace(dataset=batches)

    def _zip(self, node: Node, selection: _Selection) -> _Part:
        # Any sample may get any of these numbers, as in `tfdist.data.augment`.
        seeds = [other for other in node.inputs if getattr(other.dataset, "_rerandomize", False)]
        others = [other for other in node.inputs if other not in seeds]
        if not others:
            return _select(node, selection)
        if len(others) > 1:
            selection = selection.within(int(node.dataset.cardinality()))
            if not all(map(_is_indexed, others)):
                if selection.may_fail:
                    raise CannotSplitError("an error in one input of `zip` could shift the other")
                selection = selection.strided()

        parts = {other: self._split(other, selection) for other in others}
        inputs = [
            parts[other].dataset
            if other in parts
            else transformations.random(other, self._world.rank)
            for other in node.inputs
        ]
        return _Part(
            transformations.zip_like(node, inputs),
            all(part.is_exact for part in parts.values()),
            any(part.depends_on_cores for part in parts.values()),
            parts[others[0]].repeats,
        )

    def _concatenate(self, node: Node, selection: _Selection) -> _Part:
        first, second = (self._split(upstream, selection) for upstream in node.inputs)
        if first.repeats or second.repeats:
            raise CannotSplitError("`concatenate` has an endless input")
        return _Part(
            first.dataset.concatenate(second.dataset),
            depends_on_cores=first.depends_on_cores or second.depends_on_cores,
        )

    def _read_files(self, node: Node, selection: _Selection) -> _Part:
        """Splits the input of a `flat_map`, and its records too if there are too few files."""
        ops = operations(node.dataset)
        if any(op.type == "RepeatDataset" for op in ops):
            # Endless inputs are mixed in equal parts, whichever rank has how many.
            return _select(node, selection)

        (files,) = node.inputs
        count = len(selection.runs)
        upstream = sources(files.dataset)
        num_files = int(upstream[-1].cardinality())
        has_records = any(kind_of(d) in _READERS or hasattr(d, "_impl") for d in upstream)
        groups = count if has_records or num_files < 0 else count_file_groups(num_files, count)
        if groups < count and any(op.type == "GeneratorDataset" for op in ops):
            raise CannotSplitError("it comes from a Python generator")
        if has_state(node.dataset) or any(map(_may_reorder, ops)):
            groups = count  # two ranks might not read the same records from a file

        of_files = _Selection(selection.index % groups, (1,) * groups, may_fail=selection.may_fail)
        part = self._split(files, of_files)
        records = transformations.read(
            node,
            part.dataset,
            self._world.rank,
            count // groups,
            selection.index // groups,
            may_fail=selection.may_fail,
        )
        return part._replace(dataset=records, is_exact=False)


def _select(node: Node, selection: _Selection) -> _Part:
    """Takes a rank's elements from a dataset that all ranks have."""
    dataset = node.dataset
    length = int(dataset.cardinality())
    if length == 1 and len(selection.runs) > 1:
        raise CannotSplitError("its source has only one element")
    if not node.inputs and _is_indexed(node):
        count = max((selection.within(length).stop or 0) - selection.start, 0)
        indices = own_indices(count, selection.runs, selection.index, shuffles=selection.shuffles)
        own = transformations.gather(node, selection.start + indices)
        return _Part(own, is_exact=True)

    kinds = [other.kind for other in node.walk()]
    if node.kind in (*BATCHES, "repeat", "shuffle") and "map" in kinds:
        # The default can shard that map.
        raise CannotSplitError(
            f"elements are chosen by their position after `map` and `{node.kind}`"
        )
    has_cache_file = any(other.kind == "cache" and other.why_global() for other in node.walk())
    if has_cache_file or not is_repeatable(dataset):
        name = "sample_from_datasets" if node.kind == "directed_interleave" else node.kind
        raise CannotSplitError(
            f"elements are chosen by their position in `{name}`, whose order may vary"
        )
    if selection.stop is not None:
        dataset = dataset.take(selection.stop)
    own = transformations.shard(
        dataset.skip(selection.start),
        len(selection.runs),
        selection.index,
        may_fail=selection.may_fail,
    )
    return _Part(own, depends_on_cores="cores" in facts_of(dataset))


def _is_indexed(node: Node) -> bool:
    """Returns whether any element of a dataset can be computed without the others."""
    if node.kind in ("range", "tensor_slice"):
        return 0 <= int(node.dataset.cardinality()) <= _MAX_INDICES and all(
            isinstance(spec, tf.TensorSpec) for spec in tf.nest.flatten(node.dataset.element_spec)
        )
    return node.kind in (*_ONE_TO_ONE, *_SLICES, "zip") and all(map(_is_indexed, node.inputs))


def _undoes_batch(node: Node) -> bool:
    """Returns whether this is an `unbatch` whose `batch` is left out by `read_chain`."""
    return node.kind == "unbatch" and not node.why_global()


def _may_reorder(op: tf.Operation) -> bool:
    attributes = op.node_def.attr
    is_unordered = "deterministic" in attributes and attributes["deterministic"].s == b"false"
    return is_unordered or "Interleave" in op.type


def _check_filter(node: Node) -> None:
    """Refuses a split by random numbers, which would have other members on a rank's stream."""
    for upstream in sources(node.dataset):
        is_cached = kind_of(upstream) == "cache" and has_random_ops(upstream)
        if is_cached or has_reproducible_draws(upstream):
            raise CannotSplitError(
                "`filter` may select by random numbers that are seeded or cached"
            )


def _check_functions(node: Node) -> None:
    """Refuses state, such as a counter, that would see only one rank's elements."""
    for graph in graphs_of(node.dataset):
        for reason in reasons_not_pure(graph, may_draw=True):
            if "modifies state" in reason or "Iterator" in reason:
                raise CannotSplitError(f"the function of `{node.kind}` {reason}")
