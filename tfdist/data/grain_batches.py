"""The batches of a grain dataset, read in part."""

from __future__ import annotations

import copy
import dataclasses
import math
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

# They choose batches, or their order, and do not look into them.
_ORDER = ("RepeatMapDataset", "SliceMapDataset", "ShuffleMapDataset", "WindowShuffleMapDataset", "_WithSeedMapDataset")


@dataclasses.dataclass(frozen=True, eq=False)
class GrainBatches:
    """Batches whose rows are fetched one by one; see `OwnRows`."""

    length: int
    seeds: list[Any]  # of what shuffles them
    places: Callable[[int], Sequence[int]]  # of the rows of a batch
    fetch: Callable[[int], Any]  # returns the row at a place, with all that is done to it
    join: Callable[[Sequence[Any]], Any]  # makes a batch of rows
    read: Callable[[Any], Iterable[Any]]  # iterates over a `grain.MapDataset` as the user's would be

    @property
    def facts(self) -> dict[str, Any]:
        """What must be equal on all ranks; see `explain_difference`."""
        return {"elements": self.length, "shuffle seeds": self.seeds}

    def __len__(self) -> int:
        return self.length

    def num_rows(self, index: int) -> int:
        """How many rows a batch has."""
        return len(self.places(index))

    def rows(self, index: int, start: int, stop: int) -> Any:
        """Some rows of a batch."""
        return self.join([self.fetch(place) for place in self.places(index)[start:stop]])

    def each(self, function: Callable[[int], Any]) -> Iterable[Any]:
        """What a function returns for the number of each batch, called in the threads or processes that the user asked for."""
        return self.read(_grain().MapDataset.range(self.length).map(function))


def read_grain(given: Any) -> GrainBatches | None:
    """Reads how a `grain.MapDataset` or `grain.DataLoader` makes its batches; None if that is not known, or it is neither.

    ```
    MapDataset   source -> anything -> batch -> repeat, shuffle, slice
    DataLoader   sampler -> Map, RandomMap -> Batch
    ```
    """
    grain = _grain()
    if grain is not None and isinstance(given, grain.MapDataset):
        return _of_dataset(given)
    if grain is not None and isinstance(given, grain.DataLoader):
        return _of_loader(given)
    return None


def _grain() -> Any:
    """The module, if what a user gave can be of it."""
    return sys.modules.get("grain")


def _of_dataset(dataset: Any) -> GrainBatches | None:
    above, batches = [], dataset
    while type(batches).__name__ in _ORDER:
        above.append(batches)
        (batches,) = batches.parents
    if type(batches).__name__ != "BatchMapDataset" or batches._batch_fn is not _join():
        return None
    (rows,), size, length, count = batches.parents, batches._batch_size, len(batches), len(batches.parents[0])
    order = _grain().MapDataset.range(length).map_with_index(lambda index, batch: index)
    for each in reversed(above):
        order = _again(each, order)

    def places(index: int) -> range:
        """An epoch's numbers follow those of the one before, by which it is shuffled anew."""
        epoch, batch = divmod(order[index], length)
        return range(epoch * count + batch * size, epoch * count + min((batch + 1) * size, count))

    return GrainBatches(len(dataset), _seeds(dataset), places, rows.__getitem__, batches._batch_fn, iter)


def _join() -> Any:
    """Grain's own way to make a batch; another may look at all rows, to pad them."""
    return _grain().MapDataset.range(1).batch(1)._batch_fn


def _again(dataset: Any, parent: Any) -> Any:
    """The same choice of other elements."""
    again = copy.copy(dataset)
    again._parents = (parent,)
    return again


def _seeds(dataset: Any) -> list[int]:
    """Those of its shuffles, the last first."""
    chain = [dataset]
    for each in chain:
        chain.extend(each.parents)
    return [int(each._seed) for each in chain if "Shuffle" in type(each).__name__]


def _of_loader(loader: Any) -> GrainBatches | None:
    grain, sampler, source = _grain(), loader._sampler, loader._data_source
    options, read_options = loader._multiprocessing_options, loader._read_options
    *maps, last = loader._operations or [None]
    is_known = all(isinstance(each, grain.transforms.Map | grain.transforms.RandomMap) for each in maps)
    if not isinstance(last, grain.transforms.Batch) or last.batch_fn or not is_known or not hasattr(sampler, "__len__"):
        return None
    if loader._shard_options.shard_count > 1:  # it reads a part of the data as it is
        return None
    workers, count = max(options.num_workers, 1), len(sampler)

    def places(index: int) -> range:
        """Each worker makes batches of every so manieth row, and they take turns."""
        turn, worker = divmod(index, workers)
        first = worker + workers * turn * last.batch_size
        return range(first, min(first + workers * last.batch_size, count), workers)

    def fetch(place: int) -> Any:
        about = sampler[place]
        row = source[about.record_key]
        for each in maps:
            row = each.map(row) if isinstance(each, grain.transforms.Map) else each.random_map(row, about.rng)
        return row

    def read(batches: Any) -> Iterable[Any]:
        return iter(batches.to_iter_dataset(read_options).mp_prefetch(options))

    round_up = math.floor if last.drop_remainder else math.ceil
    length = sum(round_up(len(range(worker, count, workers)) / last.batch_size) for worker in range(workers))
    return GrainBatches(length, [getattr(sampler, "_seed", None)], places, fetch, _join(), read)
