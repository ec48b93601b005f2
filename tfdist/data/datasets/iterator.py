"""Iterators that feed the replicas of one process."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, ClassVar, Literal

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils, input_lib
from tensorflow.python.types import distribute

from tfdist.data.batches import empty_like, pad_to_longest, Padding
from tfdist.data.datasets.chain import any_rows

Elements = Literal["parts", "marked parts", "own batches", "whole batches"]
"""What a dataset yields for each step: what the replicas take; the same with a mark of what was read (see `GlobalInput`);
an element for each replica (see `PerRankInput`); or the batch itself, which the step divides."""
_STAY_ON_HOST = (tf.string, tf.variant, tf.int32)
"""What TensorFlow keeps in the host's memory also for a GPU."""


class RankIterator(tf.__internal__.CompositeTensor, distribute.DistributedIteratorInterface):
    """Yields, for each step, the parts of this process's replicas, from what the iterator of a `RankDataset`'s dataset yields."""

    def __init__(self, iterator: Any, strategy: Any, elements: Elements, padding: Padding = ()) -> None:
        self._iterator, self._strategy, self._elements, self._padding = iterator, strategy, elements, padding
        self._ahead: ReadAhead | None = None

    def __iter__(self) -> Iterator[Any]:
        return self

    def read_ahead(self) -> None:
        """Copies a batch to GPUs while the step before runs, from now on; then batches must be taken by `next` alone."""
        devices = self._strategy.extended.worker_devices
        if are_gpus(devices) and self._elements in ("parts", "marked parts") and not self._padding and self._ahead is None:
            self._ahead = ReadAhead(self._iterator.get_next, devices, is_marked=self._elements == "marked parts")

    def __next__(self) -> Any:
        try:
            return self.get_next()
        except tf.errors.OutOfRangeError:
            raise StopIteration from None

    def get_next(self) -> Any:
        """Returns the parts of the next batch.

        All ranks read the same batches, so nobody need be asked whether there is one; but of data that each rank has for itself.
        """
        if self._elements != "own batches":
            return self._parts(self._strategy.extended.group.timed_read(self._ahead or self._iterator.get_next))
        anyone, parts = self._own()
        # At the end of all, an iterator that has ended says so.
        return self._parts(tf.cond(anyone, lambda: parts, lambda: [self._iterator.get_next() for _ in parts]))

    def get_next_as_optional(self) -> Any:
        """Returns the parts of the next batch, or an empty optional at the end."""
        if tf.executing_eagerly():
            return _Optional(next(self, None))
        if self._elements == "own batches":
            anyone, parts = self._own()
            return self._optional(anyone, lambda: parts)
        element = self._strategy.extended.group.timed_read(self._iterator.get_next_as_optional)
        is_one = len(self._strategy.extended.worker_devices) == 1
        is_ready = self._elements == "whole batches" or (self._elements == "parts" and is_one)
        return element if is_ready else self._optional(element.has_value(), element.get_value)

    def position(self) -> Any:
        """Where it is, with what a shuffle holds; datasets that call Python cannot tell."""
        coming = self._ahead and self._ahead.coming
        return tf.raw_ops.SerializeIterator(resource_handle=self._iterator._iterator_resource, external_state_policy=1), coming

    def go_back(self, position: Any) -> None:
        """Moves it to a place that `position` returned."""
        place, coming = position
        if self._ahead:
            self._ahead.go_back(coming)
        tf.raw_ops.DeserializeIterator(resource_handle=self._iterator._iterator_resource, serialized=place)

    @property
    def element_spec(self) -> Any:
        return distributed_spec(self._iterator.element_spec, self._strategy, self._elements)

    def _optional(self, has_value: Any, element: Any) -> Any:
        return tf.cond(
            has_value,
            lambda: tf.experimental.Optional.from_value(self._parts(element())),
            lambda: tf.experimental.Optional.empty(self.element_spec),
        )

    def _own(self) -> tuple[Any, list[Any]]:
        """Whether any rank has more, and an element for each replica; without rows where this rank has none left."""
        group, replicas = self._strategy.extended.group, self._strategy.extended.worker_devices
        found = group.timed_read(lambda: [self._iterator.get_next_as_optional() for _ in replicas])
        anyone = group.barrier(lambda: "see who has more data", tf.cast(found[0].has_value(), tf.int64)) > 0
        nothing = functools.partial(tf.nest.map_structure, empty_like, self._iterator.element_spec)
        return anyone, [tf.cond(each.has_value(), each.get_value, nothing) for each in found]

    def _parts(self, element: Any) -> Any:
        if self._elements == "marked parts":
            mark, element = element
            self._strategy.extended.group.record_fingerprint(mark)
        if self._elements == "whole batches":
            return element
        is_one = len(self._strategy.extended.worker_devices) == 1
        if self._padding:
            parts = pad_to_longest((element,) if is_one else element, self._padding, self._strategy.extended.group.all_reduce_max)
            element = parts[0] if is_one else parts
        if not is_one:
            return distribute_utils.regroup(tuple(element))
        return element[0] if self._elements == "own batches" else element

    @property
    def _type_spec(self) -> RankIteratorSpec:
        return RankIteratorSpec.of(self._iterator._type_spec, self._strategy, self._elements, self._padding)


