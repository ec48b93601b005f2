"""The types that describe a rank's share of an input, whichever kind of source it comes from."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Literal

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.batches import local_batch_size, Padding
from tfdist.data.causes import Cause, Reason

Facts = Mapping[str, object]
"""Values that must be equal on all ranks for a split to be right, keyed as in `diagnosis`."""


class CannotSplitError(Exception):
    """Raised if an input cannot be split, which makes it fall back to default sharding."""

    def __init__(self, cause: Cause, detail: str = "") -> None:
        self.reason = Reason(cause, detail)
        super().__init__(str(self.reason))


@dataclasses.dataclass(frozen=True)
class InputLayout:
    """How the elements that ranks read become global batches.

    Attributes:
        batch_size: A function that returns the global batch size of the pass that is beginning, if
            the elements are shards. None if the elements are whole batches.
        drops_remainder: Whether the short batch at the end of a pass is left out.
        padding: How shards are padded to one length.
        repeats: What the pipeline repeats, in passes that all ranks begin together; empty if
            nothing. With "samples", `repeat` precedes `batch`, so a batch may span two passes.
        num_passes: The count of that `repeat`; -1 if it is endless.
        mixes_passes: Whether the pipeline has another `repeat`, whose passes ranks may begin at
            different steps.
        keeps_length: Whether there are as many batches as in one process.
        keeps_order: Whether the batches, and their order, are the same as in one process.
        is_shuffled: Whether samples are shuffled before they are batched, so that it cannot matter
            which samples share a batch.
        facts: A function that returns the values that decide the shares of the current pass. Ranks
            compare their hash in the barrier of each step, and exchange the values only to explain
            a difference.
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
    """A dataset of one pass over a rank's elements, and how those elements form global batches."""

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
