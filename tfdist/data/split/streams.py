"""Turns the elements that ranks have read into the shards of global batches.

Shares may differ in length, so before each step the ranks must agree on whether all have enough
samples. To save a message, a rank reads one step ahead, and reports in the barrier of the current
step whether it has enough for the next. Ranks exchange messages here only if some rank has too few
samples, or if no barrier has run. The batches are the same either way.
"""

import hashlib
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.batches import is_batched, shard_bounds, slice_batch
from tfdist.data.split.rows import count_rows, deserialize, RowQueue, serialize, shard_of
from tfdist.data.split.share import InputLayout, sizes_by_rank
from tfdist.errors import InvalidArgumentError
from tfdist.plans.samples import plan_ordered_transfers, plan_transfers, Transfer

_PURPOSE = "share out the samples of a batch"


class Peers(Protocol):
    """What a stream needs of `Coordinator`."""

    next_batch: int
    common_next_batch: int

    def gather(self, purpose: str, value: int) -> list[int]: ...

    def all_to_all(self, purpose: str, messages: Mapping[int, bytes]) -> dict[int, bytes]: ...


class Shards(NamedTuple):
    """The shards of this rank's replicas; `is_even` if all shards of the batch have one size."""

    values: tuple[object, ...]
    is_even: bool


class Passes:
    """Reads a repeating dataset one pass at a time.

    The iterator yields pairs of an index and an element. An index of 0 marks the start of a pass.
    """

    def __init__(self, iterator: Iterator[tuple[tf.Tensor, object]]) -> None:
        self._iterator = iterator
        self._first_of_next: object = None
        self._has_begun = False
        self.has_ended = False
        self.number = 0

    def read(self) -> object:
        """Returns the next element of the current pass; None once that pass has ended."""
        if self.has_ended:
            return None
        if self._first_of_next is not None:
            element, self._first_of_next = self._first_of_next, None
            return element
        index, element = next(self._iterator, (0, None))
        if element is None or (self._has_begun and int(index) == 0):
            self._first_of_next = element
            self.has_ended = True
            return None
        self._has_begun = True
        return element

    def begin_next(self) -> None:
        self.has_ended = self._first_of_next is None
        self.number += 1


class Stream:
    """Yields the shards for one iterator. Each step is a collective: every rank must take it.

    Args:
        passes: This rank's elements.
        spec: The spec of a shard.
        name: A number that distinguishes this iterator from the job's other iterators.

    Attributes:
        upcoming: The shards that the next step is likely to get, for prefetching.
    """

    def __init__(
        self,
        passes: Passes,
        spec: object,
        layout: InputLayout,
        world: World,
        peers: Peers,
        name: int,
    ) -> None:
        self._passes = passes
        self._spec = spec
        self._layout = layout
        self._world = world
        self._peers = peers
        self._name = name
        self._announced = 0
        self.upcoming: Shards | None = None

    def _announce(self, signature: int) -> None:
        """Tells the next barrier what this rank has read ahead, to compare with the other ranks.

        `signature` is a number that describes what was read, such as a hash of its shapes. It is 0
        if this rank has too few samples for the next step.
        """
        # With the name in the hash, an agreement on another iterator's batch does not count.
        self._announced = signature and _hash((self._name, signature))
        self._peers.next_batch = self._announced
        self._peers.common_next_batch = 0

    def _is_agreed(self) -> bool:
        return self._announced != 0 and self._peers.common_next_batch == self._announced

    def _split_locally(self, rows: object, total: int) -> Shards:
        """Divides this rank's samples of a global batch among its replicas."""
        world = self._world
        is_even = total % world.num_replicas == 0
        if world.num_local == 1:
            return Shards((rows,), is_even)
        bounds = [shard_bounds(total, replica, world.num_replicas) for replica in world.parts]
        first = bounds[0][0]
        shards = tuple(slice_batch(rows, start - first, end - first) for start, end in bounds)
        return Shards(shards, is_even)


