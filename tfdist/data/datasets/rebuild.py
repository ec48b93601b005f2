"""Helpers that recreate a user's `shuffle`, `repeat`, `batch` or `map` on another dataset."""

import logging
from collections.abc import Callable

import numpy as np
import tensorflow as tf
from tensorflow.python.data.util import nest

from tfdist.data.analysis.chain import batch_size_of
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.analysis.resources import original_of, resource_of
from tfdist.data.batches import Padding
from tfdist.data.datasets.fast_map import wrap_variant
from tfdist.data.sharding_plan import Node

_log = logging.getLogger(__name__)
# AutoGraph would spend a second of the first step on these functions.
no_autograph = tf.autograph.experimental.do_not_convert


def shuffle_like(template: tf.data.Dataset, dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Shuffles `dataset` as the user's shuffle `template` does.

    Both share one seed generator, so a pass over either one advances the order of both.
    """
    original = original_of(template)
    seed_generator = resource_of(original)
    if seed_generator is None:
        seed_generator = tf.raw_ops.DummySeedGenerator()
        _log.warning(
            "This dataset is too large, or cannot be serialized, so your own loops over it and "
            "Keras's methods reshuffle it independently: its order in an epoch may differ from "
            "that of one process."
        )
    return shuffle_with(original, dataset, seed_generator)


def shuffle_with(
    original: tf.data.Dataset,
    dataset: tf.data.Dataset,
    seed_generator: tf.Tensor,
    offset: tf.Tensor | None = None,
) -> tf.data.Dataset:
    """Shuffles `dataset` with the settings of the user's shuffle, `original`.

    `offset` is added to the seed of `original`.
    """
    variant = tf.raw_ops.ShuffleDatasetV3(
        input_dataset=dataset._variant_tensor,
        buffer_size=original._buffer_size,
        seed=original._seed,
        seed2=original._seed2 if offset is None else original._seed2 + offset,
        seed_generator=seed_generator,
        reshuffle_each_iteration=original._reshuffle_each_iteration,
        **dataset._flat_structure,
    )
    shuffled = wrap_variant(variant, dataset.element_spec, dataset)
    DatasetInfo(shuffled).original = original
    return shuffled


def repeat_like(template: tf.data.Dataset, dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Repeats `dataset` as the user's `repeat`, `template`, does.

    TensorFlow fuses a shuffle with a `repeat` that directly follows it, which changes the order of
    later epochs. If the user's pipeline has a transformation between the two, empty options are
    inserted to prevent that fusion.
    """
    (upstream,) = template._inputs()
    is_adjacent = "Shuffle" in type(original_of(upstream)).__name__
    if not is_adjacent:
        dataset = dataset.with_options(tf.data.Options())
    return dataset.repeat(template._count)


class Batching:
    """A user's batching transformation, which can be applied to other samples.

    Attributes:
        size: The global batch size; None if it can change, as with `rampable`.
    """

    def __init__(self, node: Node) -> None:
        self._kind = node.kind
        self._original = node.dataset
        self.size = None if node.kind == "rampable" else batch_size_of(node.dataset)
        self.drops_remainder = bool(getattr(self._original, "_drop_remainder", False))

    @property
    def padding(self) -> Padding:
        """How the transformation pads a batch to its longest sample; empty if it does not."""
        if self._kind != "padded_batch":
            return ()
        shapes = nest.flatten(self._original._padded_shapes)
        values = nest.flatten(self._original._padding_values)
        axes = [
            tuple(axis + 1 for axis, size in enumerate(shape.numpy()) if size < 0)
            for shape in shapes
        ]
        if not any(axes):
            return ()
        scalars = [np.asarray(value).item() for value in values]
        return tuple(zip(scalars, axes, strict=True))

    def like_original(
        self, samples: tf.data.Dataset, size: int | tf.Tensor | None, drops_remainder: bool = False
    ) -> tf.data.Dataset:
        """Batches samples as the user's transformation does, but with the given size."""
        if self._kind == "padded_batch":
            shapes, values = self._original._padded_shapes, self._original._padding_values
            return samples.padded_batch(size, shapes, values, drops_remainder)
        batch = samples.ragged_batch if self._kind == "ragged_batch" else samples.batch
        return batch(size, drops_remainder)

    def global_batches(self, samples: tf.data.Dataset) -> tf.data.Dataset:
        """Makes global batches of unmapped samples, which must all have the same shape."""
        if self._kind == "rampable":
            return DatasetInfo(self._original).ramp.batch(samples)
        return samples.batch(self.size, self.drops_remainder)

    def local_batches(
        self, samples: tf.data.Dataset, local_size: Callable[[tf.Tensor], tf.Tensor]
    ) -> tf.data.Dataset:
        """Batches pairs of a mapped sample and its tag by this rank's part of the batch size.

        A tag holds the size and the fingerprint of the sample's global batch. `local_size` turns a
        global batch size into this rank's part of it.
        """
        if self._kind == "rampable":
            return samples.group_by_window(
                key_func=lambda sample, tag: local_size(tag[0]),
                reduce_func=lambda size, window: window.batch(size),
                window_size_func=lambda size: size,
            )
        return self.tagged_batches(
            samples, local_size(self.size), drops_remainder=self.drops_remainder
        )

    def tagged_batches(
        self, samples: tf.data.Dataset, size: int | tf.Tensor, *, drops_remainder: bool = False
    ) -> tf.data.Dataset:
        """Batches pairs of a mapped sample and its tag by a fixed size."""
        if self._kind == "padded_batch":
            shapes = (self._original._padded_shapes, [2])
            values = (self._original._padding_values, tf.constant(0, tf.int64))
            return samples.padded_batch(size, shapes, values, drops_remainder)
        batch = samples.ragged_batch if self._kind == "ragged_batch" else samples.batch
        return batch(size, drops_remainder)


def remap(
    maps: list[Node], function: Callable[..., object], dataset: tf.data.Dataset
) -> tf.data.Dataset:
    """Maps `function` in place of the user's `maps`.

    The result keeps its order, and has the highest `num_parallel_calls` of those maps.
    """
    numbers = [getattr(node.dataset, "_num_parallel_calls", None) for node in maps]
    requested = [int(number) for number in numbers if number is not None]
    if not requested:
        return dataset.map(function)
    parallel_calls = tf.data.AUTOTUNE if tf.data.AUTOTUNE in requested else max(requested)
    return dataset.map(function, parallel_calls, deterministic=True)


def on_element(
    function: Callable[[object], object], dataset: tf.data.Dataset
) -> Callable[..., object]:
    """Adapts a function of one element to `map`, which unpacks tuples."""
    # A tuple of one must stay a tuple (`predict` of a model with two inputs).
    is_tuple = type(dataset.element_spec) is tuple
    return no_autograph(lambda *element: function(element if is_tuple else element[0]))
