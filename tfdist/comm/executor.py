"""The executor: divides collectives into buckets."""

import functools
import itertools
from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.local import connect
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.local_devices import LocalDevices
from tfdist.comm.reducers.background import BackgroundReducer, BlockingAllReduce
from tfdist.comm.reducers.base import are_known, BucketReducer, is_worth_compressing, Steps, when_due
from tfdist.comm.reducers.elastic import ElasticReducer
from tfdist.comm.reducers.factory import ReducerFactory
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.reducers.to_owner import Chunks, OwnerReducer
from tfdist.comm.sequencer import Sequencer
from tfdist.comm.tensors import cast, Copies, size_bytes
from tfdist.plans.buckets import plan_buckets, plan_gradients
from tfdist.xla.scopes import cut_after_buckets, is_compiled

_SMALL_BYTES = 32 * 2**10


class Executor(Sequencer):
    """Runs collectives on lists of tensors, bucket by bucket.

    `fusion_bytes` limits a bucket; see `plan_gradients`. `compressed_reducer` is for gradients, and is `exact_reducer` without
    compression; `owner_reducer` is for sharding; `small_reducer` is for a few kilobytes.

    Attributes:
        local: Sums over the devices of this rank.
        host_reducer: The exact all-reduce through host memory.
        overlaps: Whether a compiled backward pass is cut after each bucket, so that the network works meanwhile.
        fills_buckets: Whether buckets are as large as `fusion_bytes` allows, since a message costs more than overlap gains.
        factory: Creates the reducers that depend on the topology; only a strategy's executor has one.
        elastic_reducer: Compresses in an elastic job, which connects it.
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
        self.local, self.host_reducer, self._fusion_bytes = LocalDevices(), exact_reducer, fusion_bytes
        self.overlaps = self.fills_buckets = False
        self._exact_reducer, self._compressed_reducer = exact_reducer, compressed_reducer
        self._small_reducer = small_reducer or exact_reducer
        self.compresses, self.is_low_rank = compressed_reducer is not exact_reducer, compressed_reducer.is_low_rank
        if owner_reducer is not None:
            self._owner_reducer = owner_reducer

    @functools.cached_property
    def background(self) -> BackgroundReducer:
        """The reducer for arrays that are all-reduced beside the steps."""
        reducer = self.host_reducer
        return reducer if isinstance(reducer, BackgroundReducer) else BackgroundReducer(BlockingAllReduce(self._backend.host))

    def _are_small(self, values: list[Copies]) -> bool:
        sent = [tf.TensorSpec(first.shape, self._wire_dtype(first.dtype)) for first, *_ in values]
        return are_known(sent) and sum(map(size_bytes, sent)) <= _SMALL_BYTES

    def all_reduce(self, values: list[Copies], state: ReducerState | None = None) -> list[tf.Tensor]:
        """Sums each value over all devices of all ranks; given a reducer state, they are gradients and may be compressed."""
        if self._backend.is_alone or not values:
            return self.local.all_reduce(values)
        reduce = functools.partial(self._all_reduce, values)
        if self._compressed_reducer.start_step:
            reduce = functools.partial(when_due, self._compressed_reducer, reduce=reduce)
        return self._timed([copies[0] for copies in values], lambda: reduce(state))

    def all_gather(self, tensor: tf.Tensor) -> tf.Tensor:
        """Concatenates the tensors of all ranks along axis 0, by rank."""
        if self._backend.is_alone:
            return tensor
        with tf.device(self.local.first):
            return self._timed([tensor], lambda: self.send(lambda name: self._backend.all_gather(tensor, name), "gather"))

    def _all_reduce(self, values: list[Copies], state: ReducerState | None) -> list[tf.Tensor]:
        # The small reducer blocks, so in a large all-reduce even small buckets avoid it: others become ready meanwhile.
        exact_reducer = self._small_reducer if self._are_small(values) else self._exact_reducer

        def steps(number: int, bucket: list[int], on_wire: list[Copies]) -> Steps:
            firsts = [copies[0] for copies in on_wire]
            if state is None or not self.compresses or not is_worth_compressing(firsts):
                return exact_reducer.only_steps(on_wire) if len(bucket) == len(values) else exact_reducer.steps(on_wire)
            return self._compressed_reducer.steps(on_wire, state.within(f"{number}, {sum(map(size_bytes, firsts))} bytes"))

        # A low-rank reducer is bound by the number of messages, not by their bytes.
        plan = plan_buckets if self.fills_buckets or (state is not None and self.is_low_rank) else plan_gradients
        return self._in_buckets(values, steps, plan)

    def to_owners(self, values: list[Copies], owners: Sequence[int], state: ReducerState | None = None) -> list[tf.Tensor]:
        """Reduce-scatter: like `all_reduce`, but each sum arrives only at its owner; other ranks get None."""
        if state is not None and self.is_low_rank:  # each rank needs the sums of the factors, for its residual and its next step
            totals = self.all_reduce(values, state.within(f"{len(values)} owned"))
            return [total if owner == self._owner_reducer.rank else None for total, owner in zip(totals, owners, strict=True)]

        def steps(number: int, tensors: list[tf.Tensor], places: Sequence[int]) -> Steps:
            return self._owner_reducer.to_owners(tensors, places, state and state.within(f"owned {number}"))

        return self._by_owner(steps, values, owners)

    def from_owners(self, values: list[tf.Tensor], owners: Sequence[int]) -> list[tf.Tensor]:
        """Broadcasts each value from its owner."""
        found = self._by_owner(
            lambda number, *bucket: self._owner_reducer.from_owners(*bucket), [[each] for each in values], owners
        )
        return [own if value is None else value for value, own in zip(found, values, strict=True)]

    def _by_owner(self, collective: Callable[..., Steps], values: list[Copies], owners: Sequence[int]) -> list[tf.Tensor]:
        dtypes = [self._wire_dtype(copies[0].dtype) for copies in values]
        chunks = Chunks(values, dtypes, owners, self._fusion_bytes, self._owner_reducer.size)

        def steps(number: int, message: list[int], on_wire: list[Copies]) -> Steps:
            places = [owners[chunks.sources[index]] for index in message]
            results = yield from collective(number, self.local.all_reduce(on_wire), places)
            return list(map(chunks.complete, message, results))

        # XLA computes values straight into their buckets, and would need a segment for each one that waits.
        found = self._in_buckets(chunks.values, steps, lambda *_: chunks.messages, is_bounded=not is_compiled())
        whole = {source: result for source, result in zip(chunks.sources, found, strict=True) if result is not None}
        return [whole.get(source) for source in range(len(values))]

    def _in_buckets(
        self, values: list[Copies], steps: Callable[..., Steps], plan: Callable[..., list[list[int]]], *, is_bounded: bool = False
    ) -> list[tf.Tensor]:
        """Runs `steps(number, indices, values)` for each bucket of the plan; returns the results in the order of `values`."""
        on_wire = [[cast(copy, self._wire_dtype(copy.dtype)) for copy in copies] for copies in values]
        firsts = [copies[0] for copies in on_wire]
        buckets = plan([size_bytes(tensor) for tensor in firsts], [tensor.dtype.name for tensor in firsts], self._fusion_bytes)
        if self.overlaps and is_compiled():
            cut_after_buckets(on_wire, buckets)
        with tf.device(self.local.first):
            each = [steps(number, bucket, [on_wire[index] for index in bucket]) for number, bucket in enumerate(buckets)]
            found = self._run(each, is_bounded=is_bounded)
        results = dict(zip(itertools.chain(*buckets), itertools.chain(*found), strict=True))
        given = ((results[index], copies[0].dtype) for index, copies in enumerate(values))
        return [None if result is None else cast(result, dtype) for result, dtype in given]

    def _wire_dtype(self, dtype: tf.DType) -> tf.DType:
        """The dtype in which the backend adds: float32 for halves, which would overflow, and which some backends add slowly."""
        if dtype.name in self._backend.sum_dtypes:
            return dtype
        return tf.float32 if dtype.is_floating else tf.int64


def create_local_executor(local: LocalDevices | None = None) -> Executor:
    """An executor whose collectives stay within this process."""
    control, backend = connect(None)
    reducer = NativeReducer(backend, packed=False)
    executor = Executor(backend, Coordinator(control), 0, reducer, reducer)
    executor.local = local or executor.local
    return executor
