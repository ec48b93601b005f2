"""The sync policy of `FederatedAveraging`."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import math
import weakref
from collections.abc import Mapping

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.variables import extra_optimizers, first_copy, internal, unwrap
from tfdist.comm.tensors import host_variable
from tfdist.compatibility import Feature
from tfdist.data.analysis.chain import without_read_ahead
from tfdist.data.datasets.per_rank import check_own_batch, check_own_data
from tfdist.data.randomness.iteration_count import first_unshuffled
from tfdist.errors import InvalidArgumentError, UnsupportedError, UnsupportedStepError
from tfdist.integration.fit.loop import running_fit
from tfdist.integration.optimizers.gradient_hook import retrace_train_step
from tfdist.integration.variables import MirroredVariable
from tfdist.state.store import assign, Snapshot
from tfdist.state.training_state import training_variables
from tfdist.step.runner import StepRunner
from tfdist.sync.federated_averaging import FederatedAveraging
from tfdist.sync.policies.averaging import (
    optimizer_state,
    OuterOptimizer,
    restored,
    WeightAveraging,
    without_strategy,
)
from tfdist.sync.policies.base import statistics_of
from tfdist.sync.policies.clients import ClientInput
from tfdist.sync.policies.server_ema import check_ema, update_ema

_log = logging.getLogger(__name__)


class FederatedRounds(WeightAveraging):
    """Trains this rank's clients one after the other, each from the round's initial weights."""

    has_client_data = True
    # Whether a checkpoint within a round resumes at its start, since ranks had other clients.
    repeats_round = True
    _sync: FederatedAveraging
    _input: ClientInput

    def __init__(self, sync: FederatedAveraging, runner: StepRunner) -> None:
        super().__init__(sync, runner)
        self._rounds = host_variable(0, tf.int64)
        self._finished_samples = 0
        self._is_in_round = False
        # This rank's clients, while it can take over those of a lost rank.
        self._taken: list[int] | None = None
        self._first_world = self._group.global_world
        # Reading `clients` would create them too early.
        ranks_are_clients = bool(sync.features[Feature.RANK_CLIENTS])
        self._has_own_data = ranks_are_clients and not self._group.global_world.is_alone
        # The step of the round at which each unfinished client ends.
        self._client_ends: list[int] = []
        self._client_state: Snapshot = []  # while resuming or retraining
        self._totals: list[tf.Tensor] = []
        # The moving averages of `use_ema` when the round began; empty if the optimizer was not
        # built.
        self._averages: list[tf.Tensor] = []
        self._initial_slots: weakref.WeakKeyDictionary[
            keras.optimizers.Optimizer, list[tf.Tensor]
        ] = weakref.WeakKeyDictionary()
        self._anchors: dict[int, tf.Variable] = {}

    @property
    def _round(self) -> int:
        return int(self._rounds.numpy())

    @property
    def pending_steps(self) -> int | None:
        return self.steps if self._is_stepping or self.steps else None

    def variables(self) -> list[tf.Variable]:
        return [*super().variables(), self._rounds]

    def client_data(self, dataset: tf.data.Dataset) -> ClientInput:
        if self._has_own_data:
            if self._runner.options.checks_input and not self._group.is_joining:
                self._check_own_data(dataset)
            if self._group.is_joining:
                _log.warning(
                    "This worker joins as a new client. It has no rank yet: do not choose its "
                    "data by `strategy.rank`."
                )
        # Simulated clients continue their shuffles in the next `fit`.
        if self._sync.clients is None or not hasattr(self, "_input"):
            self._input = ClientInput(self._sync, dataset, lambda: self._round)
        self._share_clients()
        return self._input

    def _check_own_data(self, dataset: tf.data.Dataset) -> None:
        if check_own_data(dataset, self._group, "FederatedAveraging"):
            first = None
            with contextlib.suppress(StopIteration):  # a client may have no data
                first = first_unshuffled(without_read_ahead(dataset))
            check_own_batch(first, self._group, "FederatedAveraging")

    def _share_clients(self) -> None:
        """Records this rank's index and the number of ranks, which divide the next round's clients.

        This is called at points where all ranks agree on who is in the job. A joining worker takes
        part from its second round on.
        """
        self._input.rank = None if self._group.is_joining else self._peers.rank
        self._input.size = self._peers.size

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        super().on_fit_begin(arguments)
        self.repeats_round = True
        self._client_state = []
        if self._has_own_data and not KERAS_3:
            raise UnsupportedError(
                "FederatedAveraging without `clients` needs Keras 3.", keras=keras.__version__
            )
        split = arguments.get("validation_split")
        if split and self._has_own_data:
            raise InvalidArgumentError(
                "All ranks must validate the same samples: use `validation_data`.",
                validation_split=split,
            )
        steps = arguments.get("steps_per_epoch")
        if steps is not None:
            raise InvalidArgumentError(
                "Each client reads all its samples: omit `steps_per_epoch`.", steps_per_epoch=steps
            )
        if self._sync.clients is None:
            return
        if arguments.get("x") is not None:
            message = (
                "`fit` trains on the data of `clients`: call model.fit(epochs=...) without data."
            )
            raise InvalidArgumentError(
                message, x=type(arguments["x"]).__name__, clients=len(self._sync.clients)
            )
        arguments |= {"x": self._sync.clients[0], "shuffle": False}

    def _period(self, model: keras.Model) -> int:
        clients = self._sync.clients or ()
        lengths = [max(int(client.cardinality()), 1) for client in clients]
        return self._sync.local_epochs * math.gcd(*lengths)

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        self._is_in_round = False
        self._taken = None
        super().on_fit_end(model, completed=completed)

    def end_epoch(self) -> None:
        self._is_in_round = False
        self._input.end_reading(running_fit().epochs.iterator._iterator)
        super().end_epoch()

    def synchronize(self) -> None:
        if self._is_in_round:
            message = (
                "Within a round each client has its own weights: call `evaluate` and `predict` "
                "at the end of an epoch."
            )
            raise UnsupportedError(message, round=self._round + 1)
        super().synchronize()

    def record_written(self, variables: list[tf.Variable]) -> None:
        super().record_written(variables)
        averaged = {id(weight) for weight in (*self._weights, *self._moving_averages())}
        others = [
            variable.name
            for variable in variables
            if isinstance(variable, MirroredVariable) and id(variable) not in averaged
        ]
        if others:
            raise UnsupportedStepError(
                "`train_step` must not write frozen weights: they would leak between clients.",
                written=others,
            )

    def begin_epoch(self, model: keras.Model) -> int:
        if not (model.built and model.trainable_weights):
            raise UnsupportedError(
                "Clients start from the model's weights: build it before `fit`.", built=model.built
            )
        others = extra_optimizers(model)
        if others:
            raise UnsupportedError(
                "FederatedAveraging resets only the compiled optimizer: use no other.",
                optimizers=len(others) + 1,
            )
        check_ema(model.optimizer)
        self._runner.initial_values.broadcast_new()
        self._begin_round(model)
        self._is_in_round = True
        self._group.record_fingerprint(tf.constant(0, tf.int64))  # ranks have no batch in common
        if self._runner.recovery.has_just_joined:  # it has traced a synchronous step
            retrace_train_step(model)
        self._taken = [] if self._sync.clients else None
        self._begin_clients(self._input.clients())
        self._totals = [tf.zeros_like(start) for start in self._start]
        self._finished_samples = 0
        return self._client_ends[-1]

    def _begin_clients(self, clients: list[int]) -> None:
        self._input.begin_reading(clients)
        # A rank without clients takes one step on an empty batch.
        lengths = [self._input.steps[client] for client in clients] or [1]
        self._client_ends = [self.steps + end for end in itertools.accumulate(lengths)]
        if self._taken is not None:
            self._taken += clients

    def _retrain_lost_clients(self, taken: list[int]) -> None:
        """Divides the clients of lost ranks among the remaining ranks, and trains this rank's part.

        `taken` lists the clients that this rank has already trained in this round. Callbacks are
        not called for the additional steps.
        """
        # Another loss has undone what earlier retraining had counted.
        self._runner.state.restore(self._client_state)
        is_taken = self._group.all_gather_stacked(
            np.isin(range(len(self._input.steps)), taken).astype(np.int8), self._purpose()
        )
        clients = self._input.clients(without=np.flatnonzero(is_taken.any(0)).tolist())
        if clients:
            self._begin_clients(clients)
            with tf.device("CPU:0"):
                iterator = iter(self._input.batches_of(clients))
            while self._client_ends:
                self.begin_steps(self._model)
                self._model.train_function(iterator)
                self.end_steps()
            self._input.end_reading(iterator)
            self._client_state = self._runner.state.snapshot([*self._statistics(), *self._seeds()])

    def common_steps(self) -> int:
        self._localize_weights()
        return -int(
            self._group.all_reduce_max(-self._client_ends[-1], "count the steps of a round")
        )

    def end_steps(self) -> None:
        super().end_steps()
        if self._client_ends and self.steps == self._client_ends[0]:
            self._drain()
            self._client_ends.pop(0)
            samples = self.samples - self._finished_samples
            self._finished_samples = self.samples
            if samples:
                self._totals = [
                    total + delta
                    for total, delta in zip(self._totals, super()._deltas(samples), strict=True)
                ]
            self._reset_client()

    def _end_round(self) -> None:
        self.end_steps()  # if a callback has ended the epoch
        if self._client_ends:  # an unfinished client is left out
            self._reset_client()
        self._counts.assign([self.steps, self._finished_samples])
        super()._end_round()
        self._rounds.assign_add(1)
        self._client_state = []

    def _reduce_round(self) -> None:
        self._share_clients()
        have_ranks_changed = self._group.global_world is not self._first_world
        if self._taken is not None and have_ranks_changed:
            self._retrain_lost_clients(self._taken)
        # Ranks take different numbers of steps, and a checkpoint has one state for all.
        seeds = self._seeds()
        if seeds:
            states = self._peers.all_gather_stacked(
                np.stack([first_copy(seed).numpy() for seed in seeds]), self._purpose()
            )
            for seed, state in zip(seeds, states.max(0), strict=True):
                assign(seed, state)
        super()._reduce_round()

    def _seeds(self) -> list[tf.Variable]:
        seeds = [
            unwrap(variable)
            for variable in self._model.variables
            if variable.name == "seed_generator_state"
        ]
        return [seed for seed in seeds if self._peers.held(seed) is seed]

    def _round_variables(self) -> list[tf.Variable]:
        return [*super()._round_variables(), *self._moving_averages(), *self._seeds()]

    def _statistics(self) -> list[tf.Variable]:
        averages = set(map(id, self._moving_averages()))
        return [variable for variable in super()._statistics() if id(variable) not in averages]

    def exchange(
        self, gradients: list[tf.Tensor], variables: list[tf.Variable], samples: tf.Tensor | None
    ) -> list[tf.Tensor]:
        if not self._sync.proximal:
            return gradients
        pulls = [
            self._sync.proximal * (first_copy(variable) - self._anchors[id(variable)])
            for variable in variables
        ]
        return [
            tf.convert_to_tensor(gradient) + pull
            for gradient, pull in zip(gradients, pulls, strict=True)
        ]

    def state_dict(self, model: keras.Model) -> dict[str, np.ndarray]:
        saved = {**super().state_dict(model), "rounds": np.array(self._round)}
        gather = self._peers.all_gather_stacked
        if self.steps:
            saved["clients"] = gather(
                np.array([self._input.checksum(), self._finished_samples], np.int64)
            )
            if saved["clients"][:, 1].any():  # some rank has finished a client
                for index, total in enumerate(self._totals):
                    saved[f"total{index}"] = gather(total.numpy())
            saved |= {f"average{i}": average.numpy() for i, average in enumerate(self._averages)}
        return saved

    def _restore(self, model: keras.Model, saved: Mapping[str, np.ndarray]) -> None:
        """Restores the state of the round and of this rank's clients.

        For a checkpoint from the middle of a round, this is called twice. The first call restores
        the round's initial weights, with which callbacks begin the epoch. The second call restores
        the clients' progress.
        """
        self._rounds.assign(int(saved["rounds"]))
        # The next `fit` may read this rank's own data too.
        self._input.fast_forward([] if self._sync.clients else [0])
        if "clients" not in saved:
            super()._restore(model, saved)
            return
        rank = self._peers.rank
        progress = saved["clients"]
        if not self._is_in_round:
            differs = (
                len(progress) != self._peers.size or progress[rank, 0] != self._input.checksum()
            )
            self.repeats_round = bool(self._group.barrier(lambda: "resume a round", int(differs)))
            if self.repeats_round:
                self._client_state = []
            else:
                self._client_state = self._runner.state.snapshot(training_variables(model))

        weights = [*map(unwrap, model.trainable_weights), *statistics_of(model)]
        for index, weight in enumerate(weights):
            held = self._peers.held(weight)
            assign(held, restored(held, saved[f"round{index}"]))

        # With empty counts, no rank's own state is restored.
        super()._restore(model, {**saved, "round": saved["round"][:0]})
        self._averages = [
            restored(own, saved[f"average{i}"])
            for i, own in enumerate(self._averages)
            if f"average{i}" in saved
        ]
        self._reset_client()
        if self._is_in_round and not self.repeats_round:
            self._runner.state.restore(self._client_state)
            self._counts.assign(saved["round"][rank])
            self._client_state = []
            self._finished_samples = int(progress[rank, 1])
            self._client_ends = [end for end in self._client_ends if end > self.steps]
            if self._finished_samples:
                self._totals = [
                    restored(own, saved[f"total{i}"][rank]) for i, own in enumerate(self._totals)
                ]

    def _begin_round(self, model: keras.Model) -> None:
        super()._begin_round(model)
        trained = self._weights
        self._weights = [*trained, *statistics_of(model)]
        self._start = [tf.identity(first_copy(weight)) for weight in self._held]
        self._averages = [
            tf.identity(first_copy(self._peers.held(average)))
            for average in self._moving_averages()
        ]
        if model.optimizer not in self._initial_slots:
            slots = OuterOptimizer(model.optimizer, self._start[: len(trained)]).state()
            self._initial_slots[model.optimizer] = [tf.identity(slot) for slot in slots]
        if self._sync.proximal:
            for weight, value in zip(trained, self._start, strict=False):
                if id(weight) not in self._anchors:
                    anchor = without_strategy(
                        functools.partial(tf.Variable, value, trainable=False)
                    )
                    self._anchors[id(weight)] = internal(anchor)
                self._anchors[id(weight)].assign(value)

    def _reset_client(self) -> None:
        for weight, value in zip(self._held, self._start, strict=True):
            assign(weight, value)
        for slot, value in zip(
            optimizer_state(self._model.optimizer),
            self._initial_slots[self._model.optimizer],
            strict=True,
        ):
            if value.shape.num_elements():  # else it is of another stage
                assign(slot, value)
        for average, value in zip(self._moving_averages(), self._averages, strict=False):
            assign(self._peers.held(average), value)

    def _purpose(self) -> str:
        return f"end round {self._round + 1}"

    def _deltas(self, share: float) -> list[tf.Tensor]:
        return [share / max(self._finished_samples, 1) * total for total in self._totals]

    def _apply(self, totals: list[tf.Tensor]) -> None:
        super()._apply(totals)
        update_ema(self._model, self._peers)
