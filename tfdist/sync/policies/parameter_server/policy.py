"""The sync policy of `Asynchronous`."""

from __future__ import annotations

import collections
import contextlib
import logging
import time
import weakref
from collections.abc import Sequence
from typing import NoReturn

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import variable_path
from tfdist.comm.health.consistency import describe_error
from tfdist.comm.tensors import Gradient
from tfdist.errors import (
    RankMismatchError,
    UnsupportedError,
    UnsupportedStepError,
)
from tfdist.state.training_state import build_optimizer
from tfdist.step.runner import StepRunner
from tfdist.step.step import Step
from tfdist.sync.asynchronous import Asynchronous
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.parameter_server.batch_queue import Arrival
from tfdist.sync.policies.parameter_server.call_counters import CallCounters
from tfdist.sync.policies.parameter_server.checks import check_fit, check_job
from tfdist.sync.policies.parameter_server.layout import Layout
from tfdist.sync.policies.parameter_server.links import Links, Status
from tfdist.sync.policies.parameter_server.messages import Reply, Request
from tfdist.sync.policies.parameter_server.packing import pack_gradients, Trained
from tfdist.sync.policies.parameter_server.server import Server
from tfdist.sync.policies.parameter_server.server_optimizer import ServerOptimizer, trace_update
from tfdist.sync.policies.parameter_server.worker import Worker
from tfdist.sync.policies.parameter_server.worker_step import tracing_worker_step
from tfdist.sync.policies.parameter_server.write_rules import check_update, WriteRules
from tfdist.xla.scopes import outside_xla

_log = logging.getLogger(__name__)


