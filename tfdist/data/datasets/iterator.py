"""The distributed iterator of one rank, and its prefetching to GPUs."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, ClassVar, TypeVar

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils, input_lib
from tensorflow.python.types import distribute

from tfdist._compat.calls import current_call, is_running, steps_per_execution
from tfdist.data.batch_source import Elements
from tfdist.data.batches import empty_like, pad_to_longest, Padding, with_unknown_batch_size
from tfdist.data.datasets.eager_reads import dense_reader
from tfdist.data.datasets.iterator_cleanup import destroy_in_background, destroy_when_collected
from tfdist.data.datasets.skipping import Skipper
from tfdist.data.dummy_samples import can_copy
from tfdist.data.tracker import inputs_of
from tfdist.errors import UsageError
from tfdist.graph.read_order import read_in_order

_Element = TypeVar("_Element")
# The state of tf.data, the batch that was read ahead, and how many batches are yet to be skipped.
Position = tuple[tf.Tensor, Future[object] | None, int]
# TensorFlow keeps these in host memory even for a GPU.
_STAY_ON_HOST = (tf.string, tf.variant, tf.int32)


class RankIterator(tf.__internal__.CompositeTensor, distribute.DistributedIteratorInterface):
    """An iterator over a `BatchSource` that yields the shards of this rank's replicas."""

    def __init__(
        self,
        iterator: tf.data.Iterator,
        strategy: tf.distribute.Strategy,
        elements: Elements,
        padding: Padding,
    ) -> None:
        self._reader = _Reader(iterator)
        self._strategy = strategy
        self._inputs = inputs_of(strategy)
        self._group = strategy.extended.group
        self._elements = elements
        self._padding = padding
        self.check: Callable[[Sequence[object]], None] = lambda shards: None
        self.convert: Callable[[object], object] = lambda batch: batch  # applied to whole batches
        # A checkpoint remembers the batch before its position.
        self.keeps_last_shard = False
        self.last_shard: object = None
        # These are set for a resumed run, if its input can skip before it decodes.
        self.skipper: Skipper | None = None
        self.skip_undecoded: Callable[[int], None] | None = None

    def __iter__(self) -> RankIterator:
        return self

    @property
    def _iterator(self) -> tf.data.Iterator:
        return self._reader.iterator

    def close(self) -> None:
        """Ends the input pipeline's threads and frees its buffers, in the background.

        The iterator cannot be read afterwards.
        """
        destroy_in_background(self._reader.close)

    def close_when_collected(self) -> None:
        """Closes the iterator in the background once it is garbage collected, so no step waits."""
        destroy_when_collected(self, self._reader.close)

    def read_ahead(self) -> None:
        """Starts copying each batch to the GPUs during the previous step.

        Afterwards, batches must be taken by `next` only.
        """
        devices = self._strategy.extended.worker_devices
        if (
            are_gpus(devices)
            and self._elements in ("shards", "fingerprinted shards")
            and not self._padding
            and self._reader.ahead is None
        ):
            self._reader.ahead = ReadAhead(
                self._iterator,
                devices,
                has_fingerprint=self._elements == "fingerprinted shards",
            )

    def __next__(self) -> object:
        try:
            return self.get_next()
        except tf.errors.OutOfRangeError:
            raise StopIteration from None

    def expect(self, num_batches: int | None) -> None:
        """Tells the iterator how many more batches the epoch will read; None if that is unknown.

        Only subclasses that read ahead in a thread use it, to stop at the end of the epoch.
        """

    def settle(self, timeout_s: float | None = None) -> None:
        """Waits until no other thread runs the script's input code."""

    def skip(self, steps: int) -> None:
        """Drops the next batches, which a resumed run or a joining worker has missed."""
        skip_undecoded, self.skip_undecoded = self.skip_undecoded, None
        if skip_undecoded is not None:
            skip_undecoded(steps)
            return
        for _ in range(steps):
            next(self)

    def get_next(self) -> object:
        """Returns the shards of the next batch.

        With per-rank data or padded shards, this is a collective: every rank must call it.
        """
        return self._distribute(read_in_order(self._read))

    def _read(self) -> object:
        """Reads an element. With per-rank data this is a collective: every rank must call it."""
        if self._elements != "replica batches":
            return self._timed(self._next_element)
        any_rank_has_data, batches = self._next_per_rank()
        # When all ranks have ended, the exhausted iterator raises the error.
        return tf.cond(
            any_rank_has_data, lambda: batches, lambda: [self._iterator.get_next() for _ in batches]
        )

    def _next_element(self) -> object:
        reader = self._reader
        return reader.ahead() if reader.ahead else reader.get_next()

    def _next_optional(self) -> tf.experimental.Optional:
        if not (self._inputs.options.shard_input or self._inputs.is_read_once):
            return self._iterator.get_next_as_optional()
        # Such a read may be a collective, and must not overlap with those of the previous step.
        optionals = []

        def read() -> tf.Tensor:
            optionals.append(self._iterator.get_next_as_optional())
            return optionals[0].has_value()

        self._group.between_collectives(read)
        return optionals[0]

    def _timed(self, read: Callable[[], _Element]) -> _Element:
        if self._inputs.wait is not None and is_running():
            read = functools.partial(self._inputs.wait.reading, read)
        return self._group.timed_read(read)

    def get_next_as_optional(self) -> tf.experimental.Optional | _Optional:
        """Returns the shards of the next batch, or an empty optional at the end.

        With per-rank data or padded shards, this is a collective: every rank must call it.
        """
        if tf.executing_eagerly():
            value = next(self, None)
            call = current_call()
            if call is None or steps_per_execution(call.model) == 1:
                return _Optional(value)
            # With `run_eagerly`, Keras passes the result through `tf.while_loop`, which accepts
            # only TensorFlow's optionals.
            if value is None:
                return tf.experimental.Optional.empty(None)
            return tf.experimental.Optional.from_value(value)

        if self._elements == "replica batches":
            any_rank_has_data, batches = self._next_per_rank()
            return self._optional(any_rank_has_data, lambda: batches)
        element = self._timed(self._next_optional)
        has_one_replica = len(self._strategy.extended.worker_devices) == 1
        is_ready = self._elements == "whole batches" or (
            self._elements == "shards" and has_one_replica
        )
        if is_ready:
            return element
        return self._optional(element.has_value(), element.get_value)

    def position(self) -> Position:
        """Returns the iterator's state, including shuffle buffers.

        Datasets that call Python cannot be serialized.
        """
        pending = self._reader.ahead.settle() if self._reader.ahead else None
        state = tf.raw_ops.SerializeIterator(
            resource_handle=self._iterator._iterator_resource, external_state_policy=1
        )
        return state, pending, int(self.skipper.left) if self.skipper else 0

    def seek(self, position: Position) -> None:
        """Restores a state that `position` returned."""
        state, pending, num_to_skip = position
        if self._reader.ahead:
            self._reader.ahead.settle()
            self._reader.ahead.pending = pending
        tf.raw_ops.DeserializeIterator(
            resource_handle=self._iterator._iterator_resource, serialized=state
        )
        if self.skipper:
            self.skipper.left.assign(num_to_skip)

    @property
    def element_spec(self) -> object:
        return distributed_spec(self._iterator.element_spec, self._strategy, self._elements)

    def _optional(
        self, has_value: tf.Tensor, element: Callable[[], object]
    ) -> tf.experimental.Optional:
        return tf.cond(
            has_value,
            lambda: tf.experimental.Optional.from_value(self._distribute(element())),
            lambda: tf.experimental.Optional.empty(self.element_spec),
        )

    def _next_per_rank(self) -> tuple[tf.Tensor, list[object]]:
        """Returns whether any rank has data left, and a batch for each local replica.

        A batch is empty if this rank has run out. This is a collective: every rank must call it.
        """
        group = self._group
        replicas = self._strategy.extended.worker_devices
        optionals = group.timed_read(
            lambda: [self._iterator.get_next_as_optional() for _ in replicas]
        )
        ranks_with_data = group.barrier(
            lambda: "see who has more data", tf.cast(optionals[0].has_value(), tf.int64)
        )
        empty = functools.partial(tf.nest.map_structure, empty_like, self._iterator.element_spec)
        batches = [
            tf.cond(optional.has_value(), optional.get_value, empty) for optional in optionals
        ]
        if (
            group.active_world.has_peers
            and current_call() is not None
            and not self._inputs.options.pipelined
            and can_copy(batches[0])
        ):
            with tf.device("CPU:0"):
                have_some_ended = (ranks_with_data > 0) & (ranks_with_data < group.size)
            if not tf.executing_eagerly() or have_some_ended:
                self._inputs.dummies.broadcast(batches[0], "CPU:0", to_ranks=have_some_ended)
        return ranks_with_data > 0, batches

    def _distribute(self, element: Any) -> object:
        """Converts an element to per-replica values.

        If shards are padded to one length, this is a collective: every rank must call it.
        """
        if self._elements == "fingerprinted shards":
            fingerprint, element = element
            self._group.record_fingerprint(fingerprint)
        if self._elements == "whole batches":
            return self.convert(element)
        has_one_replica = len(self._strategy.extended.worker_devices) == 1
        if has_one_replica and self._elements != "replica batches":
            element = (element,)
        shards = tuple(element)
        if self._padding:
            shards = pad_to_longest(shards, self._padding, self._group.all_reduce_max)
        if tf.executing_eagerly():
            self.check(shards)
            self.last_shard = shards[0] if self.keeps_last_shard else None
        self._inputs.observe(shards)
        return shards[0] if has_one_replica else distribute_utils.regroup(shards)

    @property
    def _type_spec(self) -> RankIteratorSpec:
        return RankIteratorSpec.of(
            self._iterator._type_spec, self._strategy, self._elements, self._padding
        )


