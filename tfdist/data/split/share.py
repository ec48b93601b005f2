"""What a source gives one rank."""

import dataclasses
from collections.abc import Callable
from typing import Literal

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.batches import local_batch_size, Padding


class CannotSplitError(Exception):
    """Makes an input fall back to the default; its message says why."""


@dataclasses.dataclass(frozen=True)
class InputLayout:
    """How the elements that ranks read become global batches.

    Attributes:
        batch_size: Returns the global batch size of the pass that begins, if elements are shards.
            None if they are whole batches.
        drops_remainder: Whether the short batch at the end of a pass is left out.
        padding: How shards are padded to one length.
        repeats: What an endless pipeline repeats. With "samples", a batch may span two passes.
        keeps_length: Whether there are as many batches as in one process.
        checksum: Returns a hash of all that decides the shares of the pass that has begun.
    """

    batch_size: Callable[[], int] | None = None
    drops_remainder: bool = False
    padding: Padding = ()
    repeats: Literal["", "samples", "batches"] = ""
    keeps_length: bool = True
    checksum: Callable[[], int] = int


@dataclasses.dataclass(frozen=True)
class Share:
    """One pass over a rank's own elements."""

    dataset: tf.data.Dataset
    layout: InputLayout


def sizes_by_rank(batch_size: int, world: World) -> list[int]:
    """Returns how many samples of a global batch each rank's replicas take together."""
    sizes = []
    first = 0
    num_replicas = world.num_replicas
    for devices in world.topology.devices:
        sizes.append(local_batch_size(batch_size, range(first, first + devices), num_replicas))
        first += devices
    return sizes
