"""Shards that move between ranks, for elastic jobs and pipelines."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from typing import cast, NamedTuple

import numpy as np
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from tfdist._compat.variables import fill, read_copy
from tfdist.comm.coordinator import Coordinator
from tfdist.errors import StateLostError
from tfdist.sharding.weights.store import ShardStore
from tfdist.sharding.weights.variable import Sharded, spilled
from tfdist.state.chunks import CHUNK_BYTES
from tfdist.step.runner import StepRunner


class _Holding(NamedTuple):
    """What one rank has of a variable."""

    spans: list[list[int]]  # the start and the stop of its shard, and of its backup
    is_placed: bool
    is_whole: bool
    is_changed: bool
    constant: float | None


class Movable(Sharded):
    """A sharded variable that knows which elements it holds, which need not yet be those that
    `arrange` asks for.

    Attributes:
        span: The elements in `shard`.
        backup: A copy of another rank's shard, in host memory.
        backup_span: The elements in that.
        stage: For a weight of a pipeline, the place of the ranks that train it.
    """

    store: MovableStore
    stage: int
    span = backup_span = range(0)
    _held_shape = 0, 0

    def _create_shard(self) -> tf.Variable:
        """Without a static shape, since callbacks keep functions that change it."""
        with tf.device("CPU:0"):
            self.backup = ResourceVariable(tf.zeros([0], self.dtype), trainable=False, shape=[None])
        return ResourceVariable(tf.zeros([0, 0], self.dtype), trainable=False, shape=[None, None])

    @property
    def is_placed(self) -> bool:
        return (self.span, self._held_shape) == (self.layout.span_of(self.rows), self.shard_shape)

    def hold(self, values: np.ndarray) -> None:
        """Takes the shard that `arrange` has asked for."""
        self.set_shard(values)
        self.span, self._held_shape, self.backup_span = (
            self.layout.span_of(self.rows),
            self.shard_shape,
            range(0),
        )

    def keep(self, whole: np.ndarray, *, is_changed: bool = False) -> None:
        """Keeps the whole value in a temporary file, so that reading it needs no other rank."""
        read = spilled(tf.convert_to_tensor(whole.reshape(self.shape)))
        self.drop_whole()
        self._on_host = read
        self.is_changed = is_changed

    def snapshot(self) -> Callable[[], None]:
        shard = read_copy(self.shard)
        backup = read_copy(self.backup)
        whole = self.read() if self.is_on_device else None
        read = self._on_host if whole is None else lambda: whole
        state = read, self.constant, self.is_changed, self.span, self.backup_span, self._held_shape

        def restore() -> None:
            if getattr(self.variable(), "tfdist_placement", self) is self:
                self.drop_whole()
                (
                    self._on_host,
                    self.constant,
                    self.is_changed,
                    self.span,
                    self.backup_span,
                    self._held_shape,
                ) = state
                fill(self.shard, shard)
                fill(self.backup, backup)
            elif read is not None:  # such as new accumulators, which the first step has released
                cast(tf.Variable, self.variable()).assign(read())

        return restore

    def buffers(self, variable: tf.Variable) -> list[tf.Variable]:
        # Else no collective: a worker that has joined asks later than the others.
        if self.is_changed:
            self.store.synchronize([self])
        if not self.store.is_idle:
            self.drop_whole()
        return [self.shard, self.backup]

    def local_range(self, variable: tf.Variable) -> range:
        self.store.synchronize([self])
        return self.span

    def read_local(self, variable: tf.Variable) -> tf.Tensor:
        return read_copy(self.shard)

    def write_local(self, variable: tf.Variable, values: np.ndarray) -> None:
        if not self.store.is_idle:
            self.drop_whole()
            self.hold(values)
            self.store.back_up([self])


class MovableStore(ShardStore):
    """Finds the elements of a variable on whichever ranks have them, and moves one variable at a
    time.

    Attributes:
        is_idle: Whether this rank takes no part yet, as a joining worker.
    """

    is_idle = False

    def __init__(self, runner: StepRunner, coordinator: Coordinator) -> None:
        super().__init__(runner.group, coordinator, [range(runner.group.size)])
        self._runner = runner
        self._wanted = dict[int | None, Callable[[np.ndarray], None]]()

    def create(self, variable: tf.Variable) -> Movable:
        return Movable(variable, self)

    def synchronize(self, variables: Sequence[Sharded]) -> None:
        """Gives each rank the shards that `arrange` has asked for.

        All ranks must pass the same variables.
        """
        if self.is_idle:
            return
        with tf.init_scope():
            self.register(variables)
            movable = cast(Sequence[Movable], variables)
            is_chief = self._group.rank == 0
            is_due = any(not each.is_placed or (is_chief and each.is_changed) for each in movable)
            if self._coordinator.barrier(f"shard the values of {len(movable)} variables", is_due):
                self._runner.commit(lambda: self._move(movable), list)
            for each in movable:
                if each.is_changed:  # not on rank 0, whose values count
                    each.drop_whole()

    def back_up(self, variables: Sequence[Movable]) -> None:
        """Copies changed shards to a second rank, if ranks may be lost; all ranks must call it."""

    def _move(self, variables: Sequence[Movable]) -> None:
        for each, holdings in zip(variables, self._holdings(variables), strict=True):
            if holdings[0].is_changed or not all(holding.is_placed for holding in holdings):
                span = each.layout.span_of(each.rows)
                each.hold(self._assemble(each, holdings)[span.start : span.stop].copy())
                if holdings[0].is_changed:
                    each.drop_whole()

    def _request_value(self, sharded: Sharded) -> None:
        def take(whole: np.ndarray) -> None:
            self._gathered = [whole.reshape(sharded.shape)]

        self._request({sharded.number: take})

    def _request(self, wanted: dict[int | None, Callable[[np.ndarray], None]]) -> None:
        self._wanted = wanted
        try:
            self._coordinator.request(json.dumps(list(wanted)))
        finally:
            self._wanted = {}

    def _serve(self, texts: Sequence[str]) -> None:
        numbers = sorted({number for text in texts for number in json.loads(text or "[]")})
        variables = [cast(Movable, self._registered[number]) for number in numbers]

        def serve() -> None:
            for each, holdings in zip(variables, self._holdings(variables), strict=True):
                # A rank that reads is at an earlier line of the script than one that has assigned.
                whole = self._assemble(
                    each, [holding._replace(is_changed=False) for holding in holdings]
                )
                if each.number in self._wanted:
                    self._wanted[each.number](whole)
            # An elastic rank may miss the last collective, so nothing depends on it.
            self._holdings([])

        with tf.init_scope():
            self._runner.commit(serve, list)

    def _holdings(self, variables: Sequence[Movable]) -> list[list[_Holding]]:
        """For each variable, what each rank has; without a barrier, since requests are served
        within one.
        """
        own = []
        for each in variables:
            # Its value is gone, and needed no more.
            if each.variable() is None and each.is_on_device:
                each.assign(tf.zeros(each.shape, each.dtype))
            spans = [[span.start, span.stop] for span in (each.span, each.backup_span)]
            own.append(
                _Holding(spans, each.is_placed, each.is_whole, each.is_changed, each.constant)
            )
        table = map(json.loads, self._coordinator._gather_texts(json.dumps(own)))
        return [[_Holding(*holding) for holding in column] for column in zip(*table, strict=True)]

    def _assemble(self, each: Movable, holdings: Sequence[_Holding]) -> np.ndarray:
        """The flattened value on all ranks: what rank 0 has assigned, else the shards, else a copy
        that some rank has kept.
        """
        whole = np.empty(math.prod(each.shape), each.dtype.as_numpy_dtype)
        pieces = {
            tuple(holding.spans[kind]): (rank, kind)
            for kind in (1, 0)
            for rank, holding in enumerate(holdings)
        }
        if not holdings[0].is_changed and sum(stop - start for start, stop in pieces) == whole.size:
            for (start, stop), (rank, kind) in pieces.items():
                self._fill(whole[start:stop], rank, (each.shard, each.backup)[kind].read_value)
            return whole
        # Callbacks rescale the shards of velocities.
        may_be_stale = each.is_slot and self.fit_thread is not None
        root = next(
            (
                rank
                for rank, has in enumerate(holdings)
                if has.is_changed or (has.is_whole and not may_be_stale)
            ),
            None,
        )
        if root is None:
            raise StateLostError(
                "Both ranks that held a shard of a variable are lost. Restart the job from a "
                "checkpoint of CheckpointAndResume.",
                variable=each.name,
            )
        if holdings[root].constant is None:
            self._fill(whole, root, each.read)
        else:
            whole[:] = holdings[root].constant
        return whole

    def _fill(self, target: np.ndarray, root: int, read: Callable[[], tf.Tensor]) -> None:
        if root == self._group.rank and target.size:
            target[:] = np.asarray(read()).reshape(-1)
        # As bytes, since not every backend has every dtype.
        for start in range(0, target.nbytes, CHUNK_BYTES):
            chunk = target.view(np.uint8)[start : start + CHUNK_BYTES]
            chunk[:] = self._group.broadcast_array(chunk, root)
