"""Derives the state outside a model from the variables that its training steps have used."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence

import tensorflow as tf
from tensorflow.python.ops import stateful_random_ops

from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.models.metrics import metric_variables
from tfdist._compat.older_keras import GLOBAL_SEED_GENERATOR
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import (
    all_copies,
    is_optimizer,
    is_variable,
    name_and_shape,
    optimizers_of,
    settings_of,
    unwrap,
)
from tfdist.state.outside.captures import captures_of
from tfdist.state.outside.paths import follow, Path, reachable
from tfdist.state.placement import placement_of
from tfdist.state.training_state import training_variables, variables_of_optimizer


def keras_global_generator(model: keras.Model, creates: bool) -> object:
    """Returns the generator of unseeded `keras.random`, under any strategy but tfdist's."""
    if not KERAS_3:
        return None
    if creates:
        return keras_module("src.random.seed_generator").global_seed_generator()
    return keras_module("src.backend.common.global_state").get_global_attribute(
        GLOBAL_SEED_GENERATOR
    )


def _tf_global_generator(model: keras.Model, creates: bool) -> object:
    with model.distribute_strategy.scope():
        return tf.random.get_global_generator() if creates else stateful_random_ops.global_generator


GENERATORS: dict[str, Callable[[keras.Model, bool], object]] = {
    "keras.random": keras_global_generator,
    "tf.random": _tf_global_generator,
}
"""The roots besides the model: global random generators, which a step creates if it needs them.

Each function takes the model, and whether to create a generator that does not exist.
"""


@dataclasses.dataclass
class OutsideState:
    """Optimizers and single variables, by their paths from the model.

    Attributes:
        lost: The handles of variables that the steps use, but to which no path leads.
    """

    holders: dict[Path, object] = dataclasses.field(default_factory=dict)
    lost: list[tf.Tensor] = dataclasses.field(default_factory=list)

    @classmethod
    def of_steps(cls, model: keras.Model) -> OutsideState:
        """Returns what the model's steps have used so far."""
        captures = captures_of(model)
        if not isinstance(captures.derived, OutsideState):
            captures.derived = cls._find(model, dict(captures.handles))
        return captures.derived

    @classmethod
    def _find(cls, model: keras.Model, wanted: dict[int, tf.Tensor]) -> OutsideState:
        """Searches for the holders of some handles. Usually Keras lists them all."""
        for handle in _handle_ids(_listed_variables(model)) if wanted else ():
            wanted.pop(handle, None)
        state = cls()
        listed = {id(inner) for outer in optimizers_of(model) for inner in nested(outer)}
        for path, value in reachable(_roots(model)) if wanted else ():
            if id(value) in listed or not (is_variable(value) or is_optimizer(value)):
                continue
            if used := wanted.keys() & _handle_ids(variables_held_by(value)):
                state.holders[path] = value
                wanted = {key: handle for key, handle in wanted.items() if key not in used}
            if not wanted:
                break
        state.lost = list(wanted.values())
        return state

    @classmethod
    def within_reach(cls, model: keras.Model) -> OutsideState:
        """Finds all that a step could use, before it has been traced."""
        return cls({path: one for path, one in reachable(_roots(model)) if is_variable(one)})

    @classmethod
    def at(cls, model: keras.Model, paths: Iterable[Sequence[str]]) -> OutsideState:
        """Finds the state at the paths that another process has recorded.

        A path that leads to no variable or optimizer in this process is left out.
        """
        state = cls()
        for path in paths:
            root, *steps = path
            start = GENERATORS[root](model, True) if root in GENERATORS else model
            value = follow(start, steps)
            if is_variable(value) or is_optimizer(value):
                state.holders[tuple(path)] = value
        return state

    def without(self, excluded: Iterable[tf.Variable]) -> OutsideState:
        """Returns the state without the holders of some variables."""
        handles = _handle_ids(excluded)
        return OutsideState(
            {
                path: holder
                for path, holder in self.holders.items()
                if not _handle_ids(variables_held_by(holder)) <= handles
            },
            [handle for handle in self.lost if id(handle) not in handles],
        )

    @property
    def variables(self) -> list[tf.Variable]:
        """The TensorFlow variables of all holders, each once."""
        variables = [one for holder in self.holders.values() for one in variables_held_by(holder)]
        return list({id(variable): variable for variable in variables}.values())

    def created_after(self, mark: tf.Tensor) -> list[str]:
        """Describes the variables that were created after the tensor `mark`.

        The variables of global random generators are left out.
        """
        return [
            f"{''.join(path)}: {name_and_shape(unwrap(value))}"
            for path, value in self.holders.items()
            if is_variable(value)
            and path[0] not in GENERATORS
            and all_copies(unwrap(value))[0]._handle._id > mark._id
        ]


def variables_held_by(holder: object) -> list[tf.Variable]:
    """Returns the variables of a variable, an optimizer, a layer, a metric or a `tf.Module`."""
    if is_variable(holder):
        return [unwrap(holder)]
    if is_optimizer(holder):
        variables = [one for inner in nested(holder) for one in variables_of_optimizer(inner)]
        return list({id(variable): variable for variable in variables}.values())
    if isinstance(holder, tf.random.Generator):
        return [holder.state]
    return [unwrap(one) for one in getattr(holder, "variables", ()) if is_variable(one)]


def _listed_variables(model: keras.Model) -> list[tf.Variable]:
    """Returns the variables that checkpoints hold anyway, or that `fit` sets itself."""
    metrics = map(unwrap, metric_variables(model))
    return [*training_variables(model), *metrics, *settings_of(model)]


def _handle_ids(variables: Iterable[tf.Variable]) -> set[int]:
    ids: set[int] = set()
    for variable in variables:
        buffers = [*all_copies(variable), *placement_of(variable).other_buffers()]
        ids.update(id(buffer._handle) for buffer in buffers)
    return ids


def _roots(model: keras.Model) -> Mapping[str, object]:
    return {name: find(model, False) for name, find in GENERATORS.items()} | {"model": model}
