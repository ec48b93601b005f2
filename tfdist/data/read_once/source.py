"""The distributed dataset of input that rank 0 reads for all ranks.

A thread on each rank moves the batches, while the main thread trains:

```
rank 0, thread   read 1, send 1 | read 2, send 2 | read 3, send 3
rank 1, thread        receive 1 |      receive 2 |      receive 3
all, steps                      | 1              | 2
```

All ranks queue these transfers at the same points of the script, so they agree on their order
without a message. No transfer is queued beyond the end of an epoch, since the epoch's hooks must
not run while the input is being read.
"""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import dataclasses
import functools
import json
import math
import zlib
from collections.abc import Sequence, Sized
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import (
    Call,
    current_call,
    forbids_reading_ahead,
    has_checkpoints,
    is_torch_loader,
    is_trained_on,
)
from tfdist._compat.inputs import count_batches, py_dataset_class
from tfdist.cluster.world import World
from tfdist.comm.process_group import EVEN, group_of
from tfdist.comm.scatter import BackgroundScatter, Scatter
from tfdist.data.analysis.chain import without_read_ahead
from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.checks.facts import facts_of
from tfdist.data.checks.fingerprint import numbered_checksum
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.eager_source import (
    CurrentIterator,
    EagerIterator,
    fingerprinted,
    shard_specs,
)
from tfdist.data.datasets.global_input import READ_AHEAD_STEPS, specs_or_first_batch
from tfdist.data.datasets.iterator import are_gpus, copy_to, RankIterator
from tfdist.data.read_once import first_batch
from tfdist.data.read_once.delivery import Delivery, delivery_of, messages_of
from tfdist.data.read_once.reading import Pass
from tfdist.data.tracker import inputs_of
from tfdist.errors import RankMismatchError, UnsupportedError
from tfdist.state.seeds import get_seed_state, set_seed_state


@dataclasses.dataclass(eq=False)
class ReadOnceInput(BatchSource):
    """The dataset that Keras has made of Python input. Every rank has it, and only rank 0 reads it.

    Attributes:
        x: What the user has passed.
        spec: The element spec of rank 0's dataset.
        is_whole: Whether every rank gets whole batches.
        depth: How many batches are read and sent ahead of the step.
    """

    common_dataset: tf.data.Dataset = dataclasses.field()
    x: object = dataclasses.field()
    spec: object = dataclasses.field()
    world: World = dataclasses.field()
    is_whole: bool = False
    depth: int = READ_AHEAD_STEPS

    @classmethod
    def of(
        cls,
        dataset: tf.data.Dataset,
        x: object,
        strategy: tf.distribute.Strategy,
        *,
        is_whole: bool,
    ) -> ReadOnceInput:
        """Creates the source. This is a collective: every rank must call it."""
        call = current_call()
        group = group_of(strategy)
        depth = READ_AHEAD_STEPS
        is_continued = forbids_reading_ahead(call)
        if is_continued or group.rank:  # other ranks read only their first few batches
            dataset = without_read_ahead(dataset)
        if is_continued and has_checkpoints(call):
            # With reading ahead, a checkpoint would save random generators that have already drawn
            # for later batches.
            depth = 0
        own = dataset.element_spec
        spec = group.run_setup(lambda: _with_shapes_of_rank_0(own, strategy), default=own)
        return cls(dataset, x, spec, group.world, is_whole, depth)

    def __post_init__(self) -> None:
        self.shard_specs = (self.spec,) if self.is_whole else shard_specs(self.spec, self.world)

    @functools.cached_property
    def current(self) -> CurrentIterator:
        return CurrentIterator(self.spec if self.is_whole else fingerprinted(self.shard_specs))

    @functools.cached_property
    def facts(self) -> dict[str, object]:
        """The facts that can show, without reading any batch, that ranks have different data."""
        facts = facts_of(self.common_dataset)
        if isinstance(self.x, py_dataset_class()):
            facts["elements"] = count_batches(self.x)
        elif is_torch_loader(self.x) and isinstance(getattr(self.x, "dataset", None), Sized):
            facts["elements"] = len(cast(Sized, self.x))
        return {name: facts.get(name) for name in ("elements", "files, sorted", "shard")}

    @property
    def elements(self) -> Elements:
        return "whole batches" if self.is_whole else "fingerprinted shards"

    @property
    def dataset(self) -> tf.data.Dataset:
        return self.current.dataset

    @property
    def undecoded(self) -> tf.data.Dataset:
        return self.common_dataset

    @property
    def repeats_work(self) -> bool:
        return True

    @property
    def num_batches(self) -> tf.Tensor:
        return self.common_dataset.cardinality()

    def skip(self, steps: int) -> ReadOnceInput:
        return dataclasses.replace(self, common_dataset=self.common_dataset.skip(steps))

    def batch_like(self, *, may_read: bool) -> object:
        return specs_or_first_batch(self.shard_specs[0], self.common_dataset, may_read=may_read)


