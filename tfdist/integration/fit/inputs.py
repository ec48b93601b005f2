"""What a method of a model is given to read, exchanged for something that reads a rank's own rows of it."""

from __future__ import annotations

import json
from typing import Any

import tensorflow as tf

from tfdist._compat.calls import current_call, is_trained_on
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist.cluster.world import World
from tfdist.comm.process_group import is_ours
from tfdist.data.grain_batches import GrainBatches, read_grain
from tfdist.data.partial_reads import MARK, OwnRows, PARTIAL
from tfdist.step.runner import runner_of

_LOOKED_AT = 2  # batches, as Keras does
_PyDataset: Any = keras.utils.PyDataset if KERAS_3 else keras.utils.Sequence


def with_local_shards(given: dict[str, Any], strategy: Any) -> dict[str, Any]:
    """Arguments of what hands out the steps of a call, with an `x` that reads this rank's rows only, if it can be read in part.

    ```
    PyDataset with `rows` and `num_rows`      a PyDataset of the same workers
    grain.MapDataset, grain.DataLoader        a dataset from a generator, as Keras makes one of them
    anything else                             as it is: all ranks read all rows, and keep their own
    ```
    """
    if not is_ours(strategy):
        return given
    runner, x = runner_of(strategy), given.get("x")
    if runner.group.size == 1 or runner.inputs.reads_global_batches(current_call()) or given.get("class_weight"):
        return given
    if runner.sync.has_client_data and is_trained_on(current_call()):
        return given
    if isinstance(x, _PyDataset) and callable(getattr(x, "rows", None)) and callable(getattr(x, "num_rows", None)):
        return given | {"x": OwnBatches(x, runner.group.world)}
    batches = read_grain(x) if KERAS_3 else None
    return given if batches is None else given | {"x": _dataset(batches, runner.group.world), "shuffle": False}


class OwnBatches(_PyDataset):
    """This rank's rows of the batches of a user's `PyDataset` with `rows` and `num_rows`, read by as many workers."""

    def __init__(self, given: Any, world: World) -> None:
        if KERAS_3:
            super().__init__(given.workers, given.use_multiprocessing, given.max_queue_size)
        self._given, self._own = given, OwnRows(given, world)
        self._own.look()

    def __len__(self) -> int:
        return len(self._given)

    @property
    def num_batches(self) -> int | None:
        """How many batches there are; None for no end."""
        return self._given.num_batches

    def __getitem__(self, index: int) -> Any:
        return self._own[index]

    def on_epoch_begin(self) -> None:
        self._given.on_epoch_begin()

    def on_epoch_end(self) -> None:
        self._given.on_epoch_end()


def _dataset(batches: GrainBatches, world: World) -> tf.data.Dataset:
    own = OwnRows(batches, world, json.dumps(batches.facts))
    part = tf.nest.map_structure(_spec, *(own.read(index, 0, 1) for index in range(min(len(batches), _LOOKED_AT))))
    dataset = tf.data.Dataset.from_generator(
        lambda: batches.each(own.__getitem__),
        output_signature={MARK: tf.TensorSpec([None], tf.int64), PARTIAL: (part,) * world.num_local},
    )
    dataset.tfdist_facts = batches.facts
    return dataset.prefetch(tf.data.AUTOTUNE)


def _spec(*parts: Any) -> tf.TensorSpec:
    """What any rows look like; sizes that differ between batches are unknown."""
    tensors = [tf.convert_to_tensor(part) for part in parts]
    sizes = [set(size) for size in zip(*(tensor.shape[1:] for tensor in tensors), strict=True)]
    return tf.TensorSpec([None, *(size.pop() if len(size) == 1 else None for size in sizes)], tensors[0].dtype)
