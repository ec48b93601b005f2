"""Calls the traces of Keras 3's step function directly, without the dispatch of `tf.function`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import is_ours
from tfdist.data.elastic.local_shards import AnyBatchSize
from tfdist.integration.fit.jit_compile import StepFunction, with_fallback
from tfdist.step.batch_norm.choice import BatchNormChoice
from tfdist.step.global_batch.batch_sizes import BySize
from tfdist.step.runner import runner_of

_MAX_SIGNATURES = 64


class DirectCalls:
    """Remembers the trace that a `tf.function` chose for each signature of a batch.

    The dispatch hashes the type of every variable that the step uses: a millisecond for 200
    variables, in which the device idles.

    Args:
        traced: The `tf.function`.
        call: Calls it, for the first batch of a signature and for any that is not made of dense
            tensors.
    """

    def __init__(
        self, traced: tf.types.experimental.PolymorphicFunction, call: StepFunction
    ) -> None:
        self._traced = traced
        self._call = call
        self._traces: dict[Hashable, tf.types.experimental.ConcreteFunction | None] = {}

    def __call__(self, batch: object) -> object:
        tensors: list[tf.Tensor] = []
        is_direct = tf.executing_eagerly() and not tf.config.functions_run_eagerly()
        signature = _signature(batch, tensors) if is_direct else None
        trace = self._traces.get(signature)
        if trace is not None:
            return trace._call_flat(tensors, trace.captured_inputs)
        result = self._call(batch)
        if (
            signature is not None
            and signature not in self._traces
            and len(self._traces) < _MAX_SIGNATURES
        ):
            trace = self._traced.get_concrete_function(batch)
            inputs = trace.function_type.unpack_inputs(trace.function_type.bind(batch))
            has_same_inputs = list(map(id, inputs)) == list(map(id, tensors))
            self._traces[signature] = trace if has_same_inputs else None
        return result


def _signature(batch: object, tensors: list[tf.Tensor]) -> Hashable | None:
    """Returns the structure, shapes and dtypes of a batch, and appends its tensors to `tensors`.

    The result is None if the batch holds anything but dense tensors.
    """
    if isinstance(batch, tf.Tensor):
        tensors.append(batch)
        return batch._shape_tuple(), batch.dtype
    keys: tuple[str, ...] = ()
    if type(batch) is dict and all(isinstance(key, str) for key in batch):
        keys = tuple(batch)
        parts = [batch[key] for key in sorted(batch)]
    elif isinstance(batch, tf.distribute.DistributedValues):
        parts = batch.values
    elif isinstance(batch, AnyBatchSize):
        parts = [batch.tensor]
    elif isinstance(batch, tuple | list):
        parts = list(batch)
    else:
        return () if batch is None else None
    inner = tuple(_signature(part, tensors) for part in parts)
    return None if None in inner else (type(batch).__qualname__, keys, inner)


def _with_short_step(
    step: StepFunction, create: Callable[[], StepFunction], batch_norm: BatchNormChoice
) -> StepFunction:
    """Runs short batches by a second function, which `create` makes when needed.

    One function would choose its trace by the shape of a shard, and so differently on each rank.
    """
    short_step = functools.cache(create)

    def call(batch: object) -> object:
        if not batch_norm.is_short(batch):
            return step(batch)
        with batch_norm.short_step():
            return short_step()(batch)

    return call


def calling_directly(wrap: Callable[..., StepFunction]) -> Callable[..., StepFunction]:
    """Wraps `wrap`, Keras's wrapper of a step function, so that steps use `DirectCalls`."""

    def wrap_directly(
        self: keras.Model, step: tf.types.experimental.PolymorphicFunction
    ) -> StepFunction:
        if not is_ours(self.distribute_strategy):
            return wrap(self, step)
        runner = runner_of(self.distribute_strategy)
        if not hasattr(step, "get_concrete_function"):
            plain = wrap(self, step)
            if not self.run_eagerly:  # `predict` traces it later
                return plain
            return _with_short_step(plain, lambda: plain, runner.batch_norm)

        def retraced() -> StepFunction:
            traced = tf.function(step.python_function, reduce_retracing=True)
            return DirectCalls(traced, wrap(self, traced))

        def by_size(function: StepFunction) -> StepFunction:
            return BySize(function, retraced, runner.group)

        def for_all_batches(function: StepFunction) -> StepFunction:
            return _with_short_step(
                by_size(function), lambda: by_size(retraced()), runner.batch_norm
            )

        first = for_all_batches(DirectCalls(step, wrap(self, step)))
        return with_fallback(first, lambda: for_all_batches(retraced()), runner.context)

    return wrap_directly
