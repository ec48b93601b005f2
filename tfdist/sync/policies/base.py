"""The base class of sync policies under which ranks take local steps.

A local step is one whose gradients are not all-reduced over the whole job. A round is the local
steps between two synchronizations.
"""

from __future__ import annotations

import logging
import time
import weakref
from collections.abc import Mapping
from concurrent.futures import Future

import numpy as np
import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import copies, first_copy, total_of, unwrap
from tfdist.cluster.notice import notice
from tfdist.comm.named_subgroup import all_ranks, NamedSubgroup
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import host_variable
from tfdist.compatibility import Feature, Features
from tfdist.errors import CheckpointError, UsageError
from tfdist.state.store import assign, Recoverable
from tfdist.step.components import SyncPolicy
from tfdist.step.features import pipeline_features
from tfdist.step.runner import StepRunner
from tfdist.sync.base import Sync
from tfdist.sync.policies.packing import resolved
from tfdist.sync.policies.traced_exchange import TracedExchange

_log = logging.getLogger(__name__)


class LocalStepPolicy(SyncPolicy, Recoverable):
    """Lets ranks take the steps of a `fit` without waiting for each other.

    It counts the steps, and synchronizes metrics and statistics at the end of an epoch and before
    any other use of the model. A subclass keeps the weights equal: through `exchange` in each step,
    or through `_deltas` and `_apply` after each round.

    Attributes:
        has_local_state: Whether each rank has its own weights and optimizer state between
            synchronizations.
        exchanges: The number of synchronizations.
        handed_bytes: What this rank has passed to all-reduces, before compression.
    """

    has_local_steps = True
    has_local_state = False

    def __init__(self, sync: Sync, runner: StepRunner) -> None:
        if (
            type(self)._deltas is LocalStepPolicy._deltas
            and type(self).exchange is LocalStepPolicy.exchange
        ):
            message = (
                "A sync policy must keep the ranks' weights equal: override `exchange`, or "
                "`_deltas` and `_apply`."
            )
            raise UsageError(message, policy=type(self).__name__)
        self._sync = sync
        self._runner = runner
        self._group = runner.group
        self._peers = runner.model_partition
        self.exchanges = 0
        self.exchange_s = 0.0
        self.handed_bytes = 0
        self._residuals = ReducerState()  # the model's, from its first step on
        self._background: NamedSubgroup | None = None
        self._checked_at = 0
        self._exchange_deltas = TracedExchange(runner)
        if sync.features.get(Feature.BACKGROUND_SYNC):
            self._background = self._group.split(
                "background",
                lambda topology: self._peers.within(all_ranks(topology)),
                "background",
            )
        runner.state.register_recoverable(self)
        self._is_stepping = self._was_interrupted = False
        self._model: keras.Model = None  # until the first step
        self._written: weakref.WeakKeyDictionary[keras.Model, dict[int, tf.Variable]] = (
            weakref.WeakKeyDictionary()
        )
        # Counted in the graph: a callback, or the end of the data, may prevent a step that Keras
        # has announced.
        self._counts = host_variable([0, 0], tf.int64)

    @property
    def steps(self) -> int:
        return int(self._counts.numpy()[0])

    @property
    def samples(self) -> int:
        """The number of samples in this round's local steps."""
        return int(self._counts.numpy()[1])

    @property
    def features(self) -> Features:
        return self._sync.features

    def counters(self) -> dict[str, float]:
        return {
            name: float(getattr(self, name))
            for name in ("exchanges", "staleness", "exchange_s", "handed_bytes")
        }

    def is_local_step(self, call: Call | None) -> bool:
        return self.is_draining or (self._is_stepping and call is not None and call.method == "fit")

    def record_samples(self, samples: int | tf.Tensor) -> None:
        self._counts.assign_add(tf.stack([tf.constant(1, tf.int64), tf.cast(samples, tf.int64)]))

    def record_written(self, variables: list[tf.Variable]) -> None:
        call = current_call()
        if call is not None:
            if pipeline_features(call.model):  # its stages write to their own copies, unseen
                variables = [*variables, *statistics_of(call.model)]
            self._written.setdefault(call.model, {}).update(
                {id(variable): variable for variable in variables}
            )

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        self._was_interrupted = False
        self._shorten_executions(arguments["self"])
        _forget_shared_trace(arguments["self"])

    def _period(self, model: keras.Model) -> int:
        """Returns the number of steps between two calls of `end_steps` that have work to do.

        Returns 0 if `end_steps` has no work within an epoch.
        """
        return 0

    def _shorten_executions(self, model: keras.Model) -> None:
        """Lowers `steps_per_execution` to a divisor of `_period`.

        Keras runs that many steps in one call, which cannot be interrupted to synchronize.
        """
        requested = 1
        if getattr(model, "steps_per_execution", None) is not None:
            requested = int(model.steps_per_execution)
        # A pipeline runs an execution as one step.
        period = 1 if pipeline_features(model) else self._period(model)
        if period and getattr(model, "autotune_steps_per_execution", False):  # Keras 2
            model.autotune_steps_per_execution = False
        if period % requested:
            model.steps_per_execution = steps = max(
                n for n in range(1, requested) if period % n == 0
            )
            # Keras 3 traces the number.
            model.train_function = model.test_function = model.predict_function = None
            if self._group.rank == 0:
                notice(
                    _log,
                    "`sync` works between executions: steps_per_execution is lowered from %d to "
                    "%d.",
                    requested,
                    steps,
                )

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        self.synchronize()

    def on_train_on_batch(self, call: Call) -> None:
        self.before_synchronous_step()

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        self._is_stepping = False
        self._was_interrupted = not completed
        _forget_shared_trace(model)
        if completed:
            self._replicate_optimizer_state()

    def before_synchronous_step(self) -> None:
        if self._was_interrupted:
            self._was_interrupted = False
            with tf.init_scope():
                self.synchronize()
                self._replicate_optimizer_state()

    def begin_steps(self, model: keras.Model) -> None:
        self._model = model
        self._is_stepping = True
        self._residuals = self._runner.compression_state.current().within("sync")

    def end_steps(self) -> None:
        self._is_stepping = False

    def end_epoch(self) -> None:
        self._is_stepping = False
        self.synchronize()

    def synchronize(self) -> None:
        """Makes the model equal on all ranks and totals the metrics, if local steps are pending.

        This is a collective: every rank must call it.
        """
        if self.steps:
            self._drain()
            self._end_round()

    def _drain(self) -> None:
        """Lets all stages of an asynchronous pipeline apply the batches so far."""
        if hasattr(self._model, "tfdist_drain"):
            self._model.tfdist_drain()

    def _end_round(self) -> None:
        start_s = time.perf_counter()
        self._runner.commit(self._reduce_round, self._round_variables)
        self._counts.assign([0, 0])
        self._checked_at = 0
        self.exchanges += 1
        self.exchange_s += time.perf_counter() - start_s

    def _reduce_round(self) -> None:
        """All-reduces the round's weight changes, metrics and statistics, and applies the results.

        No variable is assigned until the all-reduces have finished, since a rank may be lost during
        a collective.
        """
        share = self._group.round_barrier(self._purpose, self.samples)
        deltas = self._deltas(share)
        written = list(map(self._peers.held, self._statistics()))
        values = [_contribution(variable, share) for variable in written]
        self.handed_bytes += sum(
            value.shape.num_elements() * value.dtype.size for value in [*deltas, *values]
        )
        totals = self._exchange_deltas(deltas, self._residuals)
        for variable, value in zip(written, self._runner.exchange_deltas(values), strict=True):
            total = total_of(variable)
            if total is None:
                assign(variable, value)
            else:
                total.assign(value)
        self._peers.publish_metrics(written, ends_round=True)
        self._apply(totals)

    def _begin_exchange(self, packed: np.ndarray, number: int) -> Future[np.ndarray]:
        """Starts the all-reduce of what `pack_weighted` returned.

        `number` identifies the message, such as a fragment's index. Compression keeps separate
        residuals for each number.
        """
        if len(packed) == 1:  # a stage has no weight of this fragment
            return resolved(packed)
        self.handed_bytes += packed.nbytes
        state = self._residuals.within(f"{number}, {packed.nbytes} bytes")
        return self._group["background"].begin_all_reduce(packed, state)

    def _check_ranks(self, every_steps: int) -> None:
        """Ends the round of an elastic job early if its ranks change."""
        if self._group.repairable and self.steps >= self._checked_at + every_steps:
            self._checked_at = self.steps
            if self._runner.recovery.needs_repair(include_pending=True):
                self.synchronize()

    def repair(self) -> None:
        if self._background is not None:  # a failed all-reduce may have sent a part of them
            self._residuals.rescale(0.0)

    def _statistics(self) -> list[tf.Variable]:
        """Returns the metrics and statistics that steps write.

        They are in tracing order, which is the same on all ranks.
        """
        if self._model is None:
            return []
        # A constraint writes these too.
        trained = {id(unwrap(weight)) for weight in self._model.trainable_weights}
        return [
            variable
            for variable in self._written.get(self._model, {}).values()
            if id(variable) not in trained
        ]

    def _purpose(self) -> str:
        return f"exchange after {self.steps} steps"

    def _deltas(self, share: float) -> list[tf.Tensor]:
        """Returns what this rank all-reduces after a round, given its share of the samples."""
        return []

    def _apply(self, totals: list[tf.Tensor]) -> None:
        """Updates the weights with the all-reduced deltas."""

    def _round_variables(self) -> list[tf.Variable]:
        """Returns the variables that the end of a round changes."""
        return []

    def _replicate_optimizer_state(self) -> None:
        """Makes the optimizer state equal on all ranks again."""

    def state_dict(self, model: keras.Model) -> dict[str, np.ndarray]:
        """Returns the state that a checkpoint needs besides variables.

        This is a collective: every rank must call it.
        """
        saved = {
            "way": np.array(self._checkpoint_tag()),
            "round": self._peers.all_gather_stacked(self._counts.numpy()),
        }
        for index, statistic in _untrained_weights(self._model).items():
            if not statistic.trainable or id(statistic) in self._written.get(self._model, {}):
                saved[f"statistic{index}"] = self._peers.all_gather_stacked(
                    first_copy(self._peers.held(statistic)).numpy()
                )
        if self._group.is_cut_off:
            saved["cut off"] = np.array(True)
        return saved

    def load_state_dict(self, model: keras.Model, saved: Mapping[str, np.ndarray], /) -> None:
        """Resumes from a checkpoint.

        A checkpoint of another policy is accepted only if it was saved between rounds.
        """
        if "round" not in saved:
            return
        self._runner.initial_values.assignments.clear()  # each rank has loaded its own weights
        tag = self._checkpoint_tag()
        if str(saved.get("way", tag)) == tag:
            self._restore(model, saved)
        elif saved["round"][:, 0].any():
            message = (
                "Only the same `sync` can resume in the middle of a round: use it, or a "
                "checkpoint of an epoch's end."
            )
            raise CheckpointError(message, sync=tag, saved_with=str(saved["way"]))

    def _checkpoint_tag(self) -> str:
        """Names the settings that must match to resume.

        The tag is stored in checkpoints, so its format must never change.
        """
        return type(self._sync).__name__

    def _restore(self, model: keras.Model, saved: Mapping[str, np.ndarray]) -> None:
        """Restores the saved round, or starts a new one if the number of ranks has changed."""
        # The round may end before any step.
        self._residuals = self._runner.compression_state.of_model(model).within("sync")
        if "cut off" in saved:
            for name in self._group.repairable:
                self._group[name].disconnect()

        counts = saved["round"]
        rank = self._peers.rank
        is_same_size = len(counts) == self._peers.size
        self._counts.assign(counts[rank] if is_same_size else [0, 0])
        for index, statistic in _untrained_weights(model).items():
            if (
                is_same_size
                and f"statistic{index}" in saved
                and self._peers.held(statistic) is statistic
            ):
                assign(statistic, saved[f"statistic{index}"][rank])


def _forget_shared_trace(model: keras.Model) -> None:
    """Drops a train function that local and synchronous steps would otherwise share.

    Keras 2 and pipelines use one trace for both `fit` and `train_on_batch`.
    """
    if keras_behavior().shares_train_function or pipeline_features(model):
        model.train_function = None
        # Batches that an error has left in flight would keep the trace.
        if hasattr(model, "tfdist_discard"):
            model.tfdist_discard()


def statistics_of(model: keras.Model) -> list[tf.Variable]:
    """Returns the weights that layers update themselves, as batch normalization does.

    Weights that are merely frozen are excluded.
    """
    return [weight for weight in _untrained_weights(model).values() if not weight.trainable]


def _untrained_weights(model: keras.Model | None) -> dict[int, tf.Variable]:
    weights = [] if model is None else [unwrap(weight) for weight in model.non_trainable_weights]
    return {index: weight for index, weight in enumerate(weights) if weight.dtype.is_floating}


def _contribution(variable: tf.Variable, share: float) -> tf.Tensor:
    """Returns this rank's term in the total of a metric, or in the mean of a statistic."""
    if total_of(variable) is not None:
        return tf.add_n([copy.read_value() for copy in copies(variable)])
    return share * first_copy(variable)
