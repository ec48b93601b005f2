"""Clients that train alone on data of their own."""

from __future__ import annotations

import functools
import itertools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.variables import first_copy, more_optimizers
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import empty_like
from tfdist.data.datasets.chain import any_rows
from tfdist.data.datasets.global_input import in_order
from tfdist.data.datasets.iterator import Elements
from tfdist.data.datasets.per_rank import warn_of_same_data
from tfdist.integration.variables import MirroredVariable
from tfdist.plans.clients import deal_clients, draw_clients
from tfdist.state.store import assign
from tfdist.step.runner import StepRunner
from tfdist.sync.federated_averaging import FederatedAveraging
from tfdist.sync.policies.base import LocalStepPolicy, statistics_of
from tfdist.sync.policies.outer_optimizer import Outer, slots_of, without_strategy
from tfdist.sync.policies.periodic import PeriodicAveraging


class FederatedRounds(PeriodicAveraging):
    """Lets one client after the other begin with the weights of the round; see `FederatedAveraging`."""

    has_client_data = True
    begin_steps = LocalStepPolicy.begin_steps

    def __init__(self, sync: FederatedAveraging, runner: StepRunner, *, compresses: bool) -> None:
        super().__init__(sync, runner, compresses=compresses)
        self._round = self._rows = 0
        self._is_in_round, self._is_apart = False, True
        self._has_own_data = sync.clients is None and runner.group.size > 1
        self._input: Any = None
        self._left: list[int] = []
        """After how many steps of the round each client ends that has not."""
        self._sums: list[Any] = []
        self._fresh = weakref.WeakKeyDictionary[Any, list[Any]]()
        self._anchors: dict[int, Any] = {}

    def client_data(self, dataset: tf.data.Dataset) -> _ClientInput:
        """What this rank trains on in place of what `fit` was given."""
        if self._has_own_data:
            warn_of_same_data(dataset, self._group, reason="FederatedAveraging")
        self._input = _ClientInput(self._sync, dataset, self._group, lambda: self._round)
        return self._input

    def on_fit_begin(self, arguments: dict[str, Any]) -> None:
        super().on_fit_begin(arguments)
        if self._has_own_data and not KERAS_3:
            raise ValueError(
                f"Ranks with data of their own need Keras 3, or `clients`. Received: FederatedAveraging, Keras {keras.__version__}."
            )
        if arguments.get("validation_split") and self._has_own_data:
            raise ValueError(
                "Clients are validated together, so all ranks must have the same rows for it: give `validation_data` in place of "
                f"`validation_split`. Received: validation_split={arguments['validation_split']}."
            )
        if arguments.get("steps_per_epoch") is not None:
            raise ValueError(
                "An epoch is a round, in which each client goes through its rows: leave out `steps_per_epoch`. Received: "
                f"steps_per_epoch={arguments['steps_per_epoch']}."
            )
        if self._sync.clients is None:
            return
        if arguments.get("x") is not None:
            raise ValueError(
                "`fit` trains on the data of `clients`, and takes none itself: model.fit(epochs=...). Received: x and "
                f"{len(self._sync.clients)} clients."
            )
        arguments |= {"x": self._sync.clients[0], "shuffle": False}

    def on_fit_end(self, model: Any, *, completed: bool) -> None:
        self._is_in_round = False
        super().on_fit_end(model, completed=completed)

    def end_epoch(self) -> None:
        self._is_in_round = False
        super().end_epoch()

    def synchronize(self) -> None:
        if self._is_in_round:
            raise ValueError(
                "Within a round, each client has weights of its own: call `evaluate` and `predict` where an epoch ends. Received: "
                f"a call in round {self._round + 1}."
            )
        super().synchronize()

    def record_written(self, variables: list[Any]) -> None:
        super().record_written(variables)
        begun = {id(weight) for weight in self._weights}
        others = [each.name for each in variables if isinstance(each, MirroredVariable) and id(each) not in begun]
        if others:
            raise ValueError(
                "Clients begin with the weights of all, but a `train_step` that writes frozen weights would hand its own from "
                f"client to client. Received: {', '.join(others)}."
            )

    def begin_epoch(self, model: Any) -> int:
        if not (model.built and model.trainable_weights):
            raise ValueError(f"Clients begin with the weights of the model: build it before `fit`. Received: built={model.built}.")
        if more_optimizers(model):
            raise ValueError(
                "An optimizer begins anew with each client, and this model has several: FederatedAveraging takes the one that it "
                f"was compiled with. Received: {len(more_optimizers(model)) + 1} optimizers."
            )
        self._runner.initial_values.broadcast_new()
        self._begin(model)
        self._is_in_round = True
        steps = [self._input.steps[client] for client in self._input.clients()] or [1]
        self._left = list(itertools.accumulate(steps))
        self._sums, self._rows = [tf.zeros_like(start) for start in self._start], 0
        return sum(steps)

    def end_steps(self) -> None:
        LocalStepPolicy.end_steps(self)
        if self._left and self.steps == self._left[0]:
            self._left.pop(0)
            rows, self._rows = self.rows - self._rows, self.rows
            if rows:
                self._sums = [total + change for total, change in zip(self._sums, super()._changes(rows), strict=True)]
            self._begin_anew()

    def _exchange_all(self) -> None:
        self.end_steps()  # if a callback has ended the epoch
        self._taken.assign([self.steps, self._rows])
        super()._exchange_all()
        self._round += 1

    def exchange(self, gradients: list[Any], variables: list[Any], rows: Any) -> list[Any]:
        if not self._sync.proximal:
            return gradients
        pulls = [self._sync.proximal * (first_copy(variable) - self._anchors[id(variable)]) for variable in variables]
        return [tf.convert_to_tensor(gradient) + pull for gradient, pull in zip(gradients, pulls, strict=True)]

    def state_dict(self, model: Any) -> dict[str, np.ndarray]:
        return {**super().state_dict(model), "rounds": np.array(self._round)}

    def _restore(self, model: Any, saved: Mapping[str, np.ndarray]) -> None:
        super()._restore(model, saved)
        self._round = int(saved["rounds"])

    def _begin(self, model: Any) -> None:
        super()._begin(model)
        trained = self._weights
        self._weights = [*trained, *statistics_of(model)]
        self._start = [tf.identity(first_copy(weight)) for weight in self._weights]
        if model.optimizer not in self._fresh:
            slots = Outer(model.optimizer, self._start[: len(trained)]).slots()
            self._fresh[model.optimizer] = [tf.identity(slot) for slot in slots]
        if self._sync.proximal:
            for weight, value in zip(trained, self._start, strict=False):
                if id(weight) not in self._anchors:
                    self._anchors[id(weight)] = without_strategy(functools.partial(tf.Variable, value, trainable=False))
                self._anchors[id(weight)].assign(value)

    def _begin_anew(self) -> None:
        for weight, value in zip(self._weights, self._start, strict=True):
            assign(weight, value)
        for slot, value in zip(slots_of(self._model.optimizer), self._fresh[self._model.optimizer], strict=True):
            assign(slot, value)

    def _purpose(self) -> str:
        return f"end round {self._round + 1}"

    def _changes(self, share: float) -> list[Any]:
        return [share / max(self._rows, 1) * total for total in self._sums]

    def _apply(self, sums: list[Any]) -> None:
        if self._left:  # who has not finished is left out
            self._begin_anew()
        super()._apply(sums)


