"""Keeps the batches and variables needed to repeat a step when a rank is lost in it."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import tensorflow as tf

from tfdist._compat.calls import current_call, passes_whole_batch
from tfdist._compat.keras_version import keras
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.data.batches import take_shard
from tfdist.data.checks.fingerprint import fingerprint_of, numbered
from tfdist.data.elastic.local_shards import LocalShards, PendingBatch, received
from tfdist.elastic.residuals import Residuals
from tfdist.elastic.retry import Operation
from tfdist.integration.fit.loop import steps_of_execution
from tfdist.state.store import Snapshot, StateStore
from tfdist.step.features import pipeline_features
from tfdist.step.runner import runner_of

_END_OF_DATA = "end of data"


class Replayer(Protocol):
    """The recovery component, as a replayable step sees it."""

    num_retraces: int

    def run_step(self, step: Callable[[], object], model: keras.Model, *, trains: bool) -> object:
        """Runs a step of a model, and replays it if a rank is lost in it."""


class ReplayableStep:
    """Wraps a model's train, test or predict function, so that a step can be repeated.

    The wrapper keeps a step's batches until the step is committed.
    """

    def __init__(self, model: keras.Model, name: str, recovery: Replayer) -> None:
        self._model = model
        self._name = name
        self._function = getattr(model, name)
        self._recovery = recovery
        self._num_retraces = recovery.num_retraces

    def __call__(self, data: Iterable[object]) -> object:
        call = current_call()
        trains = self._name == "train_function" and call is not None and call.method == "fit"
        is_pipeline = self._name == "train_function" and bool(pipeline_features(self._model))
        count = steps_of_execution()[0] if is_pipeline else self._model.steps_per_execution
        # A list can be read again, and Keras runs it eagerly; Keras 3.15 would hand an iterator to
        # a `tf.function`.
        batches = list(data if isinstance(data, list | tuple) else itertools.islice(data, count))
        if trains:
            self._examine_first(batches, is_pipeline=is_pipeline)
        result = self._recovery.run_step(
            lambda: self._step(batches, is_pipeline=is_pipeline), self._model, trains=trains
        )
        if isinstance(result, str) and result == _END_OF_DATA:
            raise StopIteration
        return result

    def _examine_first(self, batches: list[object], *, is_pipeline: bool) -> None:
        """Refuses a first batch whose shards would spoil batch normalization.

        That is a collective, so it precedes the first step, in which workers may join.
        """
        runner = runner_of(self._model.distribute_strategy)
        world = runner.group.global_world

        def shards() -> Sequence[object]:
            batches[:] = received(batches)
            if not batches:
                return []
            if isinstance(batches[0], PendingBatch):
                return batches[0].shards()
            return [take_shard(batches[0], replica, world.num_replicas) for replica in world.parts]

        if is_pipeline:
            self._model.tfdist_check_mixing(shards)
        elif runner.batch_norm.awaits_batch:
            runner.batch_norm.observe(shards())

    def _step(self, batches: Sequence[object], *, is_pipeline: bool) -> object:
        if not batches:
            raise StopIteration
        batches = received(batches)
        if not batches:  # the ranks have communicated, so this attempt must be committed
            return _END_OF_DATA
        # The graph has the old number of ranks as a constant.
        if self._num_retraces != self._recovery.num_retraces:
            self._num_retraces = self._recovery.num_retraces
            getattr(self._model, f"make_{self._name}")(force=True)
            self._function = getattr(self._model, self._name)
            setattr(self._model, self._name, self)
        if is_pipeline:
            return self._pipeline_step(batches)
        sharded = (
            LocalShards.of(batch.shards()) if isinstance(batch, PendingBatch) else batch
            for batch in batches
        )
        # Lazily, so that each step's barrier compares the fingerprint of its own batch.
        return self._function(list(sharded) if self._name == "predict_function" else sharded)

    def _pipeline_step(self, batches: Sequence[object]) -> object:
        """Runs the step of a pipeline, which takes plain shards and is traced for these ranks."""
        runner = runner_of(self._model.distribute_strategy)
        world = runner.group.global_world
        runner.group.has_constants = True

        def shard(batch: object) -> object:
            if isinstance(batch, PendingBatch):
                return batch.shards()[0]
            if runner.options.checks_input:
                runner.group.record_fingerprint(numbered(fingerprint_of(batch), 1))
            return take_shard(batch, world.first_replica, world.num_replicas)

        runner.inputs.is_sharded = True
        try:
            is_whole = passes_whole_batch(current_call()) or runner.sync.has_client_data
            return self._function(iter(batches) if is_whole else map(shard, batches))
        finally:
            runner.inputs.is_sharded = False


class Transaction(Operation[object]):
    """An operation that changes variables, such as a step, and is rolled back from a snapshot."""

    codecs = TENSOR_CODECS

    def __init__(
        self,
        step: Callable[[], object],
        state: StateStore,
        variables: Callable[[], list[tf.Variable]],
        *,
        allows_join: bool,
        residuals: Residuals | None = None,
    ) -> None:
        self._step = step
        self._state = state
        self._variables = variables
        self.allows_join = allows_join
        self._before: Snapshot = state.snapshot()
        self._shards: Snapshot = []
        self._after: list[tf.Tensor] = []
        self._residuals = residuals
        self._restore_residuals = residuals.snapshot() if residuals else None

    def run(self) -> object:
        self._shards = []
        try:
            result = self._step()
        except Exception:
            self._shards = self._state.snapshot_shards()
            raise
        # The next step would have to copy whatever is still referenced.
        self._before = []
        self._restore_residuals = None
        # A rank that is behind needs the values as they are now, before callbacks change them on
        # all ranks alike.
        self._after = self._state.values_of(self._variables())
        return result

    def undo(self) -> None:
        self._state.restore(self._before)
        if self._restore_residuals:
            self._restore_residuals()

    def send(self, result: object, control: ControlPlane, root: int) -> None:
        self._state.send(self._variables(), self._after, control, root)
        if self._residuals:
            self._residuals.share(root)
        super().send(result, control, root)

    def receive(self, control: ControlPlane, root: int) -> object:
        # The root could commit only after this rank had updated its shards.
        self._state.restore(self._shards)
        self._state.receive(self._variables(), control, root)
        # The root may be lost before all ranks have received them.
        self._after = self._state.values_of(self._variables())
        if self._residuals:
            self._residuals.catch_up(root)
        return super().receive(control, root)
