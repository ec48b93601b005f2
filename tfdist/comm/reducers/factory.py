"""Creates the reducers of compression and sharding, which depend on the topology.

Every strategy has a factory, so each reducer is imported only when it is created.
"""

from __future__ import annotations

import dataclasses
import itertools
from typing import TYPE_CHECKING

from tfdist.cluster.topology import Topology
from tfdist.comm.backends.backend import Backend
from tfdist.comm.reducers.base import BucketReducer
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.comm.reducers.selection import by_host, create_subgroup, create_subgroups, Groups

if TYPE_CHECKING:
    from tfdist.comm.reducers.compressed import CompressedReduceScatter
    from tfdist.comm.reducers.subgroup import SubgroupReducer
    from tfdist.comm.reducers.to_owner import OwnerReducer
    from tfdist.compression import Compressor, PowerSGD


@dataclasses.dataclass(frozen=True)
class ReducerFactory:
    """A factory whose methods connect subgroups, so that all ranks must call them together.

    Attributes:
        device: Where buckets and residuals stay; empty for the host.
    """

    backend: Backend
    topology: Topology
    compression: str | PowerSGD
    device: str = ""

    @property
    def _compresses(self) -> bool:
        return self.compression != "none" and self.topology.num_hosts > 1

    @property
    def has_residuals(self) -> bool:
        """Whether compression keeps residuals, which checkpoints store message by message."""
        if not self._compresses:
            return False
        return not isinstance(self.compression, str) or _compressor(self.compression).keeps_error

    def compressed(self, exact: BucketReducer) -> BucketReducer:
        """Returns the all-reduce of gradients; `exact` if nothing is compressed."""
        if not self._compresses:
            return exact
        if not isinstance(self.compression, str):
            return _low_rank_reducer(self.compression, exact, self.device)
        return HierarchicalReducer(
            *create_subgroups(self.backend, self.topology),
            _compressor(self.compression),
            self.device,
        )

    def to_owners(self, groups: Groups) -> OwnerReducer:
        """Creates the reducer for sharding within groups: all ranks, or those of each host."""
        from tfdist.comm.reducers.to_owner import OwnerReducer

        inside = create_subgroup(self.backend, groups)
        if len(groups) > 1:
            across = create_subgroup(self.backend, list(zip(*groups, strict=True)))
        else:
            across = None
        return OwnerReducer(inside, across, self.reduce_scatter(groups))

    def reduce_scatter(self, groups: Groups) -> CompressedReduceScatter | None:
        """Creates the compressed reduce-scatter; None without an elementwise compressor."""
        if not self._compresses or not isinstance(self.compression, str):
            return None
        from tfdist.comm.reducers.compressed import CompressedCollectives, CompressedReduceScatter

        if len(groups) == 1:
            hosts, peers = by_host(self.topology, groups)
        else:
            hosts = groups
            peers = list(zip(*groups, strict=True))
        inside = create_subgroup(self.backend, hosts)
        across = create_subgroup(self.backend, peers)
        collectives = CompressedCollectives(
            inside, across, _compressor(self.compression), self.device
        )
        order = None
        if len(groups) == 1:
            order = list(itertools.chain(*peers))
        return CompressedReduceScatter(collectives, order)

    def within(self, groups: Groups, rank: int) -> SubgroupReducer:
        """Returns the all-reduce of gradients within this rank's group, through host memory."""
        from tfdist.comm.reducers.subgroup import SubgroupReducer

        backend = self.backend.host
        ranks = next(group for group in groups if rank in group)
        inside, across = create_subgroups(backend, self.topology, groups)
        exact: BucketReducer = HierarchicalReducer(inside, across)
        if not self._compresses or across.size == 1:
            compressed = exact
        elif not isinstance(self.compression, str):
            compressed = _low_rank_reducer(self.compression, exact)
        else:
            compressed = HierarchicalReducer(inside, across, _compressor(self.compression))
        return SubgroupReducer(ranks, exact, compressed, needs_graph=backend.transport is None)


def _compressor(name: str) -> Compressor:
    from tfdist.compression import COMPRESSORS

    return COMPRESSORS[name]()


def _low_rank_reducer(settings: PowerSGD, exact: BucketReducer, device: str = "") -> BucketReducer:
    from tfdist.comm.reducers.low_rank import LowRankReducer

    return LowRankReducer(settings, exact, device)
