"""Records the batch order of a shuffled `PyDataset`, so that `fit` can resume within an epoch."""

import random
import types
from collections.abc import Sequence

from tfdist._compat.keras_version import keras_module
from tfdist._compat.patches import Patch, patch

# Replaces the module `random` in Keras's adapter, so it is process-wide. `shuffle` belongs to the
# `BatchOrder` that was installed last.
_random = types.SimpleNamespace(Random=random.Random, shuffle=random.shuffle)


@patch(
    "Keras 3.15 shuffles the batches of a PyDataset with Python's global generator, and offers "
    "no way to restore the order.",
    targets={"keras.src.trainers.data_adapters.py_dataset_adapter": ["random"]},
)
def _patch_batch_shuffle(patch: Patch) -> None:
    patch.set(keras_module("src.trainers.data_adapters.py_dataset_adapter"), "random", _random)


class BatchOrder:
    """Records and replays the shuffles of Keras's `PyDataset` adapter.

    Keras 3.15 draws the order from Python's global generator, whose state has moved on by the time
    of a checkpoint. Keras 3.16 derives it from the epoch, and never calls `shuffle` here.

    Attributes:
        current: The indices of the batches in the pass that is being read; empty if they are not
            shuffled in this way.
        replay: The indices to use for the next pass, instead of shuffling.
    """

    def __init__(self, *, is_split: bool = False) -> None:
        # Under `shard_input` the global generator differs by rank, but one order is saved for all.
        self._draw = random.Random(0).shuffle if is_split else random.shuffle
        self.current: Sequence[int] = ()
        self.replay: Sequence[int] = ()

    def install(self) -> None:
        """Routes the adapter's shuffles to this object."""
        _patch_batch_shuffle()
        _random.shuffle = self._shuffle

    def _shuffle(self, indices: list[int]) -> None:
        replay = self.replay
        self.replay = ()
        if len(replay) == len(indices):
            indices[:] = replay
        else:
            self._draw(indices)
        self.current = tuple(indices)
