"""The input of rank 0 of a large job, whose other ranks answer what this one does."""

from collections.abc import Iterator

import tensorflow as tf

from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.split.dataset import SplitInput
from tfdist.data.split.pipeline import split_pipeline


class EchoingPeers:
    """Stands in for the coordinator; the barrier of each step finds that all have a batch."""

    next_batch = 0
    common_next_batch = 0

    def __init__(self, size: int) -> None:
        self._size = size

    def gather(self, purpose: str, value: int) -> list[int]:
        return [value] * self._size


def _world(size: int) -> World:
    return World(0, Topology(tuple(str(rank // 8) for rank in range(size)), (1,) * size))


def default_steps(batches: tf.data.Dataset, size: int) -> Iterator:
    """Returns the shards, with the checksums that ranks compare by default."""
    return iter(GlobalInput(batches, _world(size)).dataset)


def split_steps(batches: tf.data.Dataset, size: int) -> Iterator:
    """Yields the shards under `shard_input`."""
    world = _world(size)
    source = SplitInput(batches, split_pipeline(batches, world), world, reads_ahead=False)
    peers = EchoingPeers(size)
    for step in source.read(iter(source.undecoded), peers, 0):
        peers.common_next_batch = peers.next_batch
        yield step