class _Reader:
    """Holds all of a `RankIterator`'s references to its tf.data iterator.

    The reader can outlive the `RankIterator`, so that another thread can destroy the tf.data
    iterator.

    Attributes:
        sources: Other objects that must be destroyed together with the iterator.
    """

    def __init__(self, iterator: tf.data.Iterator) -> None:
        self.iterator = iterator
        self.get_next = dense_reader(iterator)
        self.ahead: ReadAhead | None = None
        self.sources: tuple[object, ...] = ()

    def close(self) -> None:
        self.get_next = _read_closed
        self.ahead = None
        self.iterator = None
        self.sources = ()


def _read_closed() -> object:
    raise UsageError("This iterator was closed when the Keras method that created it ended.")


class _Optional:
    """A cheap stand-in for `tf.experimental.Optional`, with the two methods that Keras 3 calls.

    Filling and emptying TensorFlow's optional takes 5 ms per step in eager mode, on 2 cores.
    """

    def __init__(self, value: object) -> None:
        self._value = value

    def has_value(self) -> bool:
        return self._value is not None

    def get_value(self) -> object:
        return self._value


class RankIteratorSpec(tf.TypeSpec):
    """Lets a `tf.function` take a `RankIterator`."""

    # A type spec must consist of plain values, so it refers to its strategy by id.
    _strategies: ClassVar[weakref.WeakValueDictionary[int, tf.distribute.Strategy]] = (
        weakref.WeakValueDictionary()
    )

    def __init__(
        self, inner: tf.TypeSpec, strategy_id: int, elements: Elements, padding: Padding
    ) -> None:
        self._inner = inner
        self._strategy_id = strategy_id
        self._elements = elements
        self._padding = padding

    @classmethod
    def of(
        cls,
        inner: tf.TypeSpec,
        strategy: tf.distribute.Strategy,
        elements: Elements,
        padding: Padding,
    ) -> RankIteratorSpec:
        cls._strategies[id(strategy)] = strategy
        return cls(inner, id(strategy), elements, padding)

    @property
    def value_type(self) -> type[RankIterator]:
        return RankIterator

    @property
    def _component_specs(self) -> tf.TypeSpec:
        return self._inner

    def _serialize(self) -> tuple[object, ...]:
        return self._inner, self._strategy_id, self._elements, self._padding

    def _to_components(self, value: RankIterator) -> tf.data.Iterator:
        return value._iterator

    def _from_components(self, components: tf.data.Iterator) -> RankIterator:
        return RankIterator(
            components, self._strategies[self._strategy_id], self._elements, self._padding
        )


