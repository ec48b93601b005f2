"""Runs what was planned, in TensorFlow, on an engine."""

import collections
import contextlib
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.local import connect
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.reducers.base import BucketReducer, Message, Steps, sum_copies
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.reducers.to_owner import OwnerReducer
from tfdist.comm.step_clock import StepClock
from tfdist.errors import RankMismatchError
from tfdist.plans.buckets import full_bytes, plan_buckets, plan_gradients
from tfdist.plans.owner_buckets import plan_owner_buckets

# A shorter message costs its latency, not its bytes.
_WORTH_COMPRESSING_BYTES = 16 * 2**10
_SHORT_BYTES = 32 * 2**10
_PARTS_OF_GRAPHS = ("CondBranchFuncGraph", "WhileBodyFuncGraph", "WhileCondFuncGraph")


class Executor:
    """Sends tensors between ranks, in a `tf.function` or eagerly, one agreed order for all ranks.

    ```
    token -> meeting -> token ... -> bucket 0 -> token -> bucket 1 -> token     an engine that needs an order
    token -> meeting -> token ... -> bucket 0, bucket 1                         one that goes by names
    ```

    Nothing is sent in a graph before the ranks have met there, so that a rank that does something else, or has left, is found out
    before the others wait for it. Each `->` through the token, a variable, makes TensorFlow keep the order in which operations were
    written, also between functions, loops and conditions, which it would else run side by side.

    Args:
        backend: Sends tensors.
        coordinator: Where the ranks meet.
        fusion_bytes: The threshold of a bucket; see `plan_gradients`.
        exact_reducer: Sums a bucket.
        compressed_reducer: Sums a bucket of gradients; the same as `exact_reducer` for no compression.
        owner_reducer: Sums what one rank needs. Defaults to `None`: nothing is dealt out over ranks.
        small_reducer: Sums a few kilobytes. Defaults to `exact_reducer`.

    Attributes:
        clock: Measures what is traced while it is set; None for nothing.
        mismatch: What has ended this rank's training, of which TensorFlow passes on the text only; None for nothing.
    """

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
        self._backend, self._coordinator, self._fusion_bytes = backend, coordinator, fusion_bytes
        self.clock: StepClock | None = None
        self.mismatch: RankMismatchError | None = None
        self._exact_reducer, self._compressed_reducer, self._small_reducer = (
            exact_reducer,
            compressed_reducer,
            small_reducer or exact_reducer,
        )
        self._owner_reducer: Any = owner_reducer
        if not backend.is_alone:
            with tf.device("CPU:0"):
                self._token = tf.Variable(0, dtype=tf.int64, trainable=False, name="tfdist_token")

    def barrier(self, purpose: Callable[[], str], value: Any, read: Any = 0, *, greatest: bool = False) -> Any:
        """Lets the ranks meet before anything else that this graph sends.

        Args:
            purpose: Says what is about to be done; called when it is about to be done.
            value: An integer scalar; all ranks get the sum, int64.
            read: The mark of what was read for it, an integer scalar; see `Coordinator.barrier`.
            greatest: Whether the greatest value is wanted, and not the sum.
        """
        if self._backend.is_alone:
            return tf.cast(value, tf.int64)

        def exchange(number: np.ndarray, mark: np.ndarray) -> np.ndarray:
            with contextlib.nullcontext() if self.clock is None else self.clock.waiting():
                try:
                    if greatest:
                        return np.array(max(self._coordinator.gather(purpose(), int(number))), np.int64)
                    return np.array(self._coordinator.barrier(purpose(), int(number), int(mark)), np.int64)
                except RankMismatchError as error:
                    self.mismatch = error
                    raise

        if tf.executing_eagerly():
            return tf.constant(exchange(np.asarray(value), np.asarray(read)))
        numbers = [tf.cast(value, tf.int64), tf.cast(read, tf.int64)]
        total = self._in_order(lambda: tf.numpy_function(exchange, numbers, tf.int64, name="tfdist_barrier"))
        total.set_shape([])
        graph_notes()["barrier"] = total
        return total

    @property
    def sends_little(self) -> bool:
        """Whether what comes out of a compressed sum is of several steps, and not of this one."""
        return bool(self._compressed_reducer.sends_little)

    @property
    def compresses(self) -> bool:
        """Whether gradients may be compressed."""
        return self._compressed_reducer is not self._exact_reducer

    def is_one_message(self, values: list[list[Any]]) -> bool:
        """Whether gradients are sent together, and not compressed."""
        is_plain = not self.compresses and not any(isinstance(first, tf.IndexedSlices) for first, *_ in values)
        return is_plain and not self._backend.is_alone and self._are_short(values)

    def _are_short(self, values: list[list[Any]]) -> bool:
        sent = [tf.TensorSpec(first.shape, self._carrier(first.dtype)) for first, *_ in values]
        return _are_known(sent) and sum(map(_size_bytes, sent)) <= _SHORT_BYTES

    def all_reduce(self, values: list[list[Any]], state: ReducerState | None = None) -> list[Any]:
        """Sums each value over this process's devices and over all ranks.

        Args:
            values: The copies of each value, one for each device.
            state: For gradients, which may be compressed: what compressors keep from step to step.
        """
        if self._backend.is_alone or not values:
            return sum_copies(values)
        return self._measured([copies[0] for copies in values], lambda: self._all_reduce_when_due(values, state))

    def all_gather(self, tensor: Any) -> Any:
        """Concatenates the tensors of all ranks along axis 0, by rank."""
        if self._backend.is_alone:
            return tensor
        return self._measured([tensor], lambda: self._send(lambda name: self._backend.all_gather(tensor, name), "gather"))

    def _measured(self, values: list[Any], send: Callable[[], Any]) -> Any:
        return send() if self.clock is None or tf.executing_eagerly() else self.clock.sending(values, send)

    def _all_reduce_when_due(self, values: list[list[Any]], state: ReducerState | None) -> list[Any]:
        """Compresses after the first steps only, if the user wants so."""
        start_step = self._compressed_reducer.start_step
        if state is None or not start_step:
            return self._all_reduce(values, state)
        steps = state.variable("steps", lambda: tf.zeros([], tf.int64)).assign_add(1)
        is_due = steps > start_step
        return list(tf.cond(is_due, lambda: self._all_reduce(values, state), lambda: self._all_reduce(values, None)))

    def _all_reduce(self, values: list[list[Any]], state: ReducerState | None) -> list[Any]:
        # Of a long sum, the short buckets too must not keep others waiting, which become ready meanwhile.
        exact_reducer = self._small_reducer if self._are_short(values) else self._exact_reducer

        def steps(number: int, bucket: list[int], carried: list[list[Any]]) -> Steps:
            firsts = [copies[0] for copies in carried]
            size_bytes = sum(map(_size_bytes, firsts))
            is_worth_it = firsts[0].dtype == tf.float32 and _are_known(firsts) and size_bytes >= _WORTH_COMPRESSING_BYTES
            if state is None or not self.compresses or not is_worth_it:
                return exact_reducer.steps(carried)
            return self._compressed_reducer.steps(carried, state.within(f"{number}, {size_bytes} bytes"))

        # What sends a few numbers of each bucket pays for messages, not for bytes.
        plan = plan_buckets if state is not None and self._compressed_reducer.sends_little else plan_gradients
        return self._in_buckets(values, steps, plan)

    def to_owners(self, values: list[list[Any]], owners: Sequence[int]) -> list[Any]:
        """The same as `all_reduce`, where each sum is needed by the rank that owns it; None for what other ranks own."""
        return self._by_owner(self._owner_reducer.to_owners, values, owners)

    def from_owners(self, values: list[Any], owners: Sequence[int]) -> list[Any]:
        """Each value as the rank has it that owns it."""
        return self._by_owner(self._owner_reducer.from_owners, [[value] for value in values], owners)

    def _by_owner(self, way: Callable[..., Steps], values: list[list[Any]], owners: Sequence[int]) -> list[Any]:
        def steps(number: int, bucket: list[int], carried: list[list[Any]]) -> Steps:
            return way(carried, [owners[index] for index in bucket])

        def plan(sizes_bytes: Sequence[int], dtypes: Sequence[str], fusion_bytes: int) -> list[list[int]]:
            return plan_owner_buckets(sizes_bytes, dtypes, owners, full_bytes(sum(sizes_bytes), fusion_bytes))

        return self._in_buckets(values, steps, plan)

    def _in_buckets(self, values: list[list[Any]], steps: Callable[..., Steps], plan: Callable[..., list[list[int]]]) -> list[Any]:
        """What comes out of the steps of each bucket; these are given its number, and the places of its values, and these."""
        carried = [[tf.cast(copy, self._carrier(copy.dtype)) for copy in copies] for copies in values]
        firsts = [copies[0] for copies in carried]
        buckets = plan([_size_bytes(tensor) for tensor in firsts], [tensor.dtype.name for tensor in firsts], self._fusion_bytes)
        found = self._run([steps(number, places, [carried[place] for place in places]) for number, places in enumerate(buckets)])
        results = dict(zip(itertools.chain(*buckets), itertools.chain(*found), strict=True))
        given = ((results[index], copies[0].dtype) for index, copies in enumerate(values))
        return [None if result is None else tf.cast(result, dtype) for result, dtype in given]

    def _run(self, buckets: list[Steps]) -> list[list[Any]]:
        """In turns: the first message of a new bucket, then the next one of each bucket that is under way."""
        sums: list[list[Any]] = [[] for _ in buckets]
        answers: dict[int, Any] = {}
        begun: collections.deque[tuple[int, Message]] = collections.deque()
        gate = self._gate()
        waiting, under_way = list(range(len(buckets))), list[int]()
        while waiting or under_way:
            under_way = waiting[:1] + under_way
            waiting = waiting[1:]
            for bucket in list(under_way):
                # Buckets are prepared in this order too, or the first one would wait for the work of others.
                with tf.control_dependencies(gate):
                    message, sums[bucket] = _next(buckets[bucket], answers.pop(bucket, None))
                if message is None:
                    under_way.remove(bucket)
                    continue
                gate = gate if message.ready is None else [message.ready]
                if message.begun:
                    begun.append((bucket, message))
                    under_way.remove(bucket)
                else:
                    answers[bucket] = self._send(message.send, "reduce", in_order=message.in_order)
        # A thread that waits is one less for the backward pass.
        while begun:
            bucket, message = begun.popleft()
            with tf.control_dependencies(gate):
                following, sums[bucket] = _next(buckets[bucket], self._send(message.send, "reduce"))
            if following is not None:
                gate = [following.ready]
                begun.append((bucket, following))
        return sums

    def _gate(self) -> list[Any]:
        """What comes before the first bucket, whose preparation may begin to send."""
        if tf.executing_eagerly():
            return []
        return [self._met("reduce"), *([self._token.read_value()] if self._backend.in_order else [])]

    def _send(self, send: Callable[[str], Any], kind: str, *, in_order: bool = False) -> Any:
        if tf.executing_eagerly():
            return send(f"tfdist.{kind}.eager")
        met, notes = self._met(kind), graph_notes()
        number = notes["sent"] = notes.get("sent", 0) + 1
        with tf.control_dependencies([met]), _distinct(number):
            if in_order or self._backend.in_order:
                return self._in_order(lambda: send(f"tfdist.{kind}.{number}"))
            result = send(f"tfdist.{kind}.{number}")
        # The next graph may use the same names, or be this one: there the ranks meet only when this message is through.
        with tf.control_dependencies([self._needed(result)]):
            self._token.assign_add(1)
        return result

    def _needed(self, result: Any) -> Any:
        """What keeps a message in the graph of a rank that does not use what comes out of it, as others do.

        An engine's operation may not say that it has an effect, and TensorFlow would leave it out there: the others would wait.
        """
        looked_at = [tf.reshape(tensor, [-1])[:1] for tensor in tf.nest.flatten(result)]
        return tf.raw_ops.Assert(condition=self._token.read_value() >= 0, data=looked_at)

    def _met(self, kind: str) -> Any:
        if "barrier" not in graph_notes():
            self.barrier(lambda: f"{kind} tensors outside of a step", 0)
        return graph_notes()["barrier"]

    def _in_order(self, operation: Callable[[], Any]) -> Any:
        with tf.control_dependencies([self._token.read_value()]):
            result = operation()
        with tf.control_dependencies(tf.nest.flatten(result)):
            self._token.assign_add(1)
        return result

    def _carrier(self, dtype: tf.DType) -> tf.DType:
        """The dtype in which the engine adds: halves as float32, so that a sum cannot overflow and no engine adds them slowly."""
        if dtype.name in self._backend.sum_dtypes:
            return dtype
        return tf.float32 if dtype.is_floating else tf.int64


