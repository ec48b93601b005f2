"""The transformations of a user's dataset, done again to other elements."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf
from tensorflow.python.data.util import nest

from tfdist.data.batches import Padding
from tfdist.data.datasets.chain import batch_size_of
from tfdist.data.datasets.fast_map import made_of
from tfdist.data.datasets.iteration_count import in_step_with
from tfdist.data.sharding_plan import Link

# TensorFlow would look for something to rewrite in these functions, for a second of the first step.
as_written = tf.autograph.experimental.do_not_convert


def do_again(link: Link, dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Chooses elements of a dataset, or orders them, as a transformation of the user's does.

    What is read ahead, and options, are left out: the end of the chain has them.
    """
    return dataset if link.kind in _LEFT_OUT else _AGAIN[link.kind](link.dataset, dataset)


def _shuffle(given: Any, dataset: Any) -> Any:
    """With the seeds that were drawn for the user's; the public method would draw others."""
    given = getattr(given, "tfdist_given", given)
    shuffled = tf.raw_ops.ShuffleDatasetV3(
        input_dataset=dataset._variant_tensor,
        buffer_size=given._buffer_size,
        seed=given._seed,
        seed2=given._seed2,
        seed_generator=tf.raw_ops.DummySeedGenerator(),
        reshuffle_each_iteration=given._reshuffle_each_iteration,
        **dataset._flat_structure,
    )
    return in_step_with(given, made_of(shuffled, dataset.element_spec, dataset))


_LEFT_OUT = ("assert_cardinality", "options", "prefetch", "unbatch")
_AGAIN: dict[str, Callable[[Any, Any], Any]] = {
    "batch": lambda given, dataset: dataset.batch(given._batch_size, given._drop_remainder),
    "cache": lambda given, dataset: dataset.cache(),
    "repeat": lambda given, dataset: dataset.repeat(given._count),
    "shard": lambda given, dataset: dataset.shard(given._num_shards, given._index),
    "shuffle": _shuffle,
    "skip": lambda given, dataset: dataset.skip(given._count),
    "take": lambda given, dataset: dataset.take(given._count),
}


class Batching:
    """How a transformation of the user's makes batches of rows."""

    def __init__(self, link: Link) -> None:
        self._kind, self._given = link.kind, link.dataset
        self.drops_remainder = bool(getattr(self._given, "_drop_remainder", False))

    @property
    def size(self) -> int | None:
        """The rows of a batch, but for the last; None if that changes."""
        return None if self._kind == "rampable" else batch_size_of(self._given)

    @property
    def padding(self) -> Padding:
        """What makes a batch as long as its longest row is."""
        if self._kind != "padded_batch":
            return ()
        shapes, values = nest.flatten(self._given._padded_shapes), nest.flatten(self._given._padding_values)
        axes = [tuple(axis + 1 for axis, size in enumerate(shape.numpy()) if size < 0) for shape in shapes]
        return tuple((value.numpy().item(), each) for value, each in zip(values, axes, strict=True)) if any(axes) else ()

    def unmapped(self, rows: tf.data.Dataset) -> tf.data.Dataset:
        """Batches of rows before what `map` does to them; these have one shape."""
        if self._kind == "rampable":
            return self._given.tfdist_ramp.batch(rows)
        return rows.batch(self.size, self.drops_remainder)

    def mapped(self, rows: tf.data.Dataset, own: Callable[[Any], Any]) -> tf.data.Dataset:
        """Batches of pairs, a row and its note, whose first number is how many rows the whole batch has.

        `own` says how many of them there are for a batch of so many rows.
        """
        if self._kind == "rampable":
            return rows.group_by_window(
                key_func=lambda row, note: own(note[0]),
                reduce_func=lambda size, window: window.batch(size),
                window_size_func=lambda size: size,
            )
        size = own(self.size)
        if self._kind == "padded_batch":
            shapes, values = (self._given._padded_shapes, [2]), (self._given._padding_values, tf.constant(0, tf.int64))
            return rows.padded_batch(size, shapes, values, self.drops_remainder)
        batch = rows.ragged_batch if self._kind == "ragged_batch" else rows.batch
        return batch(size, self.drops_remainder)


def map_again(maps: list[Link], function: Any, dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Calls a function in the place of some of the user's: in order, and as many at a time as were allowed for one of them."""
    numbers = [getattr(link.dataset, "_num_parallel_calls", None) for link in maps]
    given = [int(number) for number in numbers if number is not None]
    if not given:
        return dataset.map(function)
    return dataset.map(function, tf.data.AUTOTUNE if tf.data.AUTOTUNE in given else max(given), deterministic=True)


def of_one(function: Callable[[Any], Any], dataset: tf.data.Dataset) -> Any:
    """A function of an element, for `map`, which hands a tuple over as arguments."""
    # Of one element, a tuple is not the element itself (`predict` of a model with two inputs).
    is_tuple = type(dataset.element_spec) is tuple
    return as_written(lambda *element: function(element if is_tuple else element[0]))
