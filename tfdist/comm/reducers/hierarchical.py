"""The hierarchical all-reduce: within hosts, then across them, optionally compressed."""

from __future__ import annotations

from typing import TYPE_CHECKING

import tensorflow as tf

from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.base import BucketReducer, FlatSteps, Message, Steps
from tfdist.comm.reducers.packing import ALIGNED_ELEMENTS, Packer, unpack
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies

if TYPE_CHECKING:
    from tfdist.comm.reducers.compressed import CompressedCollectives
    from tfdist.compression.base import Compressor


class HierarchicalReducer(BucketReducer):
    """Reduce-scatter inside each host, all-reduce of each shard across hosts, all-gather inside.

    `inside` is the ranks of this host; `across` is the ranks with this rank's local rank, one on
    each host. Only messages between hosts are compressed, and each element is rounded twice,
    whatever the number of ranks. Given a `device`, buckets and residuals stay there.
    """

    def __init__(
        self,
        inside: Subgroup,
        across: Subgroup,
        compressor: Compressor | None = None,
        device: str = "",
    ) -> None:
        self._inside = inside
        self._across = across
        self._device = device
        self._compressed: CompressedCollectives | None = None
        if compressor is not None:
            from tfdist.comm.reducers import compressed

            self._compressed = compressed.CompressedCollectives(inside, across, compressor, device)
            self.crosses_hosts_once = self._compressed.can_swap
        self._packer = Packer(inside.size * across.size * ALIGNED_ELEMENTS, device=device)

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        packed = self._packer.pack(values)
        shard = packed
        if self._inside.size > 1:
            shard = yield Message(
                lambda name: self._inside.reduce_scatter(packed, name), packed, is_within_host=True
            )
        compressed = self._compressed
        if compressed is None:
            total = yield Message(lambda name: self._across.all_reduce(shard, name), shard)
            total = yield from self._gather_inside(total)
        else:
            length = packed.shape[0] // self._inside.size
            if compressed.can_swap:
                # Decoding last leaves no kernel between the messages.
                terms = yield from compressed.swap(shard, length)
                terms = yield from self._gather_inside(terms)
                total = compressed.add_swapped(terms, length)
            else:
                total = yield from compressed.all_reduce(shard, length, state or ReducerState())
                total = yield from self._gather_inside(total)
        return unpack(total, [copies[0] for copies in values], on_device=bool(self._device))

    def _gather_inside(self, shard: tf.Tensor) -> FlatSteps:
        if self._inside.size == 1:
            return shard
        return (
            yield Message(lambda name: self._inside.all_gather(shard, name), is_within_host=True)
        )