def _with_shapes_of_rank_0(spec: object, strategy: tf.distribute.Strategy) -> object:
    """Returns a spec with rank 0's shapes. This is a collective: every rank must call it.

    Keras infers shapes from the first two batches, which may differ between ranks.
    """
    parts = tf.nest.flatten(spec)
    shapes = [getattr(part, "shape", tf.TensorShape(None)) for part in parts]
    own = json.dumps([None if shape.rank is None else shape.as_list() for shape in shapes])
    shared = json.loads(group_of(strategy).broadcast_bytes(own.encode()))
    return tf.nest.pack_sequence_as(spec, list(map(_with_shape, parts, shared)))


def _with_shape(spec: tf.TypeSpec, shape: Sequence[int | None] | None) -> tf.TypeSpec:
    if isinstance(spec, tf.RaggedTensorSpec):
        return tf.RaggedTensorSpec(shape, spec.dtype, spec.ragged_rank, spec.row_splits_dtype)
    if isinstance(spec, tf.TensorSpec | tf.SparseTensorSpec):
        return type(spec)(shape, spec.dtype)
    return spec


class ReadOnceDataset(RankDataset):
    """The distributed dataset of a `ReadOnceInput`. Creating it is a collective.

    Attributes:
        checksum: The hash of the source's facts, which each step compares.
    """

    _source: ReadOnceInput

    def __init__(self, source: ReadOnceInput, strategy: tf.distribute.Strategy) -> None:
        super().__init__(source, strategy)
        self._group = group_of(strategy)
        self._checks = strategy.check_input != "off"
        self.checksum = zlib.crc32(json.dumps(source.facts).encode()) if self._checks else 0
        self._has_compared = False
        self._num_steps = _steps_of(current_call())
        self._search: first_batch.Search | None = None
        self._follows_rank_0 = self._group.run_setup(self._connect, default=True)

    def _connect(self) -> bool:
        """Connects to the other ranks; returns whether this rank's generators match rank 0's."""
        cast(BackgroundScatter, inputs_of(self._strategy).scatter).connect()
        own = zlib.crc32(get_seed_state())
        return self._strategy._coordinator.gather("compare random generators", own)[0] == own

    def __iter__(self) -> RankIterator:
        iterator = super().__iter__()
        inputs = inputs_of(self._strategy)
        inputs.is_read_once = True
        inputs.split_facts = self._source.facts
        return iterator

    def _create_iterator(self) -> RankIterator:
        source = self._source
        # All ranks create it, so that shuffles advance alike. It runs no Python until it is read.
        pipeline = iter(source.common_dataset)
        stream = _Stream(Pass(pipeline), self, source, self._strategy)
        in_graph = source.current.replace(stream, pipeline)
        return _StreamIterator(in_graph, (stream, pipeline), self._strategy, source.elements)

    def compare_first_batch(self, batches: Pass, *, is_at_start: bool) -> None:
        """Refuses input that the script may have split by rank; see `first_batch`.

        Each input is compared only once, before its first batch is read. This is a collective:
        every rank must call it before the first read of each pass.
        """
        coordinator = self._strategy._coordinator
        inputs = inputs_of(self._strategy)
        x = self._source.x
        # Do not compare an input again: rank 0 has read more of it, so even a seeded generator is
        # ahead of the other ranks' copies.
        is_new = not self._has_compared and inputs.read_once.get(id(x)) is not x
        is_first = is_at_start and self._checks and is_new
        self._has_compared = True
        # A worker that has joined may be the only one that has not compared yet.
        states = coordinator.gather("read input", is_first and 1 + inputs.knows_rank)
        if all(states) and (ranks := first_batch.differing_ranks(batches.peek(), coordinator)):
            if max(states) == 2 and not inputs.has_read_once:
                raise first_batch.may_be_split_error(ranks)
            wanted = self._samples_of_rank(ranks[0], batches)
            length = cast(int | None, self._source.facts["elements"])
            limits = [limit for limit in (self._num_steps, length) if limit and limit > 0]
            self._search = first_batch.Search(wanted, ranks[0], min(limits, default=None))
        inputs.has_read_once = True
        with contextlib.suppress(TypeError):  # Keras 2 takes iterators without weak references
            inputs.read_once[id(x)] = x
        if self._search is not None and self._search not in batches.watchers:
            batches.watchers.append(self._search)

    def _samples_of_rank(self, other: int, batches: Pass) -> np.ndarray:
        """Returns the first samples of a rank. This is a collective: every rank must call it."""
        text = ""
        if self._source.world.rank == other:
            if self._source.world.is_elastic:  # it may become rank 0, so only peek
                text = json.dumps(first_batch.samples_of(batches.peek()).tolist())
            else:
                text = json.dumps(first_batch.read_samples(batches).tolist())
        return np.array(json.loads(self._strategy._coordinator.first_text("read input", text)))

    def share_generators(self) -> None:
        """Copies the state of rank 0's random generators to the other ranks.

        This is needed because reading the input advances only rank 0's generators. A rank keeps its
        own state if its generators already differed from rank 0's when this dataset was created.

        This is a collective: every rank must call it, while the input is idle.
        """
        state = self._group.broadcast_bytes(get_seed_state())
        if self._follows_rank_0 and self._group.global_world.rank:
            set_seed_state(state)