class _Optional:
    """What Keras 3 asks of an optional in each step; one of TensorFlow's takes 5 ms there to be filled and emptied, on 2 cores."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def has_value(self) -> bool:
        return self._value is not None

    def get_value(self) -> Any:
        return self._value


class RankIteratorSpec(tf.TypeSpec):
    """Lets a `tf.function` take a `RankIterator`.

    A type's description is made of plain values, so the strategy is in it by number.
    """

    _strategies: ClassVar[weakref.WeakValueDictionary[int, Any]] = weakref.WeakValueDictionary()

    def __init__(self, iterator_spec: Any, strategy_id: int, elements: Elements, padding: Padding) -> None:
        self._iterator_spec, self._strategy_id = iterator_spec, strategy_id
        self._elements, self._padding = elements, padding

    @classmethod
    def of(cls, iterator_spec: Any, strategy: Any, elements: Elements, padding: Padding) -> RankIteratorSpec:
        cls._strategies[id(strategy)] = strategy
        return cls(iterator_spec, id(strategy), elements, padding)

    @property
    def value_type(self) -> type[RankIterator]:
        return RankIterator

    @property
    def _component_specs(self) -> Any:
        return self._iterator_spec

    def _serialize(self) -> Any:
        return self._iterator_spec, self._strategy_id, self._elements, self._padding

    def _to_components(self, value: RankIterator) -> Any:
        return value._iterator

    def _from_components(self, components: Any) -> RankIterator:
        return RankIterator(components, self._strategies[self._strategy_id], self._elements, self._padding)


def distributed_spec(spec: Any, strategy: Any, elements: Elements) -> Any:
    """What a `RankIterator` yields, by what its dataset yields."""
    num_local = len(strategy.extended.worker_devices)
    if elements == "own batches":
        spec = tf.nest.map_structure(any_rows, spec)
        spec = (spec,) * num_local if num_local > 1 else spec
    spec = spec[1] if elements == "marked parts" else spec
    if num_local == 1 or elements == "whole batches":
        return spec
    part = tf.nest.map_structure(lambda first, *rest: first.most_specific_common_supertype(rest), *spec)
    return input_lib._create_distributed_tensor_spec(strategy, part)


class ReadAhead:
    """Reads the batch after the one that it returns, and copies it to the GPUs that will need it.

    ```
    thread   read 1, copy 1 | read 2, copy 2 | read 3, copy 3
    step                    | 1              | 2
    ```

    TensorFlow's own way to do so runs threads that can outlive their iterator. For several devices, a batch is a tuple of their
    parts. If it is marked, `read` returns a mark before it, which stays on the host.
    """

    def __init__(self, read: Callable[[], Any], devices: Sequence[str], *, is_marked: bool = False) -> None:
        self._read, self._devices, self._is_marked = read, devices, is_marked
        self._thread = ThreadPoolExecutor(1, "tfdist-read-ahead")
        self._coming: Future[Any] | None = None

    def __call__(self) -> Any:
        coming = self._coming or self._thread.submit(self._batch)
        self._coming = None
        batch = coming.result()
        self._coming = self._thread.submit(self._batch)
        return batch

    @property
    def coming(self) -> Future[Any] | None:
        """The batch that was read and not yet returned."""
        wait([self._coming] if self._coming else [])
        return self._coming

    def go_back(self, coming: Future[Any] | None) -> None:
        """Returns a batch next that was `coming`; then the data is not being read."""
        wait([self._coming] if self._coming else [])
        self._coming = coming

    def _batch(self) -> Any:
        mark, batch = self._read() if self._is_marked else (None, self._read())
        copied = _copied(batch, self._devices[0]) if len(self._devices) == 1 else tuple(map(_copied, batch, self._devices))
        return (mark, copied) if self._is_marked else copied


def are_gpus(devices: Sequence[str]) -> bool:
    """Whether there is anything to copy to."""
    return all("GPU" in device for device in devices)


def _copied(part: Any, device: str) -> Any:
    def copy(tensor: Any) -> Any:
        return tensor if tensor.dtype in _STAY_ON_HOST else tf.identity(tensor)

    with tf.device(device):
        return tf.nest.map_structure(copy, part, expand_composites=True)
