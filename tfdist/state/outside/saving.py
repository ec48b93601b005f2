"""Saves and loads the state outside a model, and which weights each optimizer trains.

A weight is named by its index in `model.weights`, or by its path if it is outside the model.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias, TypedDict

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.slots import variable_keys
from tfdist._compat.variables import is_optimizer, is_variable, optimizers_of, unwrap, variable_path
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import CheckpointError, UnsupportedError
from tfdist.state.checkpoint_file import About, Shard
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.outside.captures import captures_of
from tfdist.state.outside.derive import OutsideState, variables_held_by
from tfdist.state.outside.paths import Path
from tfdist.state.store import StateStore
from tfdist.state.training_state import build_optimizers, build_with, shards_of, training_variables

_Weight: TypeAlias = int | list[str]
TABLES = (tf.lookup.experimental.MutableHashTable, tf.lookup.experimental.DenseHashTable)
_EXCLUDE = "To resume without it, pass it in CheckpointAndResume(exclude=[...])."


class _Entry(TypedDict):
    """The metadata of an optimizer or a single variable outside the model.

    Its arrays in the checkpoint are numbered from `first` to `first + count - 1`.
    """

    path: list[str]
    first: int
    count: int
    trained: list[_Weight] | None


class SavedOutside:
    """The outside state that the checkpoints of one `fit` hold.

    Create it after all `on_train_begin` hooks, which is when a resumed run looks for that state.

    Args:
        excluded: Objects whose variables are neither saved nor loaded.
    """

    def __init__(self, model: keras.Model, excluded: Iterable[object]) -> None:
        self._model = model
        self._excluded = list(excluded)
        self._begun = tf.identity(0)  # a tensor's id tells its age
        self._state = OutsideState()

    @property
    def variables(self) -> list[tf.Variable]:
        """The variables that were saved or loaded so far."""
        return self._state.variables

    def paths(self) -> list[Path]:
        """Returns the paths of the outside state that this rank has saved, loaded or used.

        Raises `UnsupportedError` if the training step uses state that cannot be saved.
        """
        used = OutsideState.of_steps(self._model).without(self._excluded_variables())
        if used.lost:
            raise UnsupportedError(
                "The training step uses a variable that a restarted script could not find again. "
                f"Keep it, or its layer, in an attribute of the model. {_EXCLUDE}",
                variables=[_describe(handle) for handle in used.lost],
            )
        new = OutsideState(
            {path: one for path, one in used.holders.items() if path not in self._state.holders}
        )
        if late := new.created_after(self._begun):
            raise UnsupportedError(
                "The training step uses a variable outside the model that was created during "
                "`fit`, so a restarted script would not have it yet. Create it before `fit`; for "
                f"a layer or a metric, call it once. {_EXCLUDE}",
                variables=late,
            )
        excludes_table = any(isinstance(holder, TABLES) for holder in self._excluded)
        if captures_of(self._model).writes_table and not excludes_table:
            raise UnsupportedError(
                "The training step changes a lookup table, which a checkpoint cannot hold. Keep "
                f"its values in a variable. {_EXCLUDE}",
                model=type(self._model).__name__,
            )
        return [*self._state.holders, *new.holders]

    def add(self, paths: Iterable[Sequence[str]]) -> None:
        """Adds the `paths` of a rank, whose steps may use other variables than this one's."""
        new = [path for path in paths if tuple(path) not in self._state.holders]
        holders = self._state.holders | OutsideState.at(self._model, new).holders
        self._state.holders = {path: holders[path] for path in sorted(holders)}

    def save(self, group: ProcessGroup) -> tuple[dict[str, Shard], About]:
        """Returns this rank's shards, and the metadata. This is a collective."""
        first = len(training_variables(self._model))
        entries = []
        variables: dict[int, tf.Variable] = {}
        for path, holder in self._state.holders.items():
            own = dict(enumerate(variables_held_by(holder), first + len(variables)))
            trained = self._trained_by(holder) if is_optimizer(holder) else None
            entries.append(
                _Entry(
                    path=list(path), first=first + len(variables), count=len(own), trained=trained
                )
            )
            variables |= own
        optimizers = list(filter(is_optimizer, self._state.holders.values()))
        # A running minimum, for example, begins as infinity.
        single = {id(unwrap(one)) for one in self._state.holders.values() if is_variable(one)}
        about = {
            "outside": entries,
            "trained": list(map(self._trained_by, optimizers_of(self._model))),
        }
        return shards_of(variables, optimizers, group, single), about

    def load(
        self, checkpoint: Checkpoint, store: StateStore, *, may_lack: bool, keeps_values: bool
    ) -> None:
        """Loads what `save` has returned. This is a collective: every rank must call it.

        With `keeps_values`, the variables are only found, so that the next save holds them too.
        """
        entries: list[_Entry] = checkpoint.about.get("outside", [])
        found = OutsideState.at(self._model, (entry["path"] for entry in entries))
        missing = [
            "".join(one["path"]) for one in entries if tuple(one["path"]) not in found.holders
        ]
        if missing and not may_lack:
            raise _missing_error(missing)
        self._state = found.without(self._excluded_variables())
        if keeps_values:
            return
        for entry in entries:
            holder = self._state.holders.get(tuple(entry["path"]))
            if holder is None:
                continue
            optimizers = [holder] if is_optimizer(holder) else []
            if optimizers:
                _build(holder, entry["trained"], self._model)
            variables = dict(enumerate(variables_held_by(holder), entry["first"]))
            if len(variables) != entry["count"]:
                raise CheckpointError(
                    f"The checkpoint holds another kind of optimizer in this place. {_EXCLUDE}",
                    path="".join(entry["path"]),
                    saved_variables=entry["count"],
                    variables=len(variables),
                )
            store.load(variables, optimizers, checkpoint)

    def _excluded_variables(self) -> list[tf.Variable]:
        return [variable for holder in self._excluded for variable in variables_held_by(holder)]

    def _trained_by(self, optimizer: keras.optimizers.Optimizer) -> list[_Weight] | None:
        """Names an optimizer's weights in its order; None if it keeps no such list."""
        if not hasattr(optimizer, "build"):  # a legacy optimizer of Keras 2
            return None
        weights: list[tuple[_Weight, object]] = [*enumerate(self._model.weights)]
        weights += [
            (list(path), one) for path, one in self._state.holders.items() if is_variable(one)
        ]
        names = {optimizer._var_key(weight): name for name, weight in reversed(weights)}
        if not names.keys() >= set(variable_keys(optimizer)):
            raise UnsupportedError(
                "Cannot save an optimizer that was built for a variable that the checkpoint does "
                "not hold. Keep that variable in the model, and do not exclude it.",
                optimizer=type(optimizer).__name__,
                model=type(self._model).__name__,
            )
        return [names[key] for key in variable_keys(optimizer)]