class ParameterServerPolicy(LocalStepPolicy):
    """Makes each rank a `Worker`, and rank 0 also the `Server`.

    Every rank runs Keras's loop over all batches, so that inputs, callbacks and schedules pass
    through the same states as in one process. A rank skips the step for any batch that the server
    has given to another rank.

    ```
    the first batch    ranks trace the step, compare their data, and meet; the server starts
    a rank's batch     its step hands the gradient to `exchange`; only the server applies it
    a rank is lost     the others meet and reconnect; the server hands out unfinished batches again
    the epoch ends     ranks meet, and rank 0 broadcasts the server's state
    a rank fails       it ends the epoch in the same way, and then all ranks raise
    ```

    Attributes:
        arrivals: On rank 0, the gradients of the last epoch, in the order of the updates.
    """

    is_asynchronous = True
    _sync: Asynchronous
    _layout: Layout

    def __init__(self, sync: Asynchronous, runner: StepRunner) -> None:
        super().__init__(sync, runner)
        check_job(sync, runner.group)
        runner.inputs.trains_on_whole_batches = True
        self._name = self._group.rank
        self._num_workers = self._group.size
        self._links = Links(runner)
        self.arrivals: list[Arrival] = []
        self._counters = CallCounters()
        self._rules = weakref.WeakKeyDictionary[keras.Model, WriteRules]()
        self._is_sending = self._is_meeting = False
        self._has_diverged = self._has_left = False
        self._gradients: list[tuple[Trained, Sequence[np.ndarray]]] = []
        self._logs: object = None
        self._comparison = self._group.round_comparison
        # These three last as long as the step's trace, and the worker for an epoch.
        self._traced_step: object = None
        self._update: tf.types.experimental.ConcreteFunction | None = None
        self._optimizer: ServerOptimizer | None = None
        self._worker: Worker | None = None

    @property
    def pending_steps(self) -> int | None:
        """1 during a step, and otherwise None. It is never 0, which would let new workers join."""
        return 1 if self._is_stepping else None

    def counters(self) -> dict[str, float]:
        counters = super().counters()
        if self.arrivals:
            stalenesses = [arrival.staleness for arrival in self.arrivals]
            counters["staleness"] = float(np.mean(stalenesses))
            counters["max_staleness"] = float(max(stalenesses))
            batches = collections.Counter(arrival.worker for arrival in self.arrivals)
            for worker in range(self._num_workers):
                counters[f"batch_share_{worker}"] = batches[worker] / len(self.arrivals)
        return counters

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        self._exit_if_left()
        check_fit(self._sync, arguments)
        if getattr(arguments["self"], "train_function", None) is None:
            self._rules.pop(arguments["self"], None)
        super().on_fit_begin(arguments)
        self._traced_step = None  # callbacks may differ, and with them the variable of the rate

    def on_fit_error(self, error: BaseException) -> None:
        """Ends the epoch on all ranks, so that a script may catch the error and go on."""
        # An elastic job continues without this rank instead.
        if self._is_sending or self._is_meeting or self._runner.recovery.can_repair:
            return
        failure = f"rank {self._name} ({describe_error(error)})"
        # The script is to see this rank's own error.
        with contextlib.suppress(Exception):
            if self._worker is None:
                self._leave_between_epochs(error)
            elif isinstance(error, Exception):
                self._ask(self._worker.farewell(failure))
            else:  # a second Ctrl-C waits for nobody
                self._links.tell(self._worker.farewell(failure))

    def _leave_between_epochs(self, error: BaseException) -> None:
        """Reports an error between epochs to the other ranks, by entering their next barrier.

        That barrier raises on the other ranks, unless they have failed with the same error. Without
        it, this rank's next `fit` could exchange messages with their current `fit`.
        """
        is_shared = isinstance(error, RankMismatchError | ConnectionError)
        # The others may wait within the same step of the validation.
        is_in_step = isinstance(error, tf.errors.OpError) and not self._is_stepping
        if isinstance(error, Exception) and not is_shared and not is_in_step:
            self._group.barrier(lambda: f"raise {describe_error(error)}")

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        if self._worker is not None:
            self._abandon_epoch()
        self._is_sending = self._is_meeting = False
        self._traced_step = self._update = self._optimizer = None
        super().on_fit_end(model, completed=completed)

    def _period(self, model: keras.Model) -> int:
        return 1

    def record_samples(self, samples: int | tf.Tensor) -> None:
        """Counts nothing: there are no rounds, and the server sums the metrics."""

    def begin_epoch(self, model: keras.Model) -> None:
        self._model = model
        with model.distribute_strategy.scope():
            build_optimizer(model)
        self._counters.add(model)
        self._rules.setdefault(model, WriteRules(self._counters))
        self._runner.initial_values.broadcast_new()

    def take_batch(self, batch: object) -> object:
        worker = self._worker or self._open_epoch(batch)
        worker.read(batch)
        return self._logs

    def computing(self, step: Step) -> contextlib.AbstractContextManager[None]:
        if not step.is_asynchronous:
            return contextlib.nullcontext()
        return tracing_worker_step(step, self._rules[step.model], self._runner.state)

    def exchange(
        self, gradients: list[Gradient], variables: list[tf.Variable], samples: tf.Tensor | None
    ) -> list[Gradient]:
        trained, packed = pack_gradients(gradients, variables)

        def keep(*arrays: np.ndarray) -> bool:
            self._gradients.append((trained, arrays))
            return True

        with outside_xla():
            self._group.in_program_order(
                lambda: tf.numpy_function(keep, packed, tf.bool, name="tfdist_gradients")
            )
        return gradients

    def end_epoch(self) -> None:
        if self._worker is not None:
            # A worker may yet take over the batch of a lost one.
            self._is_stepping = True
            self._worker.finish()
            self._close_epoch()
        self._is_stepping = False

    def synchronize(self) -> None:
        if self._worker is not None:
            raise UnsupportedError(
                "With `Asynchronous`, ranks meet only between epochs: call `evaluate`, `predict` "
                "and other steps in `on_epoch_begin` or `on_epoch_end`.",
                sync=type(self._sync).__name__,
            )
        self._exit_if_left()
        if self._has_diverged:
            self._has_diverged = False
            self._runner.initial_values.broadcast(self._layout.state)

    def before_synchronous_step(self) -> None:
        with tf.init_scope():
            self.synchronize()

    def _open_epoch(self, batch: object) -> Worker:
        """Starts the server and this rank's worker. This is a collective."""
        model = self._model
        if model.train_function is not self._traced_step:
            self._trace(batch)
        self._compare_ranks("begin an asynchronous epoch")
        if self._group.rank == 0:
            if self._optimizer is None:
                self._optimizer = ServerOptimizer(
                    model, self._layout, self._update, self._sync.compensation
                )
            self._links.server = Server(self._optimizer, self._layout, self._sync.max_staleness)
        self._worker = Worker(self._name, model, self._layout, self._compute, self._ask)
        self._is_meeting = True
        self._links.meet()
        self._is_meeting = False
        return self._worker

    def _trace(self, batch: object) -> None:
        """Runs a step on all ranks and undoes it, to learn what steps train and write.

        All ranks must run this first step together, since they broadcast the variables that the
        step creates.
        """
        model = self._model
        num_variables = len(model.variables)
        snapshot = self._runner.state.snapshot()
        try:
            trained, _ = self._run_step(batch)
        finally:
            self._runner.state.restore(snapshot)
        if len(model.variables) != num_variables:
            raise UnsupportedError(
                "With `Asynchronous`, the server starts from the model's weights: build all "
                "layers before `fit`.",
                new_variables=len(model.variables) - num_variables,
            )
        self._layout = Layout(model, trained, list(self._rules[model].statistics.values()))
        # Every rank traces the update, so that all refuse it alike.
        self._update = trace_update(model, self._layout)
        check_update(model, self._layout, self._update.graph)
        self._comparison = self._group.round_comparison
        self._traced_step = model.train_function
        self._optimizer = None

    def _run_step(self, batch: object) -> tuple[Trained, Sequence[np.ndarray]]:
        self._gradients = []
        self._logs = self._model.train_function(iter([batch]))
        if len(self._gradients) != 1:
            raise UnsupportedStepError(
                "With `Asynchronous`, a step must update the model's weights exactly once.",
                updates=len(self._gradients),
            )
        return self._gradients.pop()

    def _compute(self, batch: object) -> Sequence[np.ndarray]:
        trained, gradient = self._run_step(batch)
        if not trained.is_same(self._layout.trained):
            raise UnsupportedStepError(
                "With `Asynchronous`, all steps of an epoch must train the same weights: freeze "
                "layers between epochs.",
                weights=len(trained.variables),
            )
        statistics = self._rules[self._model].statistics
        if len(statistics) != len(self._layout.statistics.variables):
            raise UnsupportedStepError(
                "With `Asynchronous`, a step for another shape of batch must not write further "
                "variables: write them in every step.",
                variable=variable_path(list(statistics.values())[-1].variable),
            )
        self.exchanges += 1
        self.handed_bytes += sum(part.nbytes for part in gradient)
        return gradient

    def _compare_ranks(self, purpose: str) -> None:
        """Checks that all ranks agree on the last batch read, and on their first trace's constants.

        This is a collective: every rank must call it.
        """
        # Only some ranks have traced the step again, as for a short last batch.
        self._group.round_comparison = self._comparison
        self._group.round_barrier(lambda: purpose, 0)

    def _ask(self, request: Request) -> Reply:
        """Sends a request to the server, and returns the reply.

        If a rank is lost or the epoch is over, all ranks first join in the collective `Links.meet`.
        """
        start_s = time.perf_counter()
        while True:
            reply = Reply()
            self._is_sending = True
            try:
                reply = self._links.ask(request)
            except ConnectionError:
                if not self._runner.recovery.can_repair:
                    raise
            else:
                if request.end is None or reply.batch is not None:
                    break
            # Some ranks may hear that the epoch is over while others notice a loss, so both lead
            # to the same collectives.
            self._is_sending, self._is_meeting = False, True
            status = self._links.meet()
            if status is Status.FINISHED:  # else ranks may have stopped at different batches
                self._compare_ranks("end an asynchronous epoch")
            if status is Status.FAILED:
                self._raise_on_all_ranks(reply.failure)
            if status is not Status.RUNNING:
                reply = Reply()
                break
            self._is_meeting = False
            request = request._replace(arrays=())
        self._is_sending = False
        self.exchange_s += time.perf_counter() - start_s
        return reply

    def _raise_on_all_ranks(self, failure: str) -> NoReturn:
        """Ends an epoch in which a rank or the server has failed. This is a collective."""
        error = self._links.server.update_error if self._links.server is not None else None
        self._close_epoch()
        self._is_meeting = True  # no rank has to be told of this error
        message = "A rank has failed, and the others cannot continue without it."
        raise error or RankMismatchError(message, failed=failure)

    def _close_epoch(self) -> None:
        """Gives all ranks the server's state. This is a collective."""
        server = self._links.server
        if server is not None:
            server.write_model()
            self.arrivals = server.queue.arrivals

        def broadcast() -> None:
            self._links.agree_on(Status.LOST if server is None else Status.FINISHED)
            self._runner.initial_values.broadcast(self._layout.state)

        self._runner.commit(broadcast, lambda: self._layout.state)
        self._worker = None
        self._links.end_epoch()
        self._is_meeting = False

    def _abandon_epoch(self) -> None:
        """Forgets an epoch that the ranks could not close together."""
        if self._links.server is not None:
            self._links.server.write_model()
        self._worker = None
        self._links.end_epoch()
        if self._is_meeting and not self._runner.recovery.can_repair:
            self._has_diverged = True  # a collective has raised on all ranks
        else:
            self._has_left = True
            self._links.disconnect()  # messages may be left in flight

    def _exit_if_left(self) -> None:
        if self._has_left:
            # A script could catch an error, and leave the other ranks waiting.
            _log.error("This rank exits: it has left an asynchronous epoch, and cannot return.")
            raise SystemExit(1)
