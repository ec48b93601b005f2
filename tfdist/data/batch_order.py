"""The order of the batches of a shuffled `PyDataset`, for a `fit` that resumes within an epoch."""

import random
from collections.abc import Sequence

from tfdist._compat.keras_version import keras_module


class BatchOrder:
    """Takes the place of the `random` module in Keras's adapter, to record and replay its shuffles.

    Keras 3.15 draws the order from Python's global generator, whose state has moved on by the time of a checkpoint. Keras 3.16
    derives it from the epoch, and never calls `shuffle` here.

    Attributes:
        current: The indices of the batches in the pass that is being read; empty if they are not shuffled in this way.
        replay: Those to use for the next pass, instead of drawing them.
    """

    Random = random.Random

    def __init__(self) -> None:
        self.current: Sequence[int] = ()
        self.replay: Sequence[int] = ()

    def install(self) -> None:
        """Lets the shuffles from now on come here."""
        vars(keras_module("src.trainers.data_adapters.py_dataset_adapter"))["random"] = self

    def shuffle(self, indices: list[int]) -> None:
        """As `random.shuffle`."""
        replay, self.replay = self.replay, ()
        if len(replay) == len(indices):
            indices[:] = replay
        else:
            random.shuffle(indices)
        self.current = tuple(indices)