class _ClientInput:
    """The batches of the clients that this rank has in a round, one client after the other; the counterpart of `GlobalInput`.

    They are those of `given`, this rank's own data, unless clients are simulated.
    """

    elements: Elements = "whole batches"
    is_per_rank = True
    padding = ()

    def __init__(
        self, sync: FederatedAveraging, given: tf.data.Dataset, group: ProcessGroup, round_number: Callable[[], int]
    ) -> None:
        self._sync, self._group, self._round = sync, group, round_number
        self._is_simulated = sync.clients is not None
        self._clients: Sequence[Any] = sync.clients if sync.clients is not None else [given]
        self._spec = tf.nest.map_structure(any_rows, given.element_spec)

    def skip(self, steps: int) -> _ClientInput:
        """The same: a round is done whole."""
        return self

    @functools.cached_property
    def steps(self) -> list[int]:
        """How many each client takes in a round; only of those that this process has data of."""
        found = [self._sync.local_epochs * _count_batches(dataset) for dataset in self._clients]
        if not all(found):
            raise ValueError(f"Each client must have rows. Received: none for client {found.index(0)} on rank {self._group.rank}.")
        return found

    def clients(self) -> list[int]:
        """Those that this rank has in this round, by their places among those that it has data of."""
        count = len(self._clients) if self._is_simulated else self._group.size
        drawn = draw_clients(count, self._sync.fraction, self._sync.seed, self._round())
        if self._is_simulated:
            return deal_clients({client: self.steps[client] for client in drawn}, self._group.size)[self._group.rank]
        return [0] if self._group.rank in drawn else []

    @property
    def dataset(self) -> tf.data.Dataset:
        """What this rank reads in this round: a batch without rows if it has no client."""
        of_clients = [self._clients[client].repeat(self._sync.local_epochs) for client in self.clients()]
        nothing = tf.nest.map_structure(empty_like, self._spec)
        variants = map(tf.data.experimental.to_variant, of_clients or [tf.data.Dataset.from_tensors(nothing)])
        # With a number of rows that is not known, so that no step is traced for a client's last batch.
        parts = [tf.data.experimental.from_variant(variant, self._spec) for variant in variants]
        return in_order(functools.reduce(tf.data.Dataset.concatenate, parts))

    @property
    def num_batches(self) -> Any:
        """Not known beforehand, since each round has other clients."""
        return tf.constant(tf.data.UNKNOWN_CARDINALITY, tf.int64)

    def batch_like(self, *, may_read: bool) -> Any:
        return self._spec


def _count_batches(dataset: tf.data.Dataset) -> int:
    count = int(dataset.cardinality())
    if count == tf.data.INFINITE_CARDINALITY:
        raise ValueError("A client goes through its rows, so they must end. Received: a dataset that is repeated for ever.")
    return count if count >= 0 else int(dataset.reduce(0, lambda before, *batch: before + 1))