def create_local_executor() -> Executor:
    """That of a rank which knows of no other."""
    control, backend = connect(None)
    own_sum = NativeReducer(backend, packed=False)
    return Executor(backend, Coordinator(control), 0, own_sum, own_sum)


def _distinct(number: int) -> contextlib.AbstractContextManager[None]:
    """Keeps the operations of a collective from being merged with those of an equal one.

    Horovod's are not marked as stateful. A rank whose graph had merged two all-gathers of one tensor would run only one of them,
    and a rank that was traced with other shapes would wait for the second.
    """
    return tf.compat.v1.get_default_graph()._attr_scope({"_tfdist_collective": tf.compat.v1.AttrValue(i=number)})


def _next(steps: Steps, answer: Any) -> tuple[Message | None, list[Any]]:
    """The next message of a bucket, or its sums."""
    try:
        return steps.send(answer), []
    except StopIteration as end:
        return None, end.value


def graph_notes() -> dict[str, Any]:
    """What this module notes about the graph that is being built: kept with the graph, and gone with it.

    The branches of a condition belong to the graph around them: the ranks have met there, and names of messages are not used twice.
    """
    graph = tf.compat.v1.get_default_graph()
    while type(graph).__name__ in _PARTS_OF_GRAPHS:
        graph = graph.outer_graph
    notes: list[dict[str, Any]] = graph.get_collection_ref("tfdist")
    if not notes:
        notes.append({})
    return notes[0]


def _are_known(tensors: list[Any]) -> bool:
    return all(tensor.shape.is_fully_defined() for tensor in tensors)


def _size_bytes(tensor: Any) -> int:
    return int(tensor.shape.num_elements() or 0) * int(tensor.dtype.size)