def distributed_spec(spec: Any, strategy: tf.distribute.Strategy, elements: Elements) -> object:
    """Returns the element spec of a `RankIterator`, from that of its source's dataset."""
    num_local = len(strategy.extended.worker_devices)
    if elements == "replica batches":
        spec = tf.nest.map_structure(with_unknown_batch_size, spec)
        if num_local > 1:
            spec = (spec,) * num_local
    if elements == "fingerprinted shards":
        spec = spec[1]
    if num_local == 1 or elements == "whole batches":
        return spec
    shard = tf.nest.map_structure(
        lambda first, *rest: first.most_specific_common_supertype(rest), *spec
    )
    return input_lib._create_distributed_tensor_spec(strategy, shard)


class ReadAhead:
    """Prefetches one batch to the GPUs.

    TensorFlow's own prefetching to devices runs threads that can outlive their iterator.

    ```
    thread   read 1, copy 1 | read 2, copy 2 | read 3, copy 3
    step                    | 1              | 2
    ```

    With several devices, an element is a tuple of their shards. With `has_fingerprint`, an element
    is a pair of a fingerprint and the shards, and the fingerprint stays on the host.
    """

    def __init__(
        self, iterator: tf.data.Iterator, devices: Sequence[str], *, has_fingerprint: bool
    ) -> None:
        self._iterator = iterator
        self._devices = devices
        self._has_fingerprint = has_fingerprint
        self._thread = ThreadPoolExecutor(1, "tfdist-read-ahead")
        self.pending: Future[object] | None = None

    def __call__(self) -> object:
        pending = self.pending or self._thread.submit(self._batch)
        self.pending = None
        batch = pending.result()
        if batch is None:
            raise tf.errors.OutOfRangeError(None, None, "End of sequence")
        self.pending = self._thread.submit(self._batch)
        return batch

    def settle(self) -> Future[object] | None:
        """Waits until the thread is idle; returns the future of the prefetched batch, if any."""
        if self.pending:
            wait([self.pending])
        return self.pending

    def _batch(self) -> object:
        # Avoid `get_next`, which fails at the end. On GPUs, TensorFlow can raise that
        # OutOfRangeError in the main thread too, and Keras would end the epoch one step early.
        # Return None instead of raising: a future's exception refers to this object, and that cycle
        # would keep the iterator's threads and buffers until a garbage collection.
        with tf.device("CPU:0"):
            optional = self._iterator.get_next_as_optional()
            if not optional.has_value():
                return None
            element = optional.get_value()
        if not self._has_fingerprint:
            return self._copy_to_devices(element)
        fingerprint, batch = element
        return fingerprint, self._copy_to_devices(batch)

    def _copy_to_devices(self, batch: Sequence[object]) -> object:
        if len(self._devices) == 1:
            return copy_to(batch, self._devices[0])
        return tuple(map(copy_to, batch, self._devices))


def are_gpus(devices: Sequence[str]) -> bool:
    """Returns whether all devices are GPUs; otherwise there is nothing to copy."""
    return all("GPU" in device for device in devices)


def copy_to(shard: object, device: str) -> object:
    """Copies a shard to a device, except for what TensorFlow keeps on the host."""
    with tf.device(device):
        return tf.nest.map_structure(
            lambda tensor: (
                tensor if tensor is None or tensor.dtype in _STAY_ON_HOST else tf.identity(tensor)
            ),
            shard,
            expand_composites=True,
        )
