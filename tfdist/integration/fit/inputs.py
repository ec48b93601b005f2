"""Replaces the input of a Keras method by one that reads only this rank's shard of each batch."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from typing import Any

import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import current_call, is_trained_on
from tfdist._compat.inputs import count_batches, py_dataset_class, worker_arguments
from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import check_input
from tfdist.cluster.world import World
from tfdist.comm.process_group import is_ours, ProcessGroup
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.python.grain_batches import GrainBatches, read_grain
from tfdist.data.python.partial_reads import FINGERPRINT_KEY, PLACE_KEY, ShardReader, SHARDS_KEY
from tfdist.data.python.torch_loaders import TorchInput
from tfdist.data.read_once.first_batch import compare_first_batch
from tfdist.data.split.loader import OwnLoader
from tfdist.data.split.py_dataset import OwnBatches
from tfdist.data.split.sources import check_order, check_reads_all, splitting_call, splitting_python
from tfdist.step.runner import runner_of

_NUM_INSPECTED = 2  # batches, as Keras does
_PyDataset: Any = py_dataset_class()


def with_local_shards(
    arguments: dict[str, Any], strategy: tf.distribute.Strategy
) -> dict[str, Any]:
    """Replaces `x` in an epoch iterator's arguments by one that reads only this rank's samples.

    ```
    PyDataset with `rows` and `num_rows`   a PyDataset with the same workers
    other PyDataset, with `shard_input`    the same, which reads some of the batches
    grain.MapDataset, grain.DataLoader     a dataset from a generator, as in Keras
    anything else                          unchanged: ranks read all samples, and keep their shard
    ```
    """
    if not is_ours(strategy):
        return arguments
    runner = runner_of(strategy)
    x = arguments.get("x")
    check_input(x)
    runner.inputs.python_layout = None  # Keras may have refused the previous input
    if runner.inputs.is_undivided(current_call()):
        return arguments
    reads_global_batches = runner.group.size == 1 or runner.inputs.reads_global_batches(
        current_call()
    )
    if reads_global_batches and not runner.inputs.shards_may_change:
        return arguments
    has_rows = callable(getattr(x, "rows", None)) and callable(getattr(x, "num_rows", None))
    if isinstance(x, _PyDataset) and (arguments.get("class_weight") or not has_rows):
        split = _with_own_batches(arguments, strategy)
        return _with_comparison(arguments, strategy) if split is arguments else split
    if arguments.get("class_weight"):
        return arguments
    if runner.sync.has_client_data and is_trained_on(current_call()):
        return arguments
    if isinstance(x, _PyDataset):
        return arguments | {"x": ShardedPyDataset(x, runner.group.world)}
    batches = read_grain(x) if keras_behavior().reads_grain else None
    if batches is None:
        return arguments
    return arguments | {"x": _dataset(batches, runner.group.world), "shuffle": False}


def _with_own_batches(
    arguments: dict[str, Any], strategy: tf.distribute.Strategy
) -> dict[str, Any]:
    call = splitting_call(strategy)
    if call is None:
        return arguments
    runner = runner_of(strategy)
    dataset = arguments["x"]
    with splitting_python(strategy):
        # Ranks would be at different indices when an epoch's hooks reshuffle the samples.
        if count_batches(dataset) is not None or not is_trained_on(call):
            check_reads_all(call, count_batches(dataset))
        is_shuffled = is_trained_on(call) and bool(call.arguments.get("shuffle"))
        check_order(call, keeps_order=not is_shuffled)
        batches = OwnBatches(dataset, runner.group)
        runner.inputs.python_layout = batches.layout
        return arguments | {"x": SplitPyDataset(dataset, batches, runner.group.size)}
    return arguments


def _with_comparison(arguments: dict[str, Any], strategy: tf.distribute.Strategy) -> dict[str, Any]:
    runner = runner_of(strategy)
    # A worker that joins an elastic job prepares its input alone.
    if not runner.compares_values or runner.inputs.shards_may_change or runner.sync.has_client_data:
        return arguments
    return arguments | {"x": ComparedPyDataset(arguments["x"], runner.group)}


def split_loader(torch_input: TorchInput, x: object, strategy: tf.distribute.Strategy) -> None:
    """Makes a `DataLoader` load only this rank's share, under `shard_input`."""
    call = splitting_call(strategy)
    if call is None or not torch_input.is_loader:
        return
    runner = runner_of(strategy)
    with splitting_python(strategy):
        loader = OwnLoader(x, runner.group.world)
        runner.inputs.python_layout = loader.layout
        torch_input.own_batches = loader


