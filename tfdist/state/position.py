"""The training position, which a checkpoint stores and a joining worker receives."""

from collections.abc import Sequence
from typing import NamedTuple


class TrainingPosition(NamedTuple):
    """Where a `fit` is, for another one to go on from."""

    epoch: int
    step: int  # how many steps of the epoch are over
    iterators: int  # how often the data were begun to be read before; each time a dataset is shuffled anew
    read: int  # how many batches have been read since
    order: Sequence[int] = ()  # of the batches that are being read, where it cannot be drawn again: see `BatchOrder`
