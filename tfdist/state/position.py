"""The training position, which a checkpoint stores and a joining worker receives."""

from collections.abc import Sequence
from typing import NamedTuple


class TrainingPosition(NamedTuple):
    """The position of a `fit`, from which another one can resume.

    The field names are checkpoint keys.
    """

    epoch: int
    step: int  # finished steps of the epoch
    iterators: int  # earlier passes over the data, each of which reshuffles a dataset
    read: int  # batches read in the current pass
    # The order of the batches in this pass, if it cannot be drawn again; see `BatchOrder`.
    order: Sequence[int] = ()
