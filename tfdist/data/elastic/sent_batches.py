"""Python input that rank 0 reads for an elastic job, in which rank 0 itself may be lost.

The shards are sent within the step, so they are sent again if the step is repeated with other
ranks. If rank 0 is lost, its successor restores the random generators from the start of the pass,
and reads its own copy of the input up to the job's position. The job continues only if that copy
yields the batches that the job has already trained on.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import zlib
from collections.abc import Sequence
from typing import cast, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import is_torch_loader
from tfdist.comm.named_subgroup import all_ranks
from tfdist.comm.process_group import group_of
from tfdist.comm.scatter import Message, Scatter
from tfdist.comm.serialization import dumps, loads
from tfdist.data.batches import take_shard
from tfdist.data.checks.fingerprint import numbered_checksum
from tfdist.data.datasets.iterator import Position, RankIterator
from tfdist.data.elastic.local_shards import PendingBatch, SentBatch
from tfdist.data.python.torch_loaders import GeneratorStates, load_states, save_states
from tfdist.data.randomness.iteration_count import first_unshuffled
from tfdist.data.read_once.delivery import delivery_of, messages_of
from tfdist.data.read_once.reading import Pass
from tfdist.data.read_once.source import ReadOnceDataset, ReadOnceInput
from tfdist.errors import UnsupportedError
from tfdist.state.seeds import get_seed_state, set_seed_state

_SAMPLE_BYTES = 1024


class History(NamedTuple):
    """A summary of the batches that a pass has yielded so far.

    Attributes:
        position: The number of batches.
        checksums: For each tensor of a batch, a running checksum over all batches.
        vary: For each tensor, whether its samples have ever differed within a batch.
    """

    position: int = 0
    checksums: Sequence[int] = ()
    vary: Sequence[bool] = ()

    def with_batch(self, batch: object) -> History:
        parts = tf.nest.flatten(batch, expand_composites=True)
        starts = [
            _starts(part) for part in parts if tf.is_tensor(part) and part.dtype != tf.variant
        ]
        checksums = zip(starts, self.checksums or [0] * len(starts), strict=True)
        vary = zip(starts, self.vary or [False] * len(starts), strict=True)
        return History(
            self.position + 1,
            [zlib.crc32(rows.tobytes(), before) for rows, before in checksums],
            [did or bool((rows != rows[:1]).any()) for rows, did in vary],
        )

    def has_samples_of(self, other: History) -> bool:
        """Returns whether two histories cover the same samples.

        One matching tensor is enough if it varies between samples, as labels do. The other tensors
        may be augmented at random.
        """
        are_equal = [a == b for a, b in zip(self.checksums, other.checksums, strict=False)]
        tells = any(map(min, are_equal, self.vary))
        return self.position == other.position and (all(are_equal) or tells)


def _starts(tensor: tf.Tensor) -> np.ndarray:
    """Returns the first bytes of each sample."""
    if tensor.dtype == tf.string:
        tensor = tf.strings.to_hash_bucket_fast(tensor, tf.int64.max)
    array = np.atleast_1d(tensor._numpy())
    rows = array.reshape(len(array), array[:1].size)[:, : _SAMPLE_BYTES // array.itemsize]
    return np.ascontiguousarray(rows).view(np.uint8)


class ElasticReadOnceDataset(ReadOnceDataset):
    """Elastic input that rank 0 reads. Its iterators yield `SentBatch` without end.

    Attributes:
        is_same: Whether this rank's copy of the input has given the job's samples; None until it
            has been read.
    """

    is_same: bool | None = None

    def first_batch(self) -> PendingBatch:
        batch = first_unshuffled(self._source.common_dataset)
        return PendingBatch(functools.partial(_local_shards, batch, self._strategy))

    def _create_iterator(self) -> RankIterator:
        pipeline = iter(self._source.common_dataset)
        iterator = _SentIterator(pipeline, self._strategy, "whole batches", ())
        iterator.stream = _Stream(Pass(pipeline), self, self._source, self._strategy)
        return iterator


def _local_shards(batch: object, strategy: tf.distribute.Strategy) -> list[object]:
    world = group_of(strategy).global_world
    return [take_shard(batch, replica, world.num_replicas) for replica in world.parts]


class _SentIterator(RankIterator):
    @property
    def stream(self) -> _Stream:
        return cast(_Stream, self._reader.sources[0])

    @stream.setter
    def stream(self, stream: _Stream) -> None:
        self._reader.sources = (stream,)

    def _next_element(self) -> SentBatch:
        return self.stream.next_batch()

    def skip(self, steps: int) -> None:
        self.stream.skip(steps)

    def position(self) -> Position:
        raise tf.errors.UnimplementedError(None, None, "This input cannot be rewound.")


@dataclasses.dataclass
class _Slot:
    """The batch at a position, which rank 0 keeps for as long as its step may be repeated.

    Attributes:
        trained: The latest history that this rank knows the job to have trained on.
        history: Rank 0's history, up to and including this batch.
    """

    position: int
    trained: History
    batch: object = None
    history: History | None = None


class _Stream:
    """One pass over the input. This rank reads and sends the batches while it is rank 0."""

    def __init__(
        self,
        batches: Pass,
        dataset: ElasticReadOnceDataset,
        source: ReadOnceInput,
        strategy: tf.distribute.Strategy,
    ) -> None:
        self._batches = batches
        self._dataset = dataset
        self._spec = source.spec
        self._loaders = [source.x] if is_torch_loader(source.x) else []
        self._strategy = strategy
        self._group = group_of(strategy)
        self._position = 0
        self._own = [History()]  # in a list, so that the watcher does not refer to this object
        batches.watchers.append(functools.partial(_extend, self._own))
        self._received = History()
        self._initial_states = ""  # of rank 0's generators, before the pass
        self._own_states = ""  # of this rank's, after it has read the first batch
        self._scatter: Scatter | None = None
        self._peers: object = None

    def next_batch(self) -> SentBatch:
        slot = _Slot(self._position, self._received)
        self._position += 1
        return SentBatch(functools.partial(self._receive, slot))

    def skip(self, steps: int) -> None:
        """Drops batches before the first read. A worker that joins need not read them."""
        self._position += steps
        if self._group.global_world.rank == 0:
            self._initial_states = self._states()
            self._batches.skip_to(self._position)

    def _receive(self, slot: _Slot) -> Sequence[object] | None:
        """Returns this rank's shards; None at the end. This is a collective."""
        # A joining worker is still alone, and evaluates only to reach the job's `fit`.
        if self._group.is_joining:
            batch = self._batches.read()
            return None if batch is None else _local_shards(batch, self._strategy)
        subgroup = self._group.split("input", all_ranks)
        world = self._group.global_world
        if slot.position == 0:
            self._initial_states = self._initial_states or self._states()
            self._dataset.compare_first_batch(self._batches, is_at_start=True)
        if self._scatter is None:
            self._scatter = Scatter(subgroup.transport)
        # To compile ahead, recovery simulates fewer ranks. Each rank then gets the whole batch, and
        # cuts its own shards.
        is_whole = world.size != subgroup.size
        message = self._scatter(lambda: self._messages(slot, subgroup.size, is_whole=is_whole))
        delivery = delivery_of(message, self._spec, 1 if is_whole else world.num_local)
        if delivery is None:
            return None
        self._received = History._make(cast(list[object], message.header["history"]))
        self._initial_states = str(message.header.get("states", self._initial_states))
        if slot.position == 0 and self._dataset.is_same is None:
            self._compare_own_first_batch()
        fingerprint = numbered_checksum(self._dataset.checksum, slot.position + 1)
        self._group.record_fingerprint(tf.constant(fingerprint, tf.int64))
        return _local_shards(delivery.shards[0], self._strategy) if is_whole else delivery.shards

    def _messages(self, slot: _Slot, num_ranks: int, *, is_whole: bool) -> list[Message]:
        world = self._group.global_world
        messages = messages_of(functools.partial(self._batch_of, slot), world, is_whole=is_whole)
        if is_whole:
            messages = messages[:1] * num_ranks
        extra: dict[str, object] = {"history": slot.history}
        if self._peers is not world:  # a worker may have joined
            self._peers = world
            extra["states"] = self._initial_states
        return [message._replace(header={**message.header, **extra}) for message in messages]

    def _batch_of(self, slot: _Slot) -> object:
        if slot.history is None:
            self._catch_up(slot)
            slot.batch = self._batches.read()
            (slot.history,) = self._own
        return slot.batch

    def _states(self) -> str:
        return base64.b64encode(dumps((get_seed_state(), save_states(self._loaders)))).decode()

    def _load_states(self, encoded: str) -> None:
        seeds, states = cast(tuple[bytes, GeneratorStates], loads(base64.b64decode(encoded)))
        set_seed_state(seeds)
        load_states(self._loaders, states)

    def _compare_own_first_batch(self) -> None:
        """Checks whether this rank's first batch matches the one that rank 0 has sent.

        If rank 0 is lost between two passes, its successor has no earlier batches to compare, and
        relies on this result.
        """
        if self._batches.position:  # this rank has sent it
            self._dataset.is_same = True
            return
        own = History().with_batch(self._batches.peek())
        self._own_states = self._states()
        self._dataset.is_same = own.has_samples_of(self._received)

    def _catch_up(self, slot: _Slot) -> None:
        """Reads this rank's copy of the input up to `slot`, after it has taken over as rank 0.

        Raises if the copy yields other samples than the earlier rank 0 sent, unless `check_input`
        is "off".
        """
        states = self._own_states or self._initial_states
        if self._batches.position < slot.position and states:
            self._load_states(states)
        if self._batches.position < slot.trained.position:
            self._batches.skip_to(slot.trained.position)
            self._dataset.is_same = self._own[0].has_samples_of(slot.trained)
        self._batches.skip_to(slot.position)
        if self._dataset.is_same is False and self._strategy.check_input != "off":
            raise UnsupportedError(
                "Rank 0 is lost, and the rank that takes its place reads other samples, so some "
                "would be repeated and others missed. Seed what splits and shuffles the input, or "
                'pass check_input="off" to accept that.',
                batches=slot.position,
            )


def _extend(history: list[History], batch: object) -> None:
    if batch is not None:
        history[0] = history[0].with_batch(batch)