def _steps_of(call: Call | None) -> int | None:
    """Returns the argument that limits the steps over the input that a call is preparing.

    That is `steps_per_epoch`, `validation_steps` or `steps`. The result is None if the argument is
    not set, or if there is no call.
    """
    if call is None:
        return None
    of_fit = "steps_per_epoch" if is_trained_on(call) else "validation_steps"
    return call.arguments.get(of_fit if call.method == "fit" else "steps")


class _Stream:
    """The elements of one iterator. Each read is a collective: every rank must make it.

    Attributes:
        num_left: How many batches the epoch will still take, at most.
        devices: The GPUs to which the thread copies the shards; none until that is allowed.
    """

    def __init__(
        self,
        batches: Pass,
        dataset: ReadOnceDataset,
        source: ReadOnceInput,
        strategy: tf.distribute.Strategy,
    ) -> None:
        self._batches = batches
        self._dataset = dataset
        self._source = source
        self._strategy = strategy
        self._scatter = cast(BackgroundScatter, inputs_of(strategy).scatter)
        self._pending = collections.deque[concurrent.futures.Future[Delivery | None]]()
        self._position = 0
        self._has_begun = False
        self._has_ended = False
        self.num_left = math.inf
        self.devices: Sequence[str] = ()

    def __iter__(self) -> _Stream:
        return self

    def __next__(self) -> object:
        if self._has_ended:
            raise StopIteration
        if not self._pending:
            self._meet()
            self._submit()
        future = self._pending.popleft()
        self.num_left -= 1
        while len(self._pending) < min(self._source.depth, self.num_left):
            self._submit()
        self._has_ended = True  # unless a batch arrives
        delivery = self._scatter.result(future)
        if delivery is None:
            raise StopIteration
        self._has_ended = False
        self._position += 1
        shards, is_even = delivery
        if self._source.is_whole:
            return shards[0]
        fingerprint = numbered_checksum(self._dataset.checksum, self._position) + EVEN * is_even
        return np.int64(fingerprint), shards if len(shards) > 1 else shards[0]

    def skip(self, steps: int) -> None:
        """Drops batches before the first read of an epoch, without sending them."""
        self._position += steps
        if self._source.world.rank == 0:
            self._batches.skip_to(self._position)

    def settle(self, timeout_s: float | None = None) -> None:
        """Waits until the thread has stopped reading."""
        concurrent.futures.wait(self._pending, timeout_s)

    def _meet(self) -> None:
        """Synchronizes the ranks before a transfer, which would hang unless all ranks queue it."""
        try:
            if self._has_begun:
                self._strategy._coordinator.barrier("read input")
            else:
                self._has_begun = True
                self._dataset.compare_first_batch(self._batches, is_at_start=not self._position)
        except (RankMismatchError, UnsupportedError) as error:
            group_of(self._strategy).record_mismatch(error)
            raise

    def _submit(self) -> None:
        self._pending.append(self._scatter.submit(self._transfer))

    def _transfer(self, scatter: Scatter) -> Delivery | None:
        source = self._source
        message = scatter(
            lambda: messages_of(self._batches.read, source.world, is_whole=source.is_whole)
        )
        try:
            delivery = delivery_of(message, source.spec, len(source.shard_specs))
        except UnsupportedError as error:
            group_of(self._strategy).record_mismatch(error)
            raise
        if delivery is None or not self.devices:
            return delivery
        return delivery._replace(shards=tuple(map(copy_to, delivery.shards, self.devices)))


class _StreamIterator(EagerIterator):
    def read_ahead(self) -> None:
        devices = self._strategy.extended.worker_devices
        if are_gpus(devices) and self._elements != "whole batches":
            self._source.devices = devices

    def skip(self, steps: int) -> None:
        self._source.skip(steps)

    def expect(self, num_batches: int | None) -> None:
        self._source.num_left = math.inf if num_batches is None else num_batches

    def settle(self, timeout_s: float | None = None) -> None:
        self._source.settle(timeout_s)
