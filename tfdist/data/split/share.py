"""What a source gives one rank."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Literal

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.batches import local_batch_size, Padding
from tfdist.data.causes import Cause, Reason

Facts = Mapping[str, object]
"""What a split assumes to be equal on all ranks, by the keys of `diagnosis`."""


class CannotSplitError(Exception):
    """Makes an input fall back to the default."""

    def __init__(self, cause: Cause, detail: str = "") -> None:
        self.reason = Reason(cause, detail)
        super().__init__(str(self.reason))


@dataclasses.dataclass(frozen=True)
class InputLayout:
    """How the elements that ranks read become global batches.

    Attributes:
        batch_size: Returns the global batch size of the pass that begins, if elements are shards.
            None if they are whole batches.
        drops_remainder: Whether the short batch at the end of a pass is left out.
        padding: How shards are padded to one length.
        repeats: What the pipeline repeats, in passes that all ranks begin together. With "samples",
            a batch may span two passes.
        num_passes: How often it repeats; -1 for ever.
        mixes_passes: Whether it has another `repeat`, whose passes each rank begins by itself.
        keeps_length: Whether there are as many batches as in one process.
        keeps_order: Whether they are one process's batches, in its order.
        is_shuffled: Whether samples are shuffled before they are batched, so that it cannot
            matter which share a batch.
        facts: Returns all that decides the shares of the pass that has begun. Ranks compare a hash
            of it in the barrier of each step, and exchange the rest only to explain a difference.
    """

    batch_size: Callable[[], int] | None = None
    drops_remainder: bool = False
    padding: Padding = ()
    repeats: Literal["", "samples", "batches"] = ""
    num_passes: int = -1
    mixes_passes: bool = False
    keeps_length: bool = True
    keeps_order: bool = True
    is_shuffled: bool = False
    facts: Callable[[], Facts] = dict


@dataclasses.dataclass(frozen=True)
class Share:
    """One pass over a rank's own elements."""

    dataset: tf.data.Dataset
    layout: InputLayout
    readers_per_file: int = 1


def sizes_by_rank(batch_size: int, world: World) -> list[int]:
    """Returns how many samples of a global batch each rank's replicas take together."""
    sizes = []
    first = 0
    num_replicas = world.num_replicas
    for devices in world.topology.devices:
        sizes.append(local_batch_size(batch_size, range(first, first + devices), num_replicas))
        first += devices
    return sizes
