"""Splits the sampler of a PyTorch `DataLoader` among the ranks."""

from __future__ import annotations

import copy
import itertools
import sys
import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from tfdist.cluster.world import World
from tfdist.data.causes import Unsplit
from tfdist.data.python.loader_workers import iterate
from tfdist.data.split.generators import seeded
from tfdist.data.split.probe import is_cheap, Probe
from tfdist.data.split.share import CannotSplitError, InputLayout, sizes_by_rank

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

_SETTINGS = (
    "num_workers",
    "collate_fn",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)
_NUM_COMPARED = 16  # samples


class OwnLoader:
    """Loads only this rank's share of a `DataLoader`.

    With the default `collate_fn`, a rank loads its shard of each batch. A custom `collate_fn` may
    need whole batches, so then the ranks take turns to load whole batches. They do the same if a
    batch has fewer samples than there are replicas.

    Every rank runs the user's sampler in full. `TorchInput` keeps the ranks' generators equal, so
    all get the same indices.

    Raises:
        CannotSplitError: If the loader overrides `__iter__`, or has no sampler of known length.
    """

    def __init__(self, loader: DataLoader, world: World) -> None:
        data = sys.modules["torch"].utils.data
        if type(loader).__iter__ is not data.DataLoader.__iter__:
            raise CannotSplitError(Unsplit.CUSTOM_LOADER)
        if isinstance(loader.dataset, data.IterableDataset):
            raise CannotSplitError(Unsplit.NO_SAMPLER)
        try:
            len(loader.batch_sampler)
        except TypeError:
            raise CannotSplitError(Unsplit.NO_SAMPLER) from None

        self._original = loader
        self._world = world
        is_stacked = loader.collate_fn is data.default_collate
        self._makes_shards = is_stacked and (loader.batch_size or 0) >= world.num_replicas
        self._indices: list[list[int]] = []
        settings = {name: getattr(loader, name) for name in _SETTINGS}
        self._loader = data.DataLoader(loader.dataset, batch_sampler=self._indices, **settings)
        self._is_shuffled = isinstance(loader.sampler, data.RandomSampler)
        self._probe: Probe | None = None
        self._facts: dict[str, int] = {}
        self._iterator: Iterator[object] = iter(())

    @property
    def layout(self) -> InputLayout:
        batch_size = (lambda: self._original.batch_size) if self._makes_shards else None
        return InputLayout(batch_size, is_shuffled=self._is_shuffled, facts=self._facts.copy)

    def __iter__(self) -> Iterator[object]:
        batches = [list(indices) for indices in self._original.batch_sampler]
        seed = int(sys.modules["torch"].randint(2**31, ()))
        self._facts["indices"] = zlib.crc32(repr(batches).encode())
        if batches:
            self._compare_samples(batches)
        self._indices[:] = self._own(batches)

        dataset = self._original.dataset
        with seeded(dataset, seed, self._world.rank):  # workers take their seeds from here
            self._iterator = iterate(self._loader)
        for number in itertools.count():
            with seeded(dataset, seed, self._world.rank, number):
                batch = next(self._iterator, None)
            if batch is None:
                return
            yield batch

    def close(self) -> None:
        """Ends an unfinished pass's workers, before the garbage collector breaks their pipes."""
        self._iterator = iter(())

    def _own(self, batches: list[list[int]]) -> list[list[int]]:
        rank = self._world.rank
        if not self._makes_shards:
            return batches[rank :: self._world.size]
        sizes = {size: sizes_by_rank(size, self._world) for size in set(map(len, batches))}
        shards = []
        for indices in batches:
            by_rank = sizes[len(indices)]
            shards.append(indices[sum(by_rank[:rank]) :][: by_rank[rank]])
        return [shard for shard in shards if shard]

    def _compare_samples(self, batches: list[list[int]]) -> None:
        """Hashes some samples, so that ranks can check that an index means the same sample."""
        indices = batches[0][:_NUM_COMPARED] if self._makes_shards else batches[0]
        self._indices[:] = [indices]
        if self._probe is None:
            # Probe in workers, since a dataset may work only there, but not in persistent ones,
            # which would keep the probe's seed.
            loader = copy.copy(self._loader)
            vars(loader)["persistent_workers"] = False
            self._probe = Probe(loader.dataset, lambda: next(iterate(loader)))
            self._facts["first samples"] = self._probe.first_checksum
            return
        # Persistent workers keep the dataset as it was in the first pass, so they need no new
        # probe.
        num_own = sum(map(len, batches)) // self._world.size
        if is_cheap(len(indices), num_own) and not self._loader.persistent_workers:
            self._facts["samples"] = self._probe.checksum()
