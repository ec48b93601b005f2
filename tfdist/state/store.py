"""The state store: everything that training continues from.

Checkpoints, rollback, retrying a step and joining all use it.
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol, TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import (
    all_copies,
    copies,
    finalize_layers,
    optimizers_of,
    read_copy,
    total_of,
)
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.serialization import dumps
from tfdist.errors import RankMismatchError
from tfdist.state.checkpoint_file import Shard
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.compression_state import RESIDUAL_PREFIX
from tfdist.state.offload import storage_of
from tfdist.state.placement import ACCUMULATED, Owned, placement_of, REPLICATED
from tfdist.state.random_states import random_state, set_random_state
from tfdist.state.training_state import (
    load_variables,
    save_variables,
    training_variables,
    VARIABLE_KEY,
)

StateDict: TypeAlias = dict[str, np.ndarray]
"""Arrays by the keys that a checkpoint stores them under."""
Snapshot: TypeAlias = list[tuple[tf.Variable, tf.Tensor] | Callable[[], None]]
"""Each device's copy of some variables, with its value; or what `Placement.snapshot` returns."""


class Stateful(Protocol):
    """A feature with state besides the variables of the model and its optimizers.

    All ranks call its methods together.

    Attributes:
        has_local_state: Whether it lets each rank have weights and optimizer state of its own.
    """

    has_local_state: bool

    def state_dict(self, model: keras.Model) -> Mapping[str, np.ndarray | Shard]:
        """Returns its state, under keys that no other provider uses and that never change.

        An array must be the same on all ranks.
        """

    def load_state_dict(self, model: keras.Model, state: Mapping[str, np.ndarray]) -> None:
        """Continues from the state of all providers.

        Any number of ranks may have saved it, with or without this feature.
        """