def build_model_optimizers(model: keras.Model, checkpoint: Checkpoint) -> None:
    """Builds the model's optimizers for the weights that their saved state belongs to."""
    if "trained" not in checkpoint.about:
        build_optimizers(model, checkpoint)
        return
    for optimizer, trained in zip(optimizers_of(model), checkpoint.about["trained"], strict=False):
        _build(optimizer, trained, model)


def _build(
    optimizer: keras.optimizers.Optimizer, names: list[_Weight] | None, model: keras.Model
) -> None:
    if names is None:
        build_with(optimizer, list(model.trainable_variables), model.distribute_strategy)
        return
    weights = dict(enumerate(model.weights))
    outside = OutsideState.at(model, (name for name in names if isinstance(name, list))).holders
    found = [
        weights.get(name) if isinstance(name, int) else outside.get(tuple(name)) for name in names
    ]
    if missing := [name for name, weight in zip(names, found, strict=True) if weight is None]:
        raise _missing_error(
            [str(name) if isinstance(name, int) else "".join(name) for name in missing]
        )
    build_with(optimizer, found, model.distribute_strategy)
    saved = list(map(optimizer._var_key, found))
    keys = set(variable_keys(optimizer)) ^ set(saved)
    if saved and optimizer is model.optimizer and type(model).train_step is keras.Model.train_step:
        keys |= set(map(optimizer._var_key, model.trainable_variables)) - set(saved)
    if keys or variable_keys(optimizer) != saved:
        raise CheckpointError(
            "The optimizer trains other weights than when it was saved, so its state does not "
            "belong to them. Freeze the same layers as then, or use another directory.",
            optimizer=type(optimizer).__name__,
            differing=[
                variable_path(one) for one in model.weights if optimizer._var_key(one) in keys
            ][:8],
        )


def _missing_error(paths: list[str]) -> CheckpointError:
    return CheckpointError(
        "The checkpoint holds a variable or optimizer that the training step used, but this script "
        "does not have it in the same place. Undo the change, or pass allow_changes=True to "
        "continue without it.",
        paths=paths[:8],
    )


def _describe(handle: tf.Tensor) -> str:
    (contents,) = handle._handle_data.shape_and_type
    return f"{tf.as_dtype(contents.dtype).name} {tuple(tf.TensorShape(contents.shape))}"