class _WrappedPyDataset(_PyDataset):
    """Has the length, the workers and the hooks of a user's dataset."""

    def __init__(self, dataset: keras.utils.PyDataset, batches_per_worker: int = 0) -> None:
        super().__init__(**worker_arguments(dataset, batches_per_worker))
        self._original = dataset

    def __len__(self) -> int:
        return len(self._original)

    @property
    def num_batches(self) -> int | None:
        """The number of batches; None if endless."""
        return count_batches(self._original)

    def on_epoch_begin(self) -> None:
        self._original.on_epoch_begin()

    def on_epoch_end(self) -> None:
        self._original.on_epoch_end()


class ComparedPyDataset(_WrappedPyDataset):
    """Has ranks compare the batch that Keras reads first, to infer shapes, before any step."""

    def __init__(self, dataset: keras.utils.PyDataset, group: ProcessGroup) -> None:
        super().__init__(dataset)
        self._group: ProcessGroup | None = group

    def __getitem__(self, index: int) -> object:
        batch = self._original[index]
        if self._group is not None:
            group, self._group = self._group, None
            compare_first_batch(batch, lambda: self._original[index], group)
        return batch


class SplitPyDataset(_WrappedPyDataset):
    """Presents `OwnBatches` to Keras."""

    def __init__(self, dataset: keras.utils.PyDataset, batches: OwnBatches, num_ranks: int) -> None:
        # Most places in the queue go to empty batches.
        super().__init__(dataset, batches_per_worker=num_ranks)
        self._batches = batches

    def __getitem__(self, index: int) -> object:
        return self._batches[index]

    def on_epoch_begin(self) -> None:
        self._batches.run_hook(self._original.on_epoch_begin, begins_pass=True)

    def on_epoch_end(self) -> None:
        is_only_hook = not keras_behavior().calls_on_epoch_begin
        self._batches.run_hook(self._original.on_epoch_end, begins_pass=is_only_hook)


class ShardedPyDataset(_WrappedPyDataset):
    """This rank's shards of the batches of a user's `PyDataset` that has `rows` and `num_rows`."""

    def __init__(self, dataset: keras.utils.PyDataset, world: World) -> None:
        super().__init__(dataset)
        self._shards = ShardReader(dataset, world)
        self._shards.probe()
        # A dataset without workers may not be thread-safe.
        is_serial = world.is_elastic and dataset.workers <= 1 and not dataset.use_multiprocessing
        self._lock = threading.Lock() if is_serial else contextlib.nullcontext()

    def __getitem__(self, index: int) -> object:
        with self._lock:
            return self._shards[index]

    def tfdist_reread(self, index: int, world: World) -> object:
        with self._lock:
            return self._shards.reread(index, world)


def _dataset(batches: GrainBatches, world: World) -> tf.data.Dataset:
    shards = ShardReader(batches, world, json.dumps(batches.facts))
    samples = [shards.read(index, 0, 1) for index in range(min(len(batches), _NUM_INSPECTED))]
    spec = tf.nest.map_structure(_spec, *samples)

    def read() -> Iterator[object]:
        count = 0
        while count < len(batches):
            initial_world = shards.world
            for element in batches.each(shards.__getitem__, count):
                yield element
                count += 1
                if shards.world is not initial_world:  # worker processes have a copy of the old one
                    break

    signature = {FINGERPRINT_KEY: tf.TensorSpec([None], tf.int64)}
    if world.is_elastic:
        signature[PLACE_KEY] = tf.TensorSpec([None], tf.int64)
    signature[SHARDS_KEY] = (spec,) * world.num_local

    dataset = tf.data.Dataset.from_generator(read, output_signature=signature)
    dataset = dataset.prefetch(tf.data.AUTOTUNE)
    DatasetInfo(dataset).facts = batches.facts
    DatasetInfo(dataset).reread = shards.reread
    return dataset


def _spec(*parts: object) -> tf.TensorSpec:
    """Infers the spec of a shard of any size; dimensions that differ by batch are unknown."""
    tensors = [tf.convert_to_tensor(part) for part in parts]
    sizes = [set(size) for size in zip(*(tensor.shape[1:] for tensor in tensors), strict=True)]
    sample_shape = [size.pop() if len(size) == 1 else None for size in sizes]
    return tf.TensorSpec([None, *sample_shape], tensors[0].dtype)
