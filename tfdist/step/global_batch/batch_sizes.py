"""Finds the global batch size of a step that needs it as a Python number.

A rank's trace is chosen by the shape of its shard, which batches of 7 and of 8 samples may share.
Steps are therefore traced with an unknown batch size. One that reads `x.shape[0]`, or has a
constant for it, is traced for each global size, which the ranks then exchange before every step.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import math
from collections.abc import Callable, Iterator

import numpy as np
import tensorflow as tf

from tfdist._compat.call_stack import calling_module
from tfdist._compat.calls import Call, current_call, passes_whole_batch
from tfdist._compat.patches import Patch
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.analysis.chain import static_batch_size
from tfdist.data.batches import is_batched
from tfdist.graph.user_code import is_library_module
from tfdist.step.batch_division import of_replicas

StepFunction = Callable[[object], object]
_DEFAULT_BATCH_SIZE = 32  # of Keras's methods
_MAX_OPTIONAL_TRACES = 3


class SizesNeededError(Exception):
    """Asks the caller of a step to trace it again with static batch sizes.

    Attributes:
        is_optional: Whether the step is also correct without static sizes, and only slower.
    """

    def __init__(self, *, is_optional: bool) -> None:
        super().__init__()
        self.is_optional = is_optional


@dataclasses.dataclass
class StaticSizes:
    """What `BySize` tells the step that it calls.

    Attributes:
        sizes: The global size of each batched argument; None until the step has asked for them.
    """

    sizes: tuple[int, ...] | None = None


current_sizes: contextvars.ContextVar[StaticSizes | None] = contextvars.ContextVar(
    "tfdist_static_sizes", default=None
)


class BySize:
    """Calls a step function, or one for each global batch size if the step asks for that.

    Args:
        step: The step function.
        retraced: Returns the same function without any traces.
        group: The process group.
    """

    def __init__(
        self, step: StepFunction, retraced: Callable[[], StepFunction], group: ProcessGroup
    ) -> None:
        self._step = step
        self._retraced = retraced
        self._group = group
        self._has_run = False
        self._by_size: dict[tuple[int, ...], StepFunction] | None = None
        self._is_optional = False

    def __call__(self, batch: object) -> object:
        # Only the first call is certain to trace on all ranks, so only it may ask.
        if not self._has_run and self._can_exchange():
            try:
                result = _call_with(StaticSizes(), self._step, batch)
            except SizesNeededError as request:
                self._by_size = {}
                self._is_optional = request.is_optional
                self._step = self._retraced()
            else:
                self._has_run = True
                return result
        self._has_run = True
        if self._by_size is None or not tf.executing_eagerly():
            return self._step(batch)

        sizes = _global_sizes(batch, self._group)
        if sizes not in self._by_size:
            if self._is_optional and len(self._by_size) == _MAX_OPTIONAL_TRACES:
                return self._step(batch)
            self._by_size[sizes] = self._retraced()
        return _call_with(StaticSizes(sizes), self._by_size[sizes], batch)

    def _can_exchange(self) -> bool:
        # A worker that joins an elastic job would not know that the others exchange sizes.
        if self._group.global_world.is_elastic or passes_whole_batch(current_call()):
            return False
        return bool(tf.executing_eagerly())

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_step"), name)


def _global_sizes(batch: object, group: ProcessGroup) -> tuple[int, ...]:
    """Returns the global size of each batched component, given this rank's eager shards.

    This is a collective: every rank must call it.
    """
    sizes = np.sum([static_sizes(shard) or () for shard in of_replicas(batch, group)], 0)
    if group.global_world.size > 1:
        sizes = group.all_gather_stacked(sizes, "count the samples of a batch").sum(0)
    return tuple(map(int, sizes))


def _call_with(static: StaticSizes, step: StepFunction, batch: object) -> object:
    token = current_sizes.set(static)
    try:
        return step(batch)
    finally:
        current_sizes.reset(token)


@dataclasses.dataclass
class SizeReads:
    """Whether the user's code has asked a shape for the batch size, and received None."""

    has_read_size: bool = False


@contextlib.contextmanager
def recording_reads() -> Iterator[SizeReads]:
    """Records reads of `x.shape[0]`. The patch lasts for one trace, as it slows every shape."""
    reads = SizeReads()
    original = tf.TensorShape.__getitem__

    def length(shape: tf.TensorShape, key: int | slice) -> object:
        dimension = original(shape, key)
        if dimension is None and key == 0 and not is_library_module(calling_module()):
            reads.has_read_size = True
        return dimension

    def install(patch: Patch) -> None:
        patch.set(tf.TensorShape, "__getitem__", length)

    scoped = Patch(install, "TensorFlow has no hook for what Python reads from a shape.")
    scoped()
    try:
        yield reads
    finally:
        scoped.undo()


def static_sizes(batch: object) -> tuple[int, ...] | None:
    """Returns the length of each batched component, if all are static."""
    sizes = tuple(part.shape[0] for part in tf.nest.flatten(batch) if is_batched(part))
    return None if None in sizes else sizes


def declared_sizes(call: Call | None) -> tuple[int | None, ...]:
    """Returns the leading lengths in the element spec of a Keras method's dataset."""
    dataset = call and call.arguments.get("x")
    if not isinstance(dataset, tf.data.Dataset):
        return ()
    specs = tf.nest.flatten(dataset.element_spec)
    return tuple(spec.shape[0] for spec in specs if hasattr(spec, "shape") and spec.shape.rank != 0)


def fixed_sizes(call: Call | None, shard: object) -> list[int] | None:
    """Returns the global length of each batched component, if the dataset declares them all."""
    declared = declared_sizes(call)
    known = [size for size in declared if size is not None]
    if not known or len(known) != len(declared):
        return None
    # Keras may have appended sample weights.
    count = sum(map(is_batched, tf.nest.flatten(shard)))
    return [*known, *known[-1:] * count][:count]


def takes_arrays(call: Call | None) -> bool:
    """Returns whether Keras cuts batches from arrays, so that all components have one size."""
    if call is None or call.method.endswith("_on_batch"):
        return False
    return all(hasattr(part, "shape") for part in tf.nest.flatten(call.arguments.get("x")))


def array_length(arrays: object) -> int | None:
    """Returns the number of samples in a structure of arrays, if their shapes show it."""
    shapes = (getattr(part, "shape", ()) for part in tf.nest.flatten(arrays))
    return next((shape[0] for shape in map(tf.TensorShape, shapes) if shape.rank), None)


def trained_samples(call: Call) -> int | None:
    """Returns how many samples of its arrays a `fit` trains on, if their shapes show it."""
    length = array_length(call.arguments.get("x"))
    if length is None or call.arguments.get("validation_data") is not None:
        return length  # Keras then ignores `validation_split`
    return math.floor(length * (1.0 - (call.arguments.get("validation_split") or 0.0)))


def nominal_size(call: Call | None) -> int | None:
    """Returns the global size of a full batch, if the arguments of a Keras method show it."""
    if call is None:
        return None
    if takes_arrays(call):
        return int(call.arguments.get("batch_size") or _DEFAULT_BATCH_SIZE)
    dataset = call.arguments.get("x")
    with tf.init_scope():
        return static_batch_size(dataset) if isinstance(dataset, tf.data.Dataset) else None
