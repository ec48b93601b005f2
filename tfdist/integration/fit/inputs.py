"""Replaces the input of a Keras method by one that reads only this rank's shard of each batch."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import threading
from collections.abc import Iterator
from typing import Any, cast

import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import Call, current_call, has_checkpoints, is_trained_on
from tfdist._compat.inputs import count_batches, py_dataset_class, worker_arguments
from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import check_input
from tfdist.cluster.world import World
from tfdist.comm.process_group import group_of, is_ours, ProcessGroup
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.causes import Unsplit
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.python.grain_batches import GrainBatches, read_grain
from tfdist.data.python.partial_reads import FINGERPRINT_KEY, PLACE_KEY, ShardReader, SHARDS_KEY
from tfdist.data.randomness.one_process import drawing_by_pass
from tfdist.data.route import choose_route, Kind, Route
from tfdist.data.routing import facts_of_call, kind_of_input
from tfdist.data.split.loader import OwnLoader
from tfdist.data.split.py_dataset import OwnBatches
from tfdist.data.split.share import CannotSplitError, InputLayout
from tfdist.data.split.sources import check_order, check_reads_all
from tfdist.data.tracker import Argument, inputs_of
from tfdist.integration.random_seeds import patch_op_seeds

_NUM_INSPECTED = 2  # batches, as Keras does
_PyDataset: Any = py_dataset_class()


@dataclasses.dataclass
class PreparedInput:
    """The arguments of an epoch iterator, with an `x` that reads no more than its route needs.

    Attributes:
        route: None if the input is distributed already, or the strategy is not ours.
        own_batches: What replaces a `DataLoader` under `shard_input`.
    """

    arguments: dict[str, Any]
    route: Route | None = None
    own_batches: OwnLoader | None = None
    distributing: contextlib.AbstractContextManager[None] = dataclasses.field(
        default_factory=contextlib.nullcontext
    )


def prepare_input(arguments: dict[str, Any], strategy: tf.distribute.Strategy) -> PreparedInput:
    """Adapts the `x` in an epoch iterator's arguments to its route.

    ```
    by index, a PyDataset        a PyDataset with the same workers, which reads this rank's rows
    by index, Grain              a dataset from a generator, as in Keras
    split, a PyDataset           a PyDataset with the same workers, which reads some of the batches
    anything else                unchanged
    ```
    """
    x = arguments.get("x")
    if not is_ours(strategy):
        return PreparedInput(arguments)
    if isinstance(x, tf.distribute.DistributedDataset):
        # For any other input, this runs when Keras distributes it.
        strategy.preflight.before_dataset(x.common_dataset if isinstance(x, RankDataset) else None)
        return PreparedInput(arguments)
    check_input(x)
    kind = kind_of_input(x, has_class_weight=bool(arguments.get("class_weight")))
    facts = dataclasses.replace(facts_of_call(kind, current_call(), strategy), is_argument=True)
    prepared = PreparedInput(arguments, choose_route(facts).route)
    world = group_of(strategy).world
    layout = None
    if prepared.route is Route.BY_INDEX and isinstance(x, _PyDataset):
        prepared.arguments = arguments | {"x": ShardedPyDataset(x, world)}
    elif prepared.route is Route.BY_INDEX:
        batches = cast(GrainBatches, read_grain(x))
        prepared.arguments = arguments | {"x": _dataset(batches, world), "shuffle": False}
    elif prepared.route is Route.SPLIT and kind is not Kind.DATASET:
        try:
            layout = _split(prepared, kind, group_of(strategy))
        except CannotSplitError as error:
            facts = dataclasses.replace(facts, why_unsplit=error.reason)
            prepared.route = choose_route(facts).route
    prepared.distributing = _distributing(Argument(x, facts, layout), strategy)
    return prepared


@contextlib.contextmanager
def _distributing(argument: Argument, strategy: tf.distribute.Strategy) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        stack.enter_context(inputs_of(strategy).preparing(argument))
        call = current_call()
        if argument.facts.kind is Kind.ARRAYS and is_trained_on(call) and has_checkpoints(call):
            patch_op_seeds()
            stack.enter_context(drawing_by_pass())  # Keras shuffles arrays within a function
        yield


def _split(prepared: PreparedInput, kind: Kind, group: ProcessGroup) -> InputLayout:
    """Makes a Python source read only this rank's share, or raises `CannotSplitError`."""
    x = prepared.arguments["x"]
    if kind is Kind.LOADER:
        prepared.own_batches = OwnLoader(x, group.world)
        return prepared.own_batches.layout
    if kind is not Kind.PY_DATASET:
        raise CannotSplitError(Unsplit.GENERATOR)
    call = cast(Call, current_call())
    # Ranks would be at different indices when an epoch's hooks reshuffle the samples.
    if count_batches(x) is not None or not is_trained_on(call):
        check_reads_all(call, count_batches(x))
    is_shuffled = is_trained_on(call) and bool(call.arguments.get("shuffle"))
    check_order(call, keeps_order=not is_shuffled)
    batches = OwnBatches(x, group)
    prepared.arguments = prepared.arguments | {"x": SplitPyDataset(x, batches, group.size)}
    return batches.layout


class _WrappedPyDataset(_PyDataset):
    """A base class that passes on the length, workers and epoch hooks of a user's dataset."""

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
