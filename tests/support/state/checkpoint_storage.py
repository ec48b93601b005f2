"""Helpers that save an array as a sharded checkpoint."""

import numpy as np

from tests.support.state.stored import at_epoch, on_threads, save
from tfdist.state.checkpoint_file import Shard

WHOLE = np.arange(77, dtype=np.float32)


def part_of(group, full_array=WHOLE):
    span = range(
        len(full_array) * group.rank // group.size, len(full_array) * (group.rank + 1) // group.size
    )
    return Shard(full_array[span.start : span.stop], full_array.shape, span, must_be_finite=True)


def save_parts(folder, epoch, full_array=WHOLE):
    return on_threads(
        2, lambda group: save(folder, at_epoch(epoch), {"v0": part_of(group, full_array)}, group)
    )
