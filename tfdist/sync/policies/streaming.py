"""The sync policy of `LocalSGD(fragments=)`, which overlaps synchronization with steps."""

from __future__ import annotations

import time
from collections.abc import Mapping

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy
from tfdist.plans.fragments import count_fragment_syncs, plan_fragments
from tfdist.state.store import assign
from tfdist.step.runner import StepRunner
from tfdist.sync.local_sgd import LocalSGD
from tfdist.sync.policies.packing import InFlight, pack, pack_weighted, resolved, unpack
from tfdist.sync.policies.periodic import PeriodicAveraging


class StreamingRounds(PeriodicAveraging):
    """A policy that divides the weights into fragments, and all-reduces them in turn.

    Each all-reduce runs in the background. Its result is applied when the next fragment is due.
    """

    def __init__(self, sync: LocalSGD, runner: StepRunner) -> None:
        super().__init__(sync, runner)
        self._slices: list[slice] = []
        self._in_flight: InFlight | None = None
        self._turns = 0
        self._has_diverged = False
        # The counts of steps and samples when each fragment was last sent.
        self._sent_at: list[tuple[int, int]] = []

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        super().on_fit_begin(arguments)
        self._in_flight = None

    def _period(self, model: keras.Model) -> int:
        count = min(self._sync.fragments, len(model.trainable_weights)) if model.built else 0
        if count and self._sync.every_steps % count == 0:
            return self._sync.every_steps // count
        return 1

    def _after_steps(self) -> None:
        while self._turns < count_fragment_syncs(
            self.steps, self._sync.every_steps, len(self._slices)
        ):
            self._send(self._turns % len(self._slices))
            self._turns += 1
        self._check_ranks(self._sync.every_steps)

    def _end_round(self) -> None:
        for index in range(len(self._slices)):
            self._send(index)
        self._receive()
        self._has_diverged = self._runner.recovery.needs_repair()
        super()._end_round()
        self._reset_turns()

    def _deltas(self, share: float) -> list[tf.Tensor]:
        """Returns the weight changes that the fragments have not sent; normally an empty list.

        Changes remain only if the job needs repair, as after a lost rank. Some ranks may then have
        applied one more fragment than other ranks, so all first take rank 0's initial weights and
        outer optimizer state.
        """
        if not self._has_diverged:
            return []
        self._start = [
            tf.constant(self._group.broadcast_array(np.asarray(value.numpy())))
            for value in self._start
        ]
        for slot in self.variables():
            slot.assign(self._group.broadcast_array(np.asarray(slot.numpy())))
        return super()._deltas(share)

    def _apply(self, totals: list[tf.Tensor]) -> None:
        if self._has_diverged:
            super()._apply(totals)

    def state_dict(self, model: keras.Model) -> dict[str, np.ndarray]:
        saved = {
            **super().state_dict(model),
            "before": self._peers.all_gather_stacked(np.array(self._sent_at)),
            "turns": np.array(self._turns),
        }
        if self._in_flight is not None:
            weights = self._peers.all_gather_stacked(self._in_flight.weights)
            saved |= {
                "sent": np.array(self._in_flight.fragment),
                "sums": self._in_flight.total.result(),
                "weights": weights,
            }
        return saved

    def _restore(self, model: keras.Model, saved: Mapping[str, np.ndarray]) -> None:
        super()._restore(model, saved)
        if not self.steps:
            return
        self._turns = int(saved["turns"])
        rank = self._peers.rank
        self._sent_at = [(int(steps), int(samples)) for steps, samples in saved["before"][rank]]
        if "sums" in saved:
            self._in_flight = InFlight(
                resolved(saved["sums"]), saved["weights"][rank], int(saved["sent"])
            )
        # Stages with another cut sent it; the fragment's next turn includes these changes.
        elif "sent" in saved:
            self._sent_at[int(saved["sent"])] = 0, 0

    def join(self, model: keras.Model) -> None:
        self._slices = plan_fragments(
            [weight.shape.num_elements() for weight in model.trainable_weights],
            self._sync.fragments,
        )
        super().join(model)

    def _begin_round(self, model: keras.Model) -> None:
        super()._begin_round(model)
        self._reset_turns()

    def _reset_turns(self) -> None:
        self._sent_at = [(0, 0)] * len(self._slices)
        self._turns = 0

    def _fragments(self) -> list[slice]:
        return self._slices

    def _send(self, index: int) -> None:
        """Applies the fragment in flight, and starts the all-reduce of fragment `index`.

        Nothing is sent if no step has run since that fragment was last sent.
        """
        self._drain()
        self._receive()
        steps, samples = self._sent_at[index]
        now = (self.steps, self.samples)
        if steps == now[0]:
            return
        part = self._slices[index]
        weight = now[1] - samples
        weights = pack([first_copy(variable) for variable in self._held[part]])
        packed = pack_weighted([pack(self._start[part]) - weights], weight).numpy()
        self._sent_at[index] = now
        self.exchanges += 1
        self._in_flight = InFlight(self._begin_exchange(packed, index), weights.numpy(), index)

    def _receive(self) -> None:
        """Applies the fragment in flight, keeping this rank's changes since it was sent."""
        if self._in_flight is None:
            return
        start_s = time.perf_counter()
        future, sent, index = self._in_flight
        self._in_flight = None
        total = future.result()
        self.exchange_s += time.perf_counter() - start_s
        if self._group.is_cut_off:  # the end of the round sends these changes again
            return
        part = self._slices[index]
        mean = total[:-1] / max(total[-1], 1)
        deltas = unpack(tf.constant(mean), self._start[part])
        before = unpack(tf.constant(sent), self._start[part])
        self._start[part] = self._outer_step(index, deltas)
        for variable, weight, value in zip(
            self._held[part], before, self._start[part], strict=True
        ):
            assign(variable, value + (first_copy(variable) - weight))