class SampleStream(Stream):
    """A stream whose elements are shards. A rank that runs out gets samples from the others.

    ```
    batches of 4   rank 0 reads a b c d e f g   steps on   a b | c d | g
                   rank 1 reads x y                        x y | e f |
    ```
    """

    def steps(
        self, size: int, num_steps: int, num_skipped: int = 0, num_taken: int = 0
    ) -> Iterator[Shards]:
        """Yields the shards of batches of one size.

        Args:
            size: The global batch size.
            num_steps: How many steps there are; negative if that is unknown.
            num_skipped: How many steps a resumed run has already skipped.
            num_taken: How many samples of the first element belong to the skipped steps.
        """
        queue = RowQueue(self._layout.padding)
        if num_taken:
            self._fill(queue, num_taken)
            queue.pop(num_taken)
        local_size = sizes_by_rank(size, self._world)[self._world.rank]
        for step in itertools.count(num_skipped + 1):
            if self._is_agreed():
                shards = self.upcoming
                queue.pop(local_size)
            else:
                shards = self._negotiate(queue, size)
            if shards is None and step <= num_steps:
                raise InvalidArgumentError(
                    "The dataset is shorter than it declares. Correct its `assert_cardinality`.",
                    declared_batches=num_steps,
                    batches=step - 1,
                )
            if shards is None:
                return

            # Read on at the last step: Keras stops there, but a cache is kept only if it was read
            # to its end.
            self._fill(queue, size if step == num_steps else local_size)
            self.upcoming = None
            if len(queue) >= local_size > 0:
                self.upcoming = self._split_locally(queue.peek(local_size), size)
            self._announce(int(self.upcoming is not None))
            yield shards

    def _fill(self, queue: RowQueue, count: int) -> None:
        while len(queue) < count and (element := self._passes.read()) is not None:
            queue.push(element)

    def _negotiate(self, queue: RowQueue, size: int) -> Shards | None:
        """Makes the next batch from the samples of all ranks; returns None at the end."""
        layout = self._layout
        total_before = -1  # at the end of the previous pass, if that was in this call
        while True:
            available = self._collect(queue, size)
            total = min(sum(available), size)
            is_last = layout.repeats != "samples" or total == total_before
            is_kept = is_last and not layout.drops_remainder
            if total == size or (total and is_kept):
                return self._split_locally(self._redistribute(queue, available, total), total)

            # The pass has ended. Its remaining samples join the next pass only if `repeat` precedes
            # `batch`.
            if layout.repeats != "samples":
                queue.clear()
                total = 0
            if not layout.repeats or total == total_before:  # a pass that adds nothing is empty
                return None
            if total:  # so that all remaining samples precede those of the next pass
                queue.push(self._redistribute(queue, available, total))
            total_before = total
            self._passes.begin_next()

    def _collect(self, queue: RowQueue, size: int) -> list[int]:
        """Reads until the ranks together have `size` samples, or until all have ended their pass.

        Returns the number of samples that each rank has queued.
        """
        wanted = sizes_by_rank(size, self._world)[self._world.rank]
        while True:
            self._fill(queue, wanted)
            # One number holds both: the count, and in its last bit whether more may follow.
            states = self._peers.gather(_PURPOSE, 2 * len(queue) + (not self._passes.has_ended))
            available = [state // 2 for state in states]
            num_reading = sum(state % 2 for state in states)
            missing = size - sum(available)
            if missing <= 0 or not num_reading:
                return available
            wanted = len(queue) + math.ceil(missing / num_reading)

    def _redistribute(self, queue: RowQueue, available: Sequence[int], total: int) -> object:
        """Returns this rank's samples of a global batch of `total` samples.

        First, the ranks that have more samples than they need send some to the ranks that have too
        few.
        """
        rank = self._world.rank
        wanted = sizes_by_rank(total, self._world)
        # An empty shard needs the shape of the others, which may not be static, so it is sent too.
        donor = next(other for other, count in enumerate(available) if count)
        empty = [other for other, count in enumerate(wanted) if count == available[other] == 0]
        transfers = [Transfer(donor, other, 0) for other in empty]
        # In a short last batch the shards' bounds move, so keeping the order shifts samples.
        if self._layout.keeps_order and sum(available) == total:
            transfers += plan_ordered_transfers(available, wanted)
        else:
            kept = enumerate(map(min, available, wanted))
            transfers += [Transfer(other, other, count) for other, count in kept if count]
            transfers += plan_transfers(available, wanted)

        no_rows = queue.pop(0) if available[rank] else None
        parts = {
            destination: queue.pop(count) if count else no_rows
            for source, destination, count in transfers
            if source == rank
        }
        by_source = {rank: parts.pop(rank, no_rows)} if available[rank] else {}
        if any(source != destination for source, destination, _ in transfers):
            messages = {destination: serialize(part) for destination, part in parts.items()}
            for source, data in self._peers.all_to_all(_PURPOSE, messages).items():
                by_source[source] = deserialize(data, self._spec)
        own = RowQueue(self._layout.padding)
        for source in sorted(by_source):
            own.push(by_source[source])
        return own.pop(wanted[rank])


class BatchStream(Stream):
    """A stream whose elements are whole batches.

    Each rank reads one batch, and sends the other ranks their shards of it. If batches may be mixed
    and all have the same shape, nothing is sent: each rank cuts its own batch into its shards for
    several steps.

    ```
    rank 0 reads a b c d   steps on   a b | w x    or, mixed,   a b | c d
    rank 1 reads w x y z              c d | y z                 w x | y z
    ```
    """

    def steps(self, *, may_mix: bool) -> Iterator[Shards]:
        batch = self._passes.read()
        has_yielded = False
        while True:
            signature = _signature(batch)
            if self._is_agreed():
                signatures = [signature] * self._world.size
            else:
                signatures = self._peers.gather(_PURPOSE, signature)
            if not any(signatures):
                if not self._layout.repeats or not has_yielded:
                    return
                has_yielded = False
                self._passes.begin_next()
                batch = self._passes.read()
                continue

            is_mixed = may_mix and len(set(signatures)) == 1 and self._divides_evenly(batch)
            steps = self._mix(batch) if is_mixed else self._scatter(batch)
            has_yielded = True
            for shards, upcoming in itertools.pairwise(steps):
                self.upcoming = upcoming
                yield shards
            # The last step's barrier carries the shapes of the next batches, so read them first.
            self.upcoming = None
            batch = self._passes.read()
            self._announce(_signature(batch))
            yield steps[-1]

    def _divides_evenly(self, batch: object) -> bool:
        size = count_rows(batch)
        parts = [part for part in tf.nest.flatten(batch) if part is not None]
        has_rows = all(is_batched(part) and part.shape[0] == size for part in parts)
        return has_rows and len(set(sizes_by_rank(size, self._world))) == 1

    def _mix(self, batch: object) -> list[Shards]:
        count = self._world.size
        size = count_rows(batch)
        return [self._split_locally(shard_of(batch, step, count), size) for step in range(count)]

    def _scatter(self, batch: object) -> list[Shards]:
        world = self._world
        by_rank: dict[int, tuple[object, ...]] = {}
        is_even = False
        if batch is not None:
            sizes = [part.shape[0] for part in tf.nest.flatten(batch) if is_batched(part)]
            is_even = all(size % world.num_replicas == 0 for size in sizes)
            shards = (shard_of(batch, index, world.num_replicas) for index in itertools.count())
            for rank, devices in enumerate(world.topology.devices):
                by_rank[rank] = tuple(itertools.islice(shards, devices))

        steps = {world.rank: Shards(by_rank.pop(world.rank), is_even)} if by_rank else {}
        messages = {rank: bytes([is_even]) + serialize(part) for rank, part in by_rank.items()}
        for source, data in self._peers.all_to_all(_PURPOSE, messages).items():
            values: tuple[object, ...] = deserialize(data[1:], (self._spec,) * world.num_local)
            steps[source] = Shards(values, bool(data[0]))
        return [steps[source] for source in sorted(steps)]


def _signature(batch: object) -> int:
    """Returns a hash of a batch's shapes; 0 for no batch."""
    if batch is None:
        return 0
    return _hash([getattr(part, "shape", None) for part in tf.nest.flatten(batch)])


def _hash(value: object) -> int:
    digest = hashlib.blake2b(repr(value).encode(), digest_size=5).digest()
    return int.from_bytes(digest, "little") or 1
