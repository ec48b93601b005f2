"""The sync policy of `BoundedStaleness`: stale-synchronous updates."""

from __future__ import annotations

import collections
import concurrent.futures
import functools
import time
import zlib
from collections.abc import Mapping

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, unwrap
from tfdist.comm.compute_threads import has_one_inter_op_thread
from tfdist.comm.future_waiter import FutureWaiter
from tfdist.compatibility import Feature
from tfdist.errors import UnsupportedStepError
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.state.store import assign
from tfdist.state.training_state import training_variables
from tfdist.step.features import pipeline_features
from tfdist.step.runner import StepRunner
from tfdist.sync.bounded_staleness import BoundedStaleness
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.packing import InFlight, pack, pack_weighted, resolved, unpack
from tfdist.xla.scopes import outside_xla

_CHECK_STEPS = 32  # between the barriers of an elastic job, in which all ranks wait for the slowest


class StaleGradients(LocalStepPolicy):
    """A policy that starts each step's all-reduce, and applies the result of an earlier one."""

    _sync: BoundedStaleness

    def __init__(self, sync: BoundedStaleness, runner: StepRunner) -> None:
        super().__init__(sync, runner)
        self.staleness = sync.staleness
        self._in_flight: dict[int, collections.deque[InFlight]] = {}
        self._mean_squares: dict[int, np.ndarray | None] = {}
        self._waiter = FutureWaiter() if has_one_inter_op_thread() else None
        self._sent_at_s = 0.0

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        super().on_fit_begin(arguments)
        self._in_flight = {}
        self._mean_squares = {}

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        # The background exchange must not write residuals after `fit`, or run at exit, so wait for
        # it.
        if completed:
            concurrent.futures.wait(
                [pending.total for sent in self._in_flight.values() for pending in sent]
            )
        super().on_fit_end(model, completed=completed)

    def exchange(
        self, gradients: list[tf.Tensor], variables: list[tf.Variable], samples: tf.Tensor | None
    ) -> list[tf.Tensor]:
        packed = pack_weighted(gradients, samples)
        if self._sync.compensation == "delay":
            weights = pack([first_copy(variable) for variable in variables])
        else:
            weights = tf.zeros([0])
        number = self._runner.context.step.num_reductions if self._runner.context.step else 0
        # Each stage has a queue, which no other cut may resume.
        if pipeline_features(self._model).get(Feature.ASYNC_PIPELINE):
            indices = {
                id(unwrap(weight)): index
                for index, weight in enumerate(self._model.trainable_weights)
            }
            number = zlib.crc32(
                str([indices[id(unwrap(variable))] for variable in variables]).encode()
            )

        with outside_xla():
            delayed = self._group.in_program_order(
                lambda: self._exchange_later(number, [packed, weights])
            )
        return unpack(delayed, gradients)

    def _exchange_later(self, number: int, inputs: list[tf.Tensor]) -> tf.Tensor:
        send = functools.partial(self._send, number)
        receive = functools.partial(self._receive, number)
        if self._waiter is not None and not tf.executing_eagerly():
            with tf.control_dependencies([self._waiter.wait_for(send, inputs)]):
                return tf.numpy_function(receive, inputs, tf.float32, name="tfdist_delay")

        def exchange(*arrays: np.ndarray) -> np.ndarray:
            send(*arrays)
            return receive(*arrays)

        return tf.numpy_function(exchange, inputs, tf.float32, name="tfdist_delay")

    def _send(
        self, number: int, packed: np.ndarray, weights: np.ndarray
    ) -> concurrent.futures.Future[np.ndarray]:
        """Starts this step's all-reduce, and returns what `_receive` will wait for."""
        sent = self._in_flight.setdefault(number, collections.deque())
        sent.append(InFlight(self._begin_exchange(np.array(packed), number), np.array(weights)))
        self._sent_at_s = time.perf_counter()
        return sent[0].total if len(sent) > self._sync.staleness else resolved(packed)

    def _receive(self, number: int, packed: np.ndarray, weights: np.ndarray) -> np.ndarray:
        """Returns the gradient that is due in this step, or zeros in the first steps."""
        sent = self._in_flight[number]
        if len(sent) <= self._sync.staleness:
            return np.zeros(len(packed) - 1, np.float32)
        arrived = sent.popleft()
        total = arrived.total.result()
        self.exchanges += 1
        self.exchange_s += time.perf_counter() - self._sent_at_s
        mean = total[:-1] / np.maximum(total[-1:], 1)
        before = self._mean_squares.get(number)
        # Loss scaling skips a non-finite gradient, so return it uncorrected.
        if self._sync.compensation == "delay" and not np.isfinite(mean).all():
            return mean
        gradient, self._mean_squares[number] = self._sync.correct(
            mean, weights, arrived.weights, before
        )
        return gradient

    @property
    def pending_steps(self) -> int | None:
        return self.steps if self._is_stepping else None

    def join(self, model: keras.Model) -> None:
        retrace_train_step(model)  # a worker has traced a synchronous step

    def end_steps(self) -> None:
        super().end_steps()
        self._check_ranks(max(_CHECK_STEPS, 8 * self.staleness))

    def _end_round(self) -> None:
        super()._end_round()
        self._runner.recovery.repair()

    def _round_variables(self) -> list[tf.Variable]:
        return self._statistics()

    def repair(self) -> None:
        """Makes the ranks equal again after the set of ranks has changed.

        Gradients in flight are dropped, as at the start of a `fit`. All ranks continue from their
        mean weights and from rank 0's optimizer state.
        """
        super().repair()
        self._in_flight = {}
        self._mean_squares = {}
        trained = list(map(unwrap, self._model.trainable_weights))
        weights = {id(unwrap(variable)) for variable in self._model.weights}
        means = self._runner.exchange_deltas(
            [first_copy(weight) / self._group.size for weight in trained]
        )
        for weight, mean in zip(trained, means, strict=True):
            assign(weight, mean)
        self._runner.initial_values.broadcast(
            [
                variable
                for variable in training_variables(self._model)
                if id(variable) not in weights
            ]
        )

    def end_epoch(self) -> None:
        super().end_epoch()
        # Weights stay equal only if all gradients go through `exchange`: nothing else synchronizes
        # them.
        fingerprint = 0
        for weight in self._model.trainable_weights:
            fingerprint = zlib.crc32(
                first_copy(self._peers.held(unwrap(weight))).numpy().tobytes(), fingerprint
            )
        fingerprints = self._group.all_gather_stacked(np.array([fingerprint])).ravel().tolist()
        if fingerprints != fingerprints[: self._group.ranks_per_model] * self._peers.size:
            raise UnsupportedStepError(
                "The weights of the ranks differ. With BoundedStaleness, `train_step` must pass "
                "its gradients to an optimizer without all-reducing them itself.",
                fingerprints=fingerprints,
            )

    def state_dict(self, model: keras.Model) -> dict[str, np.ndarray]:
        in_flight = []
        for number, sent in self._in_flight.items():
            for index, pending in enumerate(sent):
                in_flight.append((f"{number}.{index}", pending))

        saved = {f"sent{key}": pending.total.result() for key, pending in in_flight}
        saved |= {f"then{key}": pending.weights for key, pending in in_flight}
        for number, mean_square in self._mean_squares.items():
            if mean_square is not None:
                saved[f"square{number}"] = mean_square
        return {**super().state_dict(model), **saved}

    def _restore(self, model: keras.Model, saved: Mapping[str, np.ndarray]) -> None:
        super()._restore(model, saved)
        self._mean_squares = {
            int(name[6:]): value for name, value in saved.items() if name.startswith("square")
        }
        self._model = model
        self._in_flight = {}
        keys = [name.removeprefix("sent") for name in saved if name.startswith("sent")]
        for key in sorted(keys, key=lambda key: int(key.partition(".")[2])):
            queue = self._in_flight.setdefault(int(key.partition(".")[0]), collections.deque())
            queue.append(InFlight(resolved(saved[f"sent{key}"]), saved[f"then{key}"]))
            if len(queue) > self._sync.staleness:  # the checkpoint had a larger staleness
                queue.popleft()
