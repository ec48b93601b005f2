"""Weight averaging, which local SGD and federated averaging share."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import TypeVar

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import build
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import (
    first_copy,
    internal,
    optimizer_variables,
    optimizers_of,
    unwrap,
)
from tfdist.compatibility import check_compatible, Feature
from tfdist.errors import UnsupportedError
from tfdist.state.placement import (
    Owned,
    PARTIAL,
    PER_RANK,
    Placement,
    placement_of,
    REPLICATED,
    set_placement,
)
from tfdist.state.store import assign
from tfdist.state.training_state import training_variables
from tfdist.step.features import optimizer_features
from tfdist.step.runner import StepRunner
from tfdist.sync import FederatedAveraging, LocalSGD
from tfdist.sync.policies.base import LocalStepPolicy

_Result = TypeVar("_Result")


class WeightAveraging(LocalStepPolicy):
    """A policy that ends a round by applying the mean change of the weights.

    The change is applied to the round's initial weights, directly or through an outer optimizer.
    """

    has_local_state = True
    _sync: LocalSGD | FederatedAveraging

    def __init__(self, sync: LocalSGD | FederatedAveraging, runner: StepRunner) -> None:
        super().__init__(sync, runner)
        if self._group.ranks_per_model > 1 and Feature.GLOBAL_CLIPPING in optimizer_features(
            sync.outer_optimizer
        ):
            message = (
                "Each stage has an outer optimizer of its own, which cannot clip by the global "
                "norm: use `clipnorm`."
            )
            raise UnsupportedError(message, outer_optimizer=type(sync.outer_optimizer).__name__)
        self._outers: weakref.WeakKeyDictionary[keras.Model, list[OuterOptimizer]] = (
            weakref.WeakKeyDictionary()
        )
        self._weights: list[tf.Variable] = []
        self._start: list[tf.Tensor] = []
        self._has_local_slots = False

    @property
    def _held(self) -> list[tf.Variable]:
        return list(map(self._peers.held, self._weights))

    def join(self, model: keras.Model) -> None:
        self._model = model
        weights = [
            first_copy(self._peers.held(unwrap(weight))) for weight in model.trainable_weights
        ]
        outers = self._outers.get(model, [])
        parts = self._fragments()
        is_same = len(outers) == len(parts) and all(
            o.fits(weights[p]) for o, p in zip(outers, parts, strict=True)
        )
        # Some layers may have been frozen.
        if self._sync.outer_optimizer is not None and weights and not is_same:
            self._outers[model] = [
                OuterOptimizer(self._sync.outer_optimizer, [*map(tf.identity, weights[p])])
                for p in parts
            ]

    @contextlib.contextmanager
    def sharing_state(self) -> Iterator[None]:
        slots = [slot for slot in self._slots() if placement_of(slot) is PER_RANK]
        set_placement(slots, REPLICATED)
        try:
            yield
        finally:
            set_placement(slots, PER_RANK)

    def variables(self) -> list[tf.Variable]:
        return self._outer_state()

    def _outer_state(self) -> list[tf.Variable]:
        outers = self._outers.get(self._model, []) if self._model is not None else []
        return [slot for outer in outers for slot in outer.state()]

    def _begin_round(self, model: keras.Model) -> None:
        self.join(model)
        self._weights = [unwrap(weight) for weight in model.trainable_weights]
        self._start = [tf.identity(first_copy(weight)) for weight in self._held]
        for optimizer in optimizers_of(model):
            features = {
                **optimizer_features(optimizer),
                Feature.LOCAL_WEIGHTS: type(self._sync).__name__,
            }
            if not any(placement_of(slot) is PARTIAL for slot in optimizer_state(optimizer)):
                # If all layers are below `dense_below`, DGC is plain momentum SGD.
                features[Feature.DGC] = None
            check_compatible(features)
        self._localize_slots()

    def _slots(self) -> list[tf.Variable]:
        """Returns the optimizer variables that are not averaged at the end of a round."""
        averaged = set(map(id, self._moving_averages()))
        slots = []
        for optimizer in optimizers_of(self._model):
            slots.extend(optimizer_state(optimizer))
            slots.extend(_loss_scale_state(optimizer))
        return [slot for slot in slots if id(slot) not in averaged]

    def _moving_averages(self) -> list[tf.Variable]:
        """Returns the moving averages of `use_ema`.

        They are linear in the weights, so their mean is the moving average of the mean weights.
        """
        averages: list[tf.Variable] = []
        for optimizer in optimizers_of(self._model):
            for inner in nested(optimizer):
                averages.extend(vars(inner).get("_model_variables_moving_average", ()))
        return [unwrap(average) for average in averages if average is not None]

    def _statistics(self) -> list[tf.Variable]:
        variables = [*super()._statistics(), *self._moving_averages()]
        return list({id(variable): variable for variable in variables}.values())

    def _localize_slots(self) -> None:
        for slot in self._slots():
            placement = placement_of(slot)
            if isinstance(placement, Owned):
                placement.mark_per_host()
            elif placement is REPLICATED:
                set_placement([slot], PER_RANK)
        self._has_local_slots = True

    def _localize_weights(self) -> None:
        """Marks the weights and the optimizer state as differing between ranks.

        This happens after a round's first step, since that step may build the optimizer.
        """
        if self.steps == 1 or placement_of(self._weights[0]).key != PER_RANK.key:
            self._place_weights(PER_RANK)
            self._localize_slots()

    def _place_weights(self, placement: Placement) -> None:
        """Sets the placement of the weights, except those that only one pipeline stage holds."""
        weights = [*self._weights, *self._moving_averages()]
        set_placement(
            [weight for weight in weights if not isinstance(placement_of(weight), Owned)], placement
        )

    def _fragments(self) -> list[slice]:
        """Returns the slice of the trainable weights that each outer optimizer updates."""
        return [slice(0, len(self._model.trainable_weights))]

    def _end_round(self) -> None:
        # A rank that is behind after a failure receives those of the others.
        self._place_weights(REPLICATED)
        super()._end_round()

    def _deltas(self, share: float) -> list[tf.Tensor]:
        return [
            share * (start - first_copy(weight))
            for start, weight in zip(self._start, self._held, strict=True)
        ]

    def _apply(self, totals: list[tf.Tensor]) -> None:
        new = [start - delta for start, delta in zip(self._start, totals, strict=True)]
        for index, part in enumerate(self._fragments()):
            new[part] = self._outer_step(index, totals[part])
        for weight, value in zip(self._held, new, strict=True):
            assign(weight, value)
        self._start = new

    def _outer_step(self, fragment: int, deltas: list[tf.Tensor]) -> list[tf.Tensor]:
        part = self._fragments()[fragment]
        start = self._start[part]
        deltas = self._peers.tie(self._weights[part], deltas)
        if self._model in self._outers:
            return self._outers[self._model][fragment].step(start, deltas)
        return [value - delta for value, delta in zip(start, deltas, strict=True)]

    def _round_variables(self) -> list[tf.Variable]:
        return [*self._weights, *self._statistics(), *self.variables()]

    def _replicate_optimizer_state(self) -> None:
        if not self._has_local_slots:
            return

        weights = {id(unwrap(weight)) for weight in self._model.weights}
        slots = [slot for slot in training_variables(self._model) if id(slot) not in weights]
        set_placement([slot for slot in slots if placement_of(slot) is PER_RANK], REPLICATED)
        self._runner.initial_values.broadcast(slots)

        for slot in slots:
            placement = placement_of(slot)
            if isinstance(placement, Owned):
                placement.equalize_hosts(slot, self._group)
        self._has_local_slots = False

    def state_dict(self, model: keras.Model) -> dict[str, np.ndarray]:
        slots = {f"outer{i}": slot.numpy() for i, slot in enumerate(self._outer_state())}
        start = {}
        if self.steps:
            start = {f"round{i}": value.numpy() for i, value in enumerate(self._start)}
        return {**super().state_dict(model), **start, **slots}

    def _restore(self, model: keras.Model, saved: Mapping[str, np.ndarray]) -> None:
        super()._restore(model, saved)
        self._begin_round(model)
        if self.steps:
            self._start = [restored(own, saved[f"round{i}"]) for i, own in enumerate(self._start)]
            self._localize_weights()
        for index, slot in enumerate(self._outer_state()):
            if slot.shape.num_elements():  # else it is of another stage
                slot.assign(saved.get(f"outer{index}", slot))

    def _checkpoint_tag(self) -> str:
        outer = self._sync.outer_optimizer
        fragments = getattr(self._sync, "fragments", 1)
        tag = super()._checkpoint_tag()
        if fragments > 1:
            tag += f" of {fragments} fragments"
        if outer is not None:
            tag += f" with {type(outer).__name__}"
        return tag


class OuterOptimizer:
    """A copy of the user's optimizer, outside of any strategy.

    Its gradient is the mean change of the weights in a round.
    """

    def __init__(self, optimizer: keras.optimizers.Optimizer, start: list[tf.Tensor]) -> None:
        self._optimizer = without_strategy(
            lambda: type(optimizer).from_config(optimizer.get_config())
        )
        self._variables = without_strategy(
            lambda: [internal(tf.Variable(value)) for value in start]
        )

    def fits(self, start: list[tf.Tensor]) -> bool:
        return [variable.shape for variable in self._variables] == [value.shape for value in start]

    def step(self, start: list[tf.Tensor], deltas: list[tf.Tensor]) -> list[tf.Tensor]:
        """Applies `deltas` as gradients to the weights `start`, and returns the new weights."""
        for variable, value in zip(self._variables, start, strict=True):
            variable.assign(value)
        pairs = list(zip(deltas, self._variables, strict=True))
        without_strategy(lambda: self._optimizer.apply_gradients(pairs))
        return [tf.identity(variable) for variable in self._variables]

    def state(self) -> list[tf.Variable]:
        for optimizer in nested(self._optimizer):
            without_strategy(functools.partial(build, optimizer, self._variables))
        return optimizer_state(self._optimizer)


def restored(own: tf.Tensor, saved: np.ndarray) -> tf.Tensor:
    """Returns `saved` as a tensor, or `own` if that is empty.

    A rank has only an empty placeholder for a weight of another pipeline stage.
    """
    return tf.constant(saved) if own.shape.num_elements() else own


def optimizer_state(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    """Returns an optimizer's variables, except the loss scale and the rate that callbacks set."""
    rate = rate_variable(optimizer) if has_rate_variable(optimizer) else None
    others = {id(rate), *map(id, _loss_scale_state(optimizer))}
    return [slot for slot in optimizer_variables(optimizer) if id(slot) not in others]


def _loss_scale_state(optimizer: keras.optimizers.Optimizer) -> list[tf.Variable]:
    if not hasattr(optimizer, "scale_variable"):
        return []
    return [optimizer.scale_variable, optimizer.good_steps]


def without_strategy(function: Callable[[], _Result]) -> _Result:
    """Calls a function in a new thread, outside any strategy, so it creates plain variables."""
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()
