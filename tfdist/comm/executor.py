"""Divides collectives into buckets, and sends their messages in one order on all ranks."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from copy import copy as shallow_copy
from typing import TYPE_CHECKING, TypeVar

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.local import connect
from tfdist.comm.comparison import barrier_with_comparison, Comparison
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.device_order import run_in_turn
from tfdist.comm.graph_state import distinct, graph_state
from tfdist.comm.local_devices import LocalDevices
from tfdist.comm.reducers.background import BackgroundReducer, BlockingAllReduce
from tfdist.comm.reducers.base import (
    are_known,
    BucketReducer,
    is_worth_compressing,
    Message,
    next_message,
    Steps,
    when_due,
)
from tfdist.comm.reducers.factory import ReducerFactory
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.oversized import reduce_in_parts
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.reducers.rows import to_shards, unpad_shard
from tfdist.comm.step_clock import StepClock
from tfdist.comm.tensors import cast, Copies, host_variable, size_bytes
from tfdist.errors import RankMismatchError, TfdistError
from tfdist.plans.buckets import MAX_MESSAGE_BYTES, plan_buckets, plan_gradients, plan_large_buckets
from tfdist.plans.owners import Route, SPLIT_BY_ROWS
from tfdist.plans.segments import plan_cuts
from tfdist.xla.scopes import (
    cut_backward_pass,
    end_segment,
    identity,
    is_compiled,
    is_compiled_for_gpus,
    outside_xla,
)

if TYPE_CHECKING:
    from tfdist.comm.reducers.elastic import ElasticReducer
    from tfdist.comm.reducers.to_owner import OwnerReducer

_Result = TypeVar("_Result")
_SMALL_BYTES = 32 * 2**10
_MAX_ENCODED_BYTES = 2**30
"""An encoded bucket has an element for each byte, and XLA counts them in int32."""


class Sequencer:
    """Runs barriers and messages, in a `tf.function` or eagerly, in one order on all ranks.

    ```
    ordered backend    token -> barrier -> token ... -> bucket 0 -> token -> bucket 1 -> token
    matching by name   token -> barrier -> token ... -> bucket 0, bucket 1
    ```

    A graph sends nothing before its barrier, so a rank that does something else, or has left, is
    detected before the others wait for it. Each `->` through the token, a variable, makes
    TensorFlow keep the program order, also between functions, loops and conditions, which it would
    otherwise run concurrently.

    Attributes:
        clock: If set, times the barriers and the collectives that are traced from then on.
        mismatch: The error that a barrier has raised. It is kept because TensorFlow passes on only
            an error's text.
    """

    def __init__(self, backend: Backend, coordinator: Coordinator) -> None:
        self._backend = backend
        self._coordinator = coordinator
        self.clock: StepClock | None = None
        self.mismatch: TfdistError | None = None
        if not backend.is_alone:
            self._token = host_variable(0, tf.int64)

    def barrier(
        self,
        purpose: Callable[[], str],
        value: int | tf.Tensor,
        fingerprint: int | tf.Tensor = 0,
        *,
        maximum: bool = False,
        comparison: Comparison | None = None,
    ) -> tf.Tensor:
        """Runs `Coordinator.barrier` before anything else that this graph sends.

        Returns the sum of `value` over all ranks as int64, or its maximum if `maximum` is set.

        `purpose` is called each time the barrier runs, not when it is traced.

        This is a collective: every rank must call it.
        """
        if self._backend.is_alone:
            return tf.cast(value, tf.int64)

        def exchange(number: np.ndarray, checksum: np.ndarray) -> np.ndarray:
            with contextlib.nullcontext() if self.clock is None else self.clock.waiting():
                try:
                    if maximum:
                        result = max(self._coordinator.gather(purpose(), int(number)))
                    else:
                        result = barrier_with_comparison(
                            self._coordinator, purpose(), int(number), int(checksum), comparison
                        )
                    return np.array(result, np.int64)
                except RankMismatchError as error:
                    self.mismatch = error
                    raise

        if tf.executing_eagerly():
            return tf.constant(exchange(np.asarray(value), np.asarray(fingerprint)))
        with tf.device("CPU:0"):
            numbers = [tf.cast(value, tf.int64), tf.cast(fingerprint, tf.int64)]
            total = self._in_order(
                lambda: tf.numpy_function(exchange, numbers, tf.int64, name="tfdist_barrier")
            )
        total.set_shape([])
        graph_state()["barrier"] = total
        return total

    def first_text(self, text: str, purpose: str) -> str:
        """Runs `Coordinator.first_text` at once; a graph calls it within `between_collectives`.

        This is a collective: every rank must call it.
        """
        return self._coordinator.first_text(purpose, text)

    def between_collectives(self, operation: Callable[[], _Result]) -> _Result:
        """Runs an operation that may use the control plane, in program order with the collectives.

        The operation uses up no message name, so the graphs of some ranks may leave it out.
        """
        if self._backend.is_alone or tf.executing_eagerly():
            return operation()
        return self._in_order(operation)

    def in_program_order(self, communicate: Callable[[], _Result]) -> _Result:
        """Keeps messages without a barrier, such as a subgroup's, in order with all other messages.

        TensorFlow runs a branch that uses variables concurrently with the messages outside of it.
        Two concurrent messages on one connection would mix. On separate connections, ranks with one
        inter-op thread would deadlock if they began with different messages.
        """
        if self._backend.is_alone or tf.executing_eagerly():
            return communicate()
        return self._through_token(communicate)

    def order_messages_of(self, graph: tf.Graph) -> None:
        """Keeps the program order in a function that has no automatic control dependencies.

        It chains the operations that use the token, which include calls, loops and conditions.
        """
        handles = [inner for outer, inner in graph.captures if outer is self._token.handle]
        users = {op for handle in handles for op in handle.consumers()}
        for earlier, later in itertools.pairwise(
            op for op in graph.get_operations() if op in users
        ):
            later._add_control_input(earlier)

    def _timed(self, values: list[tf.Tensor], send: Callable[[], _Result]) -> _Result:
        if self.clock is None or tf.executing_eagerly() or "is_untimed" in graph_state():
            return send()
        return self.clock.sending(values, send)

    def _run(self, buckets: list[Steps], *, is_bounded: bool = False) -> list[list[tf.Tensor]]:
        """Interleaves the messages of the buckets, and returns each bucket's results.

        Each round sends the first message of a new bucket, then the next one of every active
        bucket.

        With `is_bounded`, a new bucket is packed only after the most recently finished bucket has
        been unpacked, so that few buckets are in memory at once.

        This is a collective: every rank must call it.
        """
        sums: list[Copies] = [[] for _ in buckets]
        replies: dict[int, object] = {}
        in_flight: collections.deque[tuple[int, Message]] = collections.deque()
        # The gate precedes the first bucket, whose preparation on the host may start to send.
        gate = self._initial_gate()

        waiting = list(range(len(buckets)))
        active = list[int]()
        unpacked = list[object]()
        while waiting or active:
            active = waiting[:1] + active
            waiting = waiting[1:]
            for bucket in list(active):
                # Buckets are prepared in this order too, or the first one would wait for the work
                # of others.
                reply = replies.pop(bucket, None)
                dependencies = gate + unpacked
                if is_bounded and reply is not None:
                    dependencies = []
                with tf.control_dependencies(dependencies):
                    message, sums[bucket] = next_message(buckets[bucket], reply)
                if message is None:
                    if is_bounded:
                        unpacked = [value for value in (reply, *sums[bucket]) if value is not None]
                    active.remove(bucket)
                    continue
                if message.ready is not None:
                    gate = [message.ready]
                if message.is_started:
                    in_flight.append((bucket, message))
                    active.remove(bucket)
                else:
                    replies[bucket] = self.send(message.send, "reduce", in_order=message.in_order)
        # Started messages are awaited last: a waiting thread is one less for the backward pass.
        self._await_started(buckets, in_flight, gate, sums)
        return sums

    def _initial_gate(self) -> list[tf.Tensor]:
        """Returns the tensors that the first bucket must wait for.

        If it adds the graph's barrier, this is a collective: every rank must call it.
        """
        gate = []
        if not tf.executing_eagerly() and self._backend is self._backend.host:
            with outside_xla():
                gate.append(self._graph_barrier("reduce"))
                if self._backend.in_order:
                    gate.append(self._read_token())
        return gate

    def _await_started(
        self,
        buckets: list[Steps],
        in_flight: collections.deque[tuple[int, Message]],
        gate: list[tf.Tensor],
        sums: list[Copies],
    ) -> None:
        """Completes the buckets whose messages have started, and stores their results in `sums`.

        This is a collective: every rank must call it.
        """
        while in_flight:
            bucket, message = in_flight.popleft()
            with tf.control_dependencies(gate):
                reply = self.send(message.send, "reduce")
                following, sums[bucket] = next_message(buckets[bucket], reply)
            if following is not None:
                gate = [following.ready]
                in_flight.append((bucket, following))

    def send(self, send: Callable[[str], _Result], kind: str, *, in_order: bool = False) -> _Result:
        """Runs one collective after the graph's barrier, under the same name on all ranks.

        Every rank must call it, in the same order.
        """
        if tf.executing_eagerly():
            return send(f"tfdist.{kind}.eager")
        if self._backend.is_alone:  # as in a local step: there is no other rank to order it for
            with outside_xla():
                return send(f"tfdist.{kind}")
        barrier = self._graph_barrier(kind)
        notes = graph_state()
        number = notes.get("sent", 0) + 1
        notes["sent"] = number
        with tf.control_dependencies([barrier]), distinct(number), outside_xla():
            if in_order or self._backend.in_order:
                result = self._in_order(lambda: send(f"tfdist.{kind}.{number}"))
                if self._backend.in_order or _is_stateful(result):
                    return result
            else:
                result = send(f"tfdist.{kind}.{number}")
        return self.keep_alive(result)

    def keep_alive(self, result: _Result) -> _Result:
        """Makes a graph compute the result of a collective, and returns it.

        Horovod's operations are not stateful: a rank that ignores a result would prune its
        operation, and the others would hang. A control dependency does not prevent that.
        """
        length = 1
        if self._backend is not self._backend.host:
            # No element is copied from the GPU. A constant zero would be optimized away.
            with outside_xla(), tf.device("CPU:0"):
                length = tf.cast(self._token.read_value() < 0, tf.int32)  # int32 stays on the host
        with outside_xla():
            used = [tf.reshape(tensor, [-1])[:length] for tensor in tf.nest.flatten(result)]
            if self._backend is not self._backend.host:
                used = list(map(tf.size, used))  # even an empty copy would wait for the GPU
        with outside_xla(), tf.device("CPU:0"):
            keep_alive = tf.raw_ops.Assert(condition=self._token.read_value() >= 0, data=used)
            # The next graph, or the next run of this one, may use the same names: its barrier must
            # wait for this message.
            with tf.control_dependencies([keep_alive]):
                self._token.assign_add(1)
        return result

    def _graph_barrier(self, kind: str) -> tf.Tensor:
        """Returns the graph's barrier, after adding one if the graph has none.

        If it adds the barrier, this is a collective: every rank must call it.
        """
        if "barrier" not in graph_state():
            self.barrier(lambda: f"{kind} tensors outside of a step", 0)
        return graph_state()["barrier"]

    def _in_order(self, operation: Callable[[], _Result]) -> _Result:
        with outside_xla():
            return self._through_token(operation)

    def _through_token(self, operation: Callable[[], _Result]) -> _Result:
        with outside_xla():
            token = self._read_token()
        with tf.control_dependencies([token]):
            result = operation()
        with outside_xla(), tf.device("CPU:0"), tf.control_dependencies(tf.nest.flatten(result)):
            self._token.assign_add(1)
        return result

    def _read_token(self) -> tf.Tensor:
        with tf.device("CPU:0"):
            return self._token.read_value()


def _is_stateful(result: object) -> bool:
    """Returns whether some tensors come from operations that TensorFlow never prunes."""
    return all(tensor.op.op_def.is_stateful for tensor in tf.nest.flatten(result))


class Executor(Sequencer):
    """Runs collectives on lists of tensors, bucket by bucket.

    `fusion_bytes` limits a bucket; see `plan_gradients`. `compressed_reducer` is for gradients, and
    is `exact_reducer` without compression; `owner_reducer` is for sharding; `small_reducer` is for
    a few kilobytes.

    In an all-reduce, `_all_reduce` chooses the bucket plan and the reducer. `_in_buckets` starts
    the reducer's generator for each bucket, and `Sequencer._run` sends the messages that these
    yield. In a `tf.function` all of this runs while tracing, and only adds operations to the graph.

    Attributes:
        local: Sums over the devices of this rank.
        host_reducer: The exact all-reduce through host memory.
        overlaps: Whether a compiled backward pass is cut into segments, so that the gradients of
            one segment are sent while the next segment is computed.
        spans_hosts: Whether the ranks are on several hosts.
        fills_buckets: Whether buckets are as large as `fusion_bytes` allows, since a message costs
            more than overlap gains.
        is_serial: Whether one CPU thread runs all of this rank's operations. Ranks may differ in
            this, so it may affect when messages are sent, but never which messages.
        has_spare_cores: Whether this rank's CPUs can compute while a thread waits in a barrier.
        factory: Creates the reducers that depend on the topology; only a strategy's executor has
            one.
        elastic_reducer: The compressing reducer of an elastic job, which recovery connects; else
            None.
    """

    factory: ReducerFactory
    elastic_reducer: ElasticReducer | None = None

    def __init__(
        self,
        backend: Backend,
        coordinator: Coordinator,
        fusion_bytes: int,
        exact_reducer: BucketReducer,
        compressed_reducer: BucketReducer,
        owner_reducer: OwnerReducer | None = None,
        small_reducer: BucketReducer | None = None,
    ) -> None:
        super().__init__(backend, coordinator)
        self.local = LocalDevices()
        self.host_reducer = exact_reducer
        self.fusion_bytes = fusion_bytes
        self.overlaps = False
        self.spans_hosts = False
        self.fills_buckets = False
        self.is_serial = False
        self.has_spare_cores = False
        self._exact_reducer = exact_reducer
        self._compressed_reducer = compressed_reducer
        self._small_reducer = small_reducer or exact_reducer
        self.compresses = compressed_reducer is not exact_reducer
        self.is_low_rank = compressed_reducer.is_low_rank
        if owner_reducer is not None:
            self._owner_reducer = owner_reducer

    @property
    def gathers_equal_lengths(self) -> bool:
        """Whether the backend pads an all-gather, for which it needs the lengths of all ranks."""
        return self._backend.gathers_equal_lengths

    @functools.cached_property
    def background(self) -> BackgroundReducer:
        """The reducer for arrays that are all-reduced in the background, while steps run."""
        reducer = self.host_reducer
        if isinstance(reducer, BackgroundReducer):
            return reducer
        return BackgroundReducer(BlockingAllReduce(self._backend.host))

    def with_compression(self, compression: str) -> Executor:
        """Returns an executor that compresses gradients, and shares this one's order of messages.

        This is a collective: every rank must call it. Each rank must have only one device.
        """
        other = shallow_copy(self)
        other.factory = dataclasses.replace(self.factory, compression=compression)
        other._compressed_reducer = other.factory.compressed(self._exact_reducer)
        other.compresses = other._compressed_reducer is not self._exact_reducer
        return other

    def _are_small(self, values: list[Copies]) -> bool:
        sent = [tf.TensorSpec(first.shape, self._wire_dtype(first.dtype)) for first, *_ in values]
        return are_known(sent) and sum(map(size_bytes, sent)) <= _SMALL_BYTES

    def all_reduce(
        self, values: list[Copies], state: ReducerState | None = None
    ) -> list[tf.Tensor]:
        """Sums each value over all devices of all ranks.

        This is a collective: every rank must call it. With a reducer state, the values are
        gradients and may be compressed.
        """
        if not values:
            return []
        if self._backend.is_alone:
            return self.local.all_reduce(values, overlaps=self.overlaps)
        return reduce_in_parts(values, lambda parts: self._all_reduce_parts(parts, state))

    def all_reduce_directly(self, tensor: tf.Tensor) -> tf.Tensor:
        """Sums a tensor of varying length over the ranks' first devices, by the backend alone.

        This is a collective: every rank must call it.
        """
        sent = cast(tensor, self._wire_dtype(tensor.dtype))
        (total,) = self._timed(
            [sent], lambda: self.send(lambda name: self._backend.all_reduce([sent], name), "reduce")
        )
        total.set_shape(tensor.shape)
        return cast(total, tensor.dtype)

    def all_gather_on_host(self, tensor: tf.Tensor) -> tf.Tensor:
        """Runs `all_gather` for integers, without a copy to a GPU."""
        gather = functools.partial(self._backend.host.all_gather, tensor)
        return self._timed([tensor], lambda: self.send(gather, "gather"))

    def _all_reduce_parts(
        self, values: list[Copies], state: ReducerState | None
    ) -> list[tf.Tensor]:
        reduce = functools.partial(self._all_reduce, values)
        if self._compressed_reducer.start_step:
            reduce = functools.partial(when_due, self._compressed_reducer, reduce=reduce)
        return self._timed([copies[0] for copies in values], lambda: reduce(state))

    def all_gather(self, tensor: tf.Tensor) -> tf.Tensor:
        """Concatenates the tensors of all ranks along axis 0, by rank.

        This is a collective: every rank must call it.
        """
        if self._backend.is_alone:
            return tensor
        with tf.device(self.local.first):
            return self._timed(
                [tensor],
                lambda: self.send(lambda name: self._backend.all_gather(tensor, name), "gather"),
            )

    def _all_reduce(self, values: list[Copies], state: ReducerState | None) -> list[tf.Tensor]:
        """Sums the values bucket by bucket. This is a collective: every rank must call it."""
        # The small reducer blocks, so in a large all-reduce even small buckets avoid it: others
        # become ready meanwhile.
        exact_reducer = self._small_reducer if self._are_small(values) else self._exact_reducer

        is_on_devices = self._backend is not self._backend.host
        in_turn = is_on_devices and self._compressed_reducer.crosses_hosts_once

        # A low-rank reducer is bound by the number of messages, not by their bytes.
        plan: Callable[..., list[list[int]]] = plan_gradients
        if self.fills_buckets or (state is not None and self.is_low_rank):
            plan = plan_buckets
        elif in_turn and is_compiled_for_gpus():
            max_bytes = _MAX_ENCODED_BYTES if self.compresses else MAX_MESSAGE_BYTES
            plan = functools.partial(plan_large_buckets, max_bytes=max_bytes)

        def steps(number: int, bucket: list[int], on_wire: list[Copies]) -> Steps:
            firsts = [copies[0] for copies in on_wire]
            if state is None or not self.compresses or not is_worth_compressing(firsts):
                if len(bucket) == len(values) or (self.is_serial and self.fills_buckets):
                    return exact_reducer.only_steps(on_wire)
                return exact_reducer.steps(on_wire)
            scope = state.within(f"{number}, {sum(map(size_bytes, firsts))} bytes")
            return self._compressed_reducer.steps(on_wire, scope)

        is_in_background = isinstance(exact_reducer, BackgroundReducer) and not self.compresses
        pauses = self.is_serial and is_in_background
        return self._in_buckets(values, steps, plan, pauses=pauses, in_turn=in_turn)

    def to_owners(
        self, values: list[Copies], owners: Sequence[int], state: ReducerState | None = None
    ) -> list[tf.Tensor]:
        """Sums each value over all ranks; only the rank that owns it gets the sum, others get None.

        If a value's owner is `SPLIT_BY_ROWS`, each rank gets its own rows of the sum. If
        compression has residuals, the caller must pass each rank's rows as a value of their own
        instead.

        This is a collective: every rank must call it.
        """
        reducer = self._owner_reducer
        # Each rank needs the sums of the factors, for its residual and its next step.
        if state is not None and self.is_low_rank:
            totals = self.all_reduce(values, state.within(f"{len(values)} owned"))
            return [
                total if owner == reducer.rank else None
                for total, owner in zip(totals, owners, strict=True)
            ]

        split = [index for index, owner in enumerate(owners) if owner == SPLIT_BY_ROWS]
        has_residuals = state is not None and self.compresses and self.factory.has_residuals

        def steps(
            number: int, route: Route, tensors: list[tf.Tensor], bucket_owners: Sequence[int]
        ) -> Steps:
            scope = state and state.within(f"owned {number}")
            return reducer.to_owners(route, tensors, bucket_owners, scope)

        sent = list(values)
        for index in split:
            sent[index] = [to_shards(copy, reducer.size) for copy in values[index]]
        totals = self._by_owner(steps, sent, owners, has_residuals=has_residuals)
        for index in split:
            shape = values[index][0].shape
            totals[index] = unpad_shard(totals[index], shape, reducer.size, reducer.rank)
        return totals

    def from_owners(self, values: list[tf.Tensor], owners: Sequence[int]) -> list[tf.Tensor]:
        """Broadcasts each value from its owner.

        For `SPLIT_BY_ROWS`, all ranks pass vectors of one length, and get them stacked by rank.

        This is a collective: every rank must call it.
        """
        received = self._by_owner(
            lambda number, *bucket: self._owner_reducer.from_owners(*bucket),
            [[value] for value in values],
            owners,
        )
        return [
            own if value is None else value for value, own in zip(received, values, strict=True)
        ]

    # In a Keras 2 update, AutoGraph would warn about the generator.
    @tf.autograph.experimental.do_not_convert
    def _by_owner(
        self,
        collective: Callable[..., Steps],
        values: list[Copies],
        owners: Sequence[int],
        *,
        has_residuals: bool = False,
    ) -> list[tf.Tensor]:
        """Runs a collective to or from the owners, in chunks. Every rank must call it."""
        from tfdist.comm.reducers.to_owner import Chunks  # only sharding needs it

        dtypes = [self._wire_dtype(copies[0].dtype) for copies in values]
        ranks = self._owner_reducer.size
        chunks = Chunks(
            values, dtypes, owners, self.fusion_bytes, ranks, has_residuals=has_residuals
        )

        def steps(number: int, message: list[int], on_wire: list[Copies]) -> Steps:
            bucket_owners = [owners[chunks.sources[index]] for index in message]
            tensors = self.local.all_reduce(on_wire)
            results = yield from collective(number, chunks.routes[number], tensors, bucket_owners)
            return list(map(chunks.complete, message, results))

        # XLA computes values straight into their buckets, and would need a segment for each one
        # that waits.
        chunk_results = self._in_buckets(
            chunks.values, steps, lambda *_: chunks.messages, is_bounded=not is_compiled()
        )
        by_source = {
            source: result
            for source, result in zip(chunks.sources, chunk_results, strict=True)
            if result is not None
        }
        return [by_source.get(source) for source in range(len(values))]

    @tf.autograph.experimental.do_not_convert
    def _in_buckets(
        self,
        values: list[Copies],
        steps: Callable[..., Steps],
        plan: Callable[..., list[list[int]]],
        *,
        is_bounded: bool = False,
        pauses: bool = False,
        in_turn: bool = False,
    ) -> list[tf.Tensor]:
        """Runs `steps(number, indices, values)` for each bucket of the plan.

        Returns the results in the order of `values`. With `pauses`, each segment of the backward
        pass waits until the previous segment's buckets are packed: with one thread, TensorFlow
        would otherwise run all segments first. With `in_turn`, each bucket is finished before the
        next starts.

        This is a collective: every rank must call it.
        """
        on_wire, buckets = self._plan(values, plan)
        parts: list[list[int]] = []
        if self.overlaps and is_compiled():
            sizes_bytes = [size_bytes(copies[0]) for copies in on_wire]
            parts = plan_cuts(buckets, sizes_bytes, self.fusion_bytes)
        # Horovod, which needs no order, waits only for the kernels before a bucket's own.
        cut = functools.partial(cut_backward_pass, on_wire, waits=self._backend.in_order)
        # Between hosts, each cut also waits for a message, so it is made when that is traced.
        # Within a host, a message usually ends before the segment that it overlaps with.
        late_cuts = list(itertools.pairwise(parts)) if in_turn and self.spans_hosts else []
        if parts and not late_cuts:
            cut(parts)
        paused = {part[0]: part for part in parts[1:]} if pauses else {}

        def run_bucket(number: int, bucket: list[int]) -> Steps:
            # `_run` starts this under a control dependency on the previous bucket.
            for index in paused.get(bucket[0], ()):
                on_wire[index] = list(map(identity, on_wire[index]))
            return (yield from steps(number, bucket, [on_wire[index] for index in bucket]))

        def start_segment(number: int, awaited: list[tf.Tensor]) -> list[tf.Operation]:
            for part, following in late_cuts:
                if part[0] == buckets[number][0]:
                    cut([part, following], awaited=awaited and self._backend.once_queued(awaited))
                    return [end_segment([copy for index in following for copy in on_wire[index]])]
            return []

        computed = []
        is_graph = not tf.executing_eagerly() and not is_compiled()
        if self.is_serial and self.fills_buckets and is_graph and len(buckets) > 1:
            # Ranks compute in different orders. One that waited for an early bucket would leave its
            # core idle, and then keep the others waiting for a later one.
            computed.append(tf.group(on_wire))
        with tf.device(self.local.first), tf.control_dependencies(computed):
            bucket_steps = list(itertools.starmap(run_bucket, enumerate(buckets)))
            if in_turn:
                bucket_results = run_in_turn(
                    bucket_steps,
                    lambda message: self.send(message.send, "reduce", in_order=message.in_order),
                    start_segment,
                    is_ordered=self._backend.in_order,
                )
            else:
                bucket_results = self._run(bucket_steps, is_bounded=is_bounded)
        results = dict(
            zip(itertools.chain(*buckets), itertools.chain(*bucket_results), strict=True)
        )
        with_dtypes = ((results[index], copies[0].dtype) for index, copies in enumerate(values))
        return [None if result is None else cast(result, dtype) for result, dtype in with_dtypes]

    def _plan(
        self, values: list[Copies], plan: Callable[..., list[list[int]]]
    ) -> tuple[list[Copies], list[list[int]]]:
        """Returns the values in the dtypes in which they are sent, and their buckets."""
        on_wire = [
            [cast(copy, self._wire_dtype(copy.dtype)) for copy in copies] for copies in values
        ]
        sizes_bytes = [size_bytes(copies[0]) for copies in on_wire]
        dtypes = [copies[0].dtype.name for copies in on_wire]
        return on_wire, plan(sizes_bytes, dtypes, self.fusion_bytes)

    def _wire_dtype(self, dtype: tf.DType) -> tf.DType:
        """Returns the dtype in which the backend adds.

        16-bit floats become float32: they would overflow, and some backends add them slowly.
        """
        if dtype.name in self._backend.sum_dtypes:
            return dtype
        return tf.float32 if dtype.is_floating else tf.int64


def create_local_executor(local: LocalDevices | None = None) -> Executor:
    """Returns an executor whose collectives stay within this process."""
    control, backend = connect(None)
    reducer = NativeReducer(backend, packed=False)
    executor = Executor(backend, Coordinator(control), 0, reducer, reducer)
    executor.local = local or executor.local
    return executor
