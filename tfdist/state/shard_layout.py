"""Which rank writes which shard of a checkpoint."""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Collection, Mapping

import numpy as np

from tfdist.errors import StateLostError
from tfdist.state import checkpoint_file
from tfdist.state.checkpoint_file import Block, File, split_shard


class ShardLayout:
    """The shards of all arrays, each assigned to the lowest rank that holds it.

    A large job has about a million shards, and training waits for the layout. So they stay in NumPy
    arrays, and only `describe`, which runs in the background, visits them in Python.

    Args:
        shapes: The unsharded shape of each array.
        spans: The start and stop of what each rank holds, with the shape (ranks, arrays, 2).

    Attributes:
        num_ranks: How many ranks hold the shards.
        writers: The ranks that have a file, in ascending order. Rank 0 always has one.

    Raises:
        StateLostError: If no rank holds some part of an array.
    """

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], spans: np.ndarray) -> None:
        self._shapes = shapes
        self._spans = spans
        self.num_ranks = len(spans)
        self._is_writer = np.zeros(spans.shape[:2], bool)
        for column, (name, shape) in enumerate(shapes.items()):
            starts, stops = np.ascontiguousarray(spans[:, column].T)
            holders = np.flatnonzero(starts < stops)
            # Spans are equal or disjoint, so the start identifies a shard.
            _, first_indices = np.unique(starts[holders], return_index=True)
            ranks = holders[first_indices]
            if (stops[ranks] - starts[ranks]).sum() < math.prod(shape):
                raise StateLostError(
                    "A lost rank has taken a shard along: restart from the last checkpoint.",
                    array=name,
                )
            self._is_writer[ranks, column] = True
        self.writers: list[int] = sorted({0, *np.flatnonzero(self._is_writer.any(1)).tolist()})

    def spans_of(self, rank: int) -> dict[str, range]:
        """Returns the elements that a rank writes, by array."""
        names = list(self._shapes)
        columns = np.flatnonzero(self._is_writer[rank])
        return {names[column]: range(*self._spans[rank, column]) for column in columns}

    def blocks_of(
        self, file: File, dtypes: Mapping[str, str], frozen: Collection[str]
    ) -> list[Block]:
        """Returns the blocks in a file, given the names of the frozen arrays."""
        blocks: list[Block] = []
        for name, span in self.spans_of(file.rank).items():
            if (name in frozen) == file.is_frozen:
                blocks += split_shard(name, span, file, dtypes[name], checkpoint_file.BLOCK_BYTES)
        return blocks

    def shards_at(self, column: int) -> np.ndarray:
        """Returns the start, stop and writer of each shard of the array with some index."""
        ranks = np.flatnonzero(self._is_writer[:, column])
        shards = np.column_stack([self._spans[ranks, column], ranks])
        return shards[shards[:, 0].argsort()]

    def describe(self, about_json: str, dtypes: Mapping[str, str]) -> str:
        """Returns a checkpoint's metadata: the object `about_json` with the entry "arrays"."""
        entries = []
        for (name, shape), shards_json in zip(self._shapes.items(), self._shards_json, strict=True):
            entry = json.dumps({"dtype": dtypes[name], "shape": shape})
            entries.append(f"{json.dumps(name)}: {_with_entry(entry, 'shards', shards_json)}")
        return _with_entry(about_json, "arrays", "{" + ", ".join(entries) + "}")

    @functools.cached_property
    def _shards_json(self) -> list[str]:
        """The shards of each array, as JSON.

        One `json.dumps` for all arrays would hold the GIL long enough to stall training.
        """
        texts = []
        for column in range(len(self._shapes)):
            shards = self.shards_at(column)
            template = ",".join(["[{},{},{}]"] * len(shards))
            texts.append(f"[{template.format(*shards.ravel().tolist())}]")
        return texts


def _with_entry(object_json: str, key: str, value_json: str) -> str:
    """Adds an encoded value to an encoded JSON object that is not empty."""
    return f'{object_json[:-1]}, "{key}": {value_json}}}'
