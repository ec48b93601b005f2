"""Ranks that train alone for some steps, and then go on from one model."""

import weakref
from collections.abc import Mapping
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.variables import first_copy, optimizers_of, unwrap
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.compatibility import check_compatible, Feature
from tfdist.integration.optimizers.gradient_hook import trace_again
from tfdist.state.placement import PER_RANK, placement_of, REPLICATED, set_placement
from tfdist.state.store import assign
from tfdist.state.training_state import training_variables
from tfdist.step.features import optimizer_features
from tfdist.step.runner import StepRunner
from tfdist.sync.local_sgd import LocalSGD
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.outer_optimizer import Outer, slots_of
from tfdist.sync.policies.packing import pack_by_rows, unpack


class PeriodicAveraging(LocalStepPolicy):
    """Counts the steps of a round, and ends it; see `LocalSGD`. Ranks that are `inside` one group exchange in every step."""

    has_local_state = True

    def __init__(self, sync: Any, runner: StepRunner, *, compresses: bool = False, inside: Subgroup | None = None) -> None:
        super().__init__(sync, runner)
        self._inside = inside
        self._kept = ReducerState() if compresses else None
        self._outers = weakref.WeakKeyDictionary[Any, list[Outer]]()
        self._weights: list[Any] = []
        self._start: list[Any] = []
        self._is_apart = self._was_apart = self._has_own_slots = False

    @property
    def pending_steps(self) -> int | None:
        return self.steps if self._is_stepping and self._is_apart else None

    def is_local_step(self, call: Call | None) -> bool:
        if not super().is_local_step(call):
            return False
        self._was_apart = self._is_apart
        return self._is_apart

    def exchange(self, gradients: list[Any], variables: list[Any], rows: Any) -> list[Any]:
        if self._inside is None:
            return gradients
        number = self._runner.context.step.num_reductions if self._runner.context.step else 0
        total = self._inside.all_reduce(pack_by_rows(gradients, rows), f"tfdist.inside.{number}")
        return unpack(total[:-1] / tf.maximum(total[-1], 1), gradients)

    def _settle(self) -> None:
        if self._has_own_slots:
            weights = {id(unwrap(weight)) for weight in self._model.weights}
            slots = [each for each in training_variables(self._model) if id(each) not in weights]
            set_placement([slot for slot in slots if placement_of(slot) is PER_RANK], REPLICATED)
            self._runner.initial_values.broadcast(slots)
            self._has_own_slots = False

    def begin_steps(self, model: Any) -> None:
        super().begin_steps(model)
        optimizers = optimizers_of(model) if self._sync.start_step else ()
        steps_together = max((int(tf.convert_to_tensor(optimizer.iterations)) for optimizer in optimizers), default=0)
        self._is_apart = bool(model.built and model.trainable_weights) and steps_together >= self._sync.start_step
        if self._is_apart and not self.steps:
            self._runner.initial_values.broadcast_new()
            self._begin(model)
        if not self._is_apart:  # a checkpoint may have been written in the middle of a round
            self.synchronize()
            self._settle()
        if self._is_apart != self._was_apart and model.train_function is not None:
            trace_again(model)
            self._runner.recovery.wrap_steps(model)

    def end_steps(self) -> None:
        super().end_steps()
        if self.steps:
            set_placement(self._weights, PER_RANK)
            self._after_steps()

    def _after_steps(self) -> None:
        if self.steps >= self._sync.every_steps:
            self.synchronize()

    def _exchange_all(self) -> None:
        set_placement(self._weights, REPLICATED)  # who was behind when a rank was lost gets those of the others
        super()._exchange_all()

    def state_dict(self, model: Any) -> dict[str, np.ndarray]:
        slots = {f"outer{i}": slot.numpy() for i, slot in enumerate(self.variables())}
        start = {f"round{i}": value.numpy() for i, value in enumerate(self._start if self.steps else [])}
        return {**super().state_dict(model), **start, **slots}

    def _restore(self, model: Any, saved: Mapping[str, np.ndarray]) -> None:
        super()._restore(model, saved)
        self._begin(model)
        if self.steps:
            self._start = [tf.constant(saved[f"round{i}"]) for i in range(len(self._weights))]
            set_placement(self._weights, PER_RANK)
        for index, slot in enumerate(self.variables()):
            slot.assign(saved.get(f"outer{index}", slot))

    def _way(self) -> str:
        outer = self._sync.outer_optimizer
        fragments = getattr(self._sync, "fragments", 1)
        parts = f" of {fragments} fragments" if fragments > 1 else ""
        return f"{super()._way()}{parts}" + (f" with {type(outer).__name__}" if outer is not None else "")

    def join(self, model: Any) -> None:
        """Makes, on a rank that joins the others, what it will hear of them."""
        self._begin(model)

    def variables(self) -> list[Any]:
        """What the outer optimizer keeps, the same on all ranks."""
        outers = self._outers.get(self._model, []) if self._model is not None else []
        return [slot for outer in outers for slot in outer.slots()]

    def _own_slots(self, model: Any) -> None:
        for optimizer in optimizers_of(model):
            check_compatible({Feature.LOCAL_WEIGHTS: type(self._sync).__name__}, optimizer_features(optimizer))
            set_placement([slot for slot in slots_of(optimizer) if placement_of(slot) is REPLICATED], PER_RANK)
        self._has_own_slots = True

    def _begin(self, model: Any) -> None:
        """Keeps what the round begins with."""
        if isinstance(self._sync, LocalSGD) and self._sync.every_steps // self._sync.fragments % model.steps_per_execution:
            raise ValueError(
                "Ranks exchange between steps that Keras runs at once: `steps_per_execution` must divide `every_steps`, and with "
                f"`fragments` each part of it. Received: {model.steps_per_execution} steps at once, {self._sync.get_config()}."
            )
        self._model = model
        self._weights = [unwrap(weight) for weight in model.trainable_weights]
        self._start = [tf.identity(first_copy(weight)) for weight in self._weights]
        self._own_slots(model)
        outers, parts = self._outers.get(model, []), self._parts()
        is_same = len(outers) == len(parts) and all(o.fits(self._start[p]) for o, p in zip(outers, parts, strict=True))
        if self._sync.outer_optimizer is not None and not is_same:  # some layers may have been frozen
            self._outers[model] = [Outer(self._sync.outer_optimizer, self._start[part]) for part in parts]

    def _parts(self) -> list[slice]:
        """Which weights each outer optimizer has."""
        return [slice(0, len(self._model.trainable_weights))]

    def _changes(self, share: float) -> list[Any]:
        return [share * (start - first_copy(weight)) for start, weight in zip(self._start, self._weights, strict=True)]

    def _apply(self, sums: list[Any]) -> None:
        new = [start - change for start, change in zip(self._start, sums, strict=True)]
        for index, part in enumerate(self._parts()):
            new[part] = self._go_on(index, sums[part])
        for weight, value in zip(self._weights, new, strict=True):
            assign(weight, value)
        self._start = new

    def _go_on(self, index: int, changes: list[Any]) -> list[Any]:
        """What all ranks have after some weights have changed by so much."""
        start = self._start[self._parts()[index]]
        if self._model in self._outers:
            return self._outers[self._model][index].step(start, changes)
        return [value - change for value, change in zip(start, changes, strict=True)]

    def _variables(self) -> list[Any]:
        return [*self._weights, *self._statistics(), *self.variables()]