class Recoverable:
    """State that differs by rank or lies outside the model, and needs care when ranks change.

    Recovery calls the hooks of all registered state, whichever feature owns it:

    ```
    each training step    replayable, begin_training (once in a `fit`), before_step, rebalance
    a worker joins        join (on it alone), admit, then `variables` within `sharing_state`
    ranks will leave      hand_over
    ranks were cut off    repair, hand_over
    ```

    Except for `join` and `is_needed_at_exit` they may be collectives: every rank must call them.

    Attributes:
        has_shards: Whether a checkpoint needs parts of this state from several ranks.
    """

    has_shards = False

    def begin_training(self, model: keras.Model) -> None:
        """Divides state among the ranks before the first step of a `fit`."""

    def replayable(
        self, step: Callable[[], object], trained: keras.Model | None
    ) -> Callable[[], object]:
        """Wraps a step in all that must be repeated with it. `trained` is the model of `fit`."""
        return step

    def before_step(self) -> None:
        """Frees what the snapshot of a training step should not hold."""

    def rebalance(self) -> None:
        """Moves state to its new holders if ranks have changed, as part of a training step."""

    def hand_over(self, *, is_leaving: bool) -> None:
        """Moves state to the ranks that stay, between two steps."""

    def repair(self) -> None:
        """Makes this state equal on all ranks again, after ranks were cut off from their subgroup.

        Under a sync policy, ranks may all-reduce within a subgroup, such as the ranks of one host.
        If an elastic job's ranks change, that subgroup is disconnected. Its remaining ranks are
        then cut off: each takes its steps alone, so their state diverges. Recovery calls this hook
        before it reconnects the subgroups. The override chooses the common value, such as rank 0's.
        """

    def join(self, model: keras.Model) -> None:
        """Creates, on a worker that is about to join, the variables that it will receive."""

    def variables(self) -> list[tf.Variable]:
        """Returns its variables that are equal on all ranks, and that joining workers receive."""
        return []

    def sharing_state(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which joining workers also receive what differs by rank."""
        return contextlib.nullcontext()

    def admit(self, model: keras.Model) -> None:
        """Gives joining workers the state that they need before their first step."""

    def before_save(self) -> None:
        """Fetches what this rank needs to finish saving a model if another is lost meanwhile."""

    def is_needed_at_exit(self) -> bool:
        """Returns whether other ranks may read this rank's state after its script has ended."""
        return False


class StateStore:
    """Tracks the variables created in a strategy's scope, and the state of tfdist's features.

    - `state_dict` returns this rank's part of a checkpoint. A variable's `Placement` says which of
      its values a rank holds. `load_state_dict` loads a checkpoint on any number of ranks.
    - `snapshot` keeps this rank's values in memory, and `restore` writes them back for a retry or
      a rollback. A value is copied only if its variable is written while the snapshot exists.
    - `send` and `receive` broadcast the variables that should be equal on all ranks. They serve a
      rank that joins the job, or that has fallen behind the others.

    Attributes:
        num_restores: How many snapshots were restored.
        recoverables: The registered state that must move when ranks change.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self.num_restores = 0
        self._variables: weakref.WeakValueDictionary[int, tf.Variable] = (
            weakref.WeakValueDictionary()
        )
        self._providers: dict[str, Stateful] = {}
        self.recoverables: list[Recoverable] = []

    def register(self, key: str, provider: Stateful) -> None:
        """Adds a feature's state to every checkpoint."""
        self._providers[key] = provider

    def register_recoverable(self, state: Recoverable) -> None:
        """Has recovery move a feature's state when ranks change."""
        self.recoverables.append(state)

    def track(self, variable: tf.Variable) -> None:
        """Remembers a variable for as long as it lives."""
        self._variables[id(variable)] = variable

    @property
    def variables(self) -> list[tf.Variable]:
        """The variables that were created in the strategy's scope and still exist."""
        return list(self._variables.values())

    def state_dict(self, model: keras.Model) -> dict[str, Shard]:
        """Returns the state of a model, its optimizers, all providers and the random generators.

        This is a collective: every rank must call it, in an elastic job within `StepRunner.commit`.
        """
        state = save_variables(model, self._group)
        for key in sorted(self._providers):
            provided = self._providers[key].state_dict(model)
            for name, value in provided.items():
                state[name] = value if isinstance(value, Shard) else Shard.whole(np.asarray(value))
        # Only rank 0 holds them, so they go to its file. As rows, they would need a file per rank.
        stacked = self._group.gather_to_chief(random_state())
        shape = (self._group.size, stacked.shape[1])
        return state | {"random": Shard(stacked, shape, range(stacked.size))}

    def load_state_dict(self, model: keras.Model, checkpoint: Checkpoint) -> StateDict:
        """Continues from a saved `state_dict`, on any number of ranks and with built optimizers.

        Returns the checkpoint's arrays other than the variables, by key.
        """
        group = self._group
        state = {}
        self.load(dict(enumerate(training_variables(model))), optimizers_of(model), checkpoint)
        for name, shape in checkpoint.shapes.items():
            if name.startswith(RESIDUAL_PREFIX):
                total = checkpoint.sum_rows(
                    name, range(group.rank, shape[0], group.size), range(math.prod(shape[1:]))
                )
                state[name] = total.astype(checkpoint.dtypes[name], copy=False).reshape(shape[1:])
            elif not VARIABLE_KEY.fullmatch(name):
                state[name] = checkpoint.whole(name)
        self.load_features(model, state)
        return state

    def load(
        self,
        variables: Mapping[int, tf.Variable],
        optimizers: Sequence[keras.optimizers.Optimizer],
        checkpoint: Checkpoint,
    ) -> None:
        """Loads variables by their numbers. This is a collective: every rank must call it."""
        providers = self._providers.values()
        load_variables(
            variables,
            optimizers,
            checkpoint,
            self._group,
            keeps_local_state=any(provider.has_local_state for provider in providers),
            has_local_steps=any(getattr(one, "has_local_steps", False) for one in providers),
            shards_later="shards" in self._providers,
        )

    def load_features(self, model: keras.Model, state: StateDict) -> None:
        """Continues the providers and random generators from what `load_state_dict` returned."""
        for key in sorted(self._providers):
            self._providers[key].load_state_dict(model, state)
        finalize_layers(model)
        set_random_state(state["random"][self._group.rank % len(state["random"])])

    def snapshot(self, variables: Iterable[tf.Variable] | None = None) -> Snapshot:
        """Returns the values of some variables, or of all.

        TensorFlow copies a buffer only if it is written to while the snapshot holds it.
        """
        snapshot: Snapshot = []
        if variables is None:
            variables = self._variables.values()
        for variable in variables:
            placement = placement_of(variable)
            restore = placement.snapshot()
            if restore is not None:
                snapshot.append(restore)
            else:
                snapshot += [
                    (copy, read_copy(storage_of(copy)))
                    for copy in placement.buffers(variable)
                    if _is_initialized(storage_of(copy))
                ]
        return snapshot

    def snapshot_shards(self) -> Snapshot:
        """Returns the values of the variables that only some ranks hold."""
        sharded = []
        for variable in self._variables.values():
            placement = placement_of(variable)
            if isinstance(placement, Owned) or placement.is_sharded:
                sharded.append(variable)
        return self.snapshot(sharded)

    def restore(self, snapshot: Snapshot) -> None:
        """Writes the values of a snapshot back; a shard may have had another shape."""
        self.num_restores += 1
        for entry in snapshot:
            if isinstance(entry, tuple):
                tf.raw_ops.AssignVariableOp(resource=storage_of(entry[0]).handle, value=entry[1])
            else:
                entry()

    def values_of(self, variables: Sequence[tf.Variable]) -> list[tf.Tensor]:
        """Returns the current values of the replicated variables, for `send`."""
        return [
            read_copy(storage_of(all_copies(variable)[-1])) for variable in replicated(variables)
        ]

    def send(
        self,
        variables: Sequence[tf.Variable],
        values: list[tf.Tensor],
        control: ControlPlane,
        root: int,
    ) -> None:
        """Broadcasts the values that variables have, or had.

        This is a collective: every rank must call either it or `receive`.
        """
        control.broadcast_bytes(_describe(variables), root)
        for value in values:
            control.broadcast_array(value.numpy(), root)

    def receive(self, variables: Sequence[tf.Variable], control: ControlPlane, root: int) -> None:
        """Gives variables the values that `root` sends."""
        if control.broadcast_bytes(_describe(variables), root) != _describe(variables):
            raise RankMismatchError(
                "A rank can take over the state of another only with the same model and optimizer.",
                rank=control.rank,
                variables=len(variables),
                root=root,
            )
        for variable in replicated(variables):
            buffer = np.zeros(variable.shape, variable.dtype.as_numpy_dtype)
            assign(variable, control.broadcast_array(buffer, root))
        for variable in variables:
            if placement_of(variable) is ACCUMULATED:  # the received weights may include them
                assign(variable, tf.zeros(variable.shape, variable.dtype))

    def redistribute_metrics(self) -> None:
        """Divides each metric's total among the replicas again, after a rank's part was lost."""
        for variable in self._variables.values():
            total = total_of(variable)
            if total is not None:
                variable.distribute_total(total.read_value())


def assign(variable: tf.Variable, value: tf.Tensor | np.ndarray) -> None:
    """Gives all copies of a variable a value; those of a metric on all ranks sum up to it."""
    if total_of(variable) is not None:
        variable.distribute_total(value)
        return
    for copy in copies(variable):
        copy.assign(value)


def replicated(variables: Sequence[tf.Variable]) -> list[tf.Variable]:
    """Returns the variables that are the same on all ranks, and can be sent."""
    return [
        variable
        for variable in variables
        if variable.dtype != tf.string and placement_of(variable) is REPLICATED
    ]


def _describe(variables: Sequence[tf.Variable]) -> bytes:
    return dumps(
        [(tuple(variable.shape), variable.dtype.name) for variable in replicated(variables)]
    )


def _is_initialized(copy: tf.Variable) -> bool:
    # The answer is cached: for hundreds of variables, asking takes longer than reading them.
    if not VariableInfo(copy).initialized and copy.is_initialized():
        VariableInfo(copy).initialized = True
    return VariableInfo(copy).initialized
