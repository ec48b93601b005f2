"""Reads slices of the batches of a Grain dataset, so that a rank loads only its own samples.

Grain is an optional dependency, and is inspected through private attributes, so its objects are
typed as `Any`.
"""

import copy
import dataclasses
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

# These select or reorder batches without looking into them.
_ORDER = (
    "RepeatMapDataset",
    "SliceMapDataset",
    "ShuffleMapDataset",
    "WindowShuffleMapDataset",
    "_WithSeedMapDataset",
)


@dataclasses.dataclass(frozen=True, eq=False)
class GrainBatches:
    """Batches whose samples are fetched one by one; implements `PartialBatches`."""

    length: int
    seeds: Sequence[int | None]  # of its shuffles
    indices: Callable[[int], Sequence[int]]  # of the samples of a batch
    fetch: Callable[[int], object]  # returns the transformed sample at an index
    collate: Callable[[Sequence[object]], object]
    # Iterates over a `grain.MapDataset` with the user's read options.
    read: Callable[[Any], Iterable[object]]

    @property
    def facts(self) -> dict[str, object]:
        """What must be equal on all ranks; see `explain_difference`."""
        return {"elements": self.length, "shuffle seeds": self.seeds}

    def __len__(self) -> int:
        return self.length

    def num_rows(self, index: int) -> int:
        return len(self.indices(index))

    def rows(self, index: int, start: int, stop: int) -> object:
        return self.collate([self.fetch(sample) for sample in self.indices(index)[start:stop]])

    def each(self, function: Callable[[int], object], start: int = 0) -> Iterable[object]:
        """Maps a function over the batch indices, in the user's choice of threads or processes."""
        return self.read(sys.modules["grain"].MapDataset.range(start, self.length).map(function))


def read_grain(data: object) -> GrainBatches | None:
    """Analyzes how a `grain.MapDataset` or `grain.DataLoader` batches.

    Returns None for anything but these forms:

    ```
    MapDataset   source -> anything -> batch -> repeat, shuffle, slice
    DataLoader   sampler -> Map, RandomMap -> Batch
    ```
    """
    grain = sys.modules.get("grain")
    if grain is None:
        # The user has not imported grain, so the data is not from it.
        return None
    if isinstance(data, grain.MapDataset):
        return _of_dataset(data)
    if isinstance(data, grain.DataLoader):
        return _of_loader(data)
    return None


def _of_dataset(dataset: Any) -> GrainBatches | None:
    above = []
    batches = dataset
    while type(batches).__name__ in _ORDER:
        above.append(batches)
        (batches,) = batches.parents
    if type(batches).__name__ != "BatchMapDataset" or batches._batch_fn is not _default_collate():
        return None
    (samples,) = batches.parents
    size = batches._batch_size
    length = len(batches)
    count = len(batches.parents[0])
    order = sys.modules["grain"].MapDataset.range(length).map_with_index(lambda index, batch: index)
    # Apply the user's selection of batches to their indices.
    for transform in map(copy.copy, reversed(above)):
        transform._parents = (order,)
        order = transform

    def indices(index: int) -> range:
        # The indices of an epoch continue those of the one before, which is how grain reshuffles.
        epoch, batch = divmod(order[index], length)
        return range(epoch * count + batch * size, epoch * count + min((batch + 1) * size, count))

    chain = [dataset]
    for transform in chain:
        chain.extend(transform.parents)
    seeds = [int(transform._seed) for transform in chain if "Shuffle" in type(transform).__name__]
    return GrainBatches(len(dataset), seeds, indices, samples.__getitem__, batches._batch_fn, iter)


def _default_collate() -> Callable[[Sequence[object]], object]:
    """Returns Grain's default function for combining samples into a batch.

    Only this function is known to work on a slice. A custom one may need all samples, to pad them.
    """
    return sys.modules["grain"].MapDataset.range(1).batch(1)._batch_fn


def _of_loader(loader: Any) -> GrainBatches | None:
    transforms = sys.modules["grain"].transforms
    sampler = loader._sampler
    source = loader._data_source
    options = loader._multiprocessing_options
    read_options = loader._read_options
    *maps, last = loader._operations or [None]
    is_known = all(
        isinstance(transform, transforms.Map | transforms.RandomMap) for transform in maps
    )
    if (
        not isinstance(last, transforms.Batch)
        or last.batch_fn
        or not is_known
        or not hasattr(sampler, "__len__")
    ):
        return None
    if loader._shard_options.shard_count > 1:  # already sharded
        return None
    workers = max(options.num_workers, 1)
    count = len(sampler)
    map_class = transforms.Map

    def indices(index: int) -> range:
        # Each of n workers batches every n-th sample, and they take turns.
        turn, worker = divmod(index, workers)
        first = worker + workers * turn * last.batch_size
        return range(first, min(first + workers * last.batch_size, count), workers)

    def fetch(index: int) -> object:
        metadata = sampler[index]
        sample = source[metadata.record_key]
        for transform in maps:
            if isinstance(transform, map_class):
                sample = transform.map(sample)
            else:
                sample = transform.random_map(sample, metadata.rng)
        return sample

    def read(batches: Any) -> Iterable[object]:
        return iter(batches.to_iter_dataset(read_options).mp_prefetch(options))

    rounded = math.floor if last.drop_remainder else math.ceil
    length = sum(
        rounded(len(range(worker, count, workers)) / last.batch_size) for worker in range(workers)
    )
    return GrainBatches(
        length, [getattr(sampler, "_seed", None)], indices, fetch, _default_collate(), read
    )
