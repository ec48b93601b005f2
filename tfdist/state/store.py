"""The state store: everything that training continues from.

Checkpoints, rollback, retrying a step and joining all use it.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol, TypeAlias

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import all_copies, copies, finalize_layers, read_copy, total_of
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.serialization import dumps
from tfdist.errors import RankMismatchError
from tfdist.state.checkpoint_file import Shard
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.compression_state import RESIDUAL_PREFIX
from tfdist.state.placement import ACCUMULATED, Owned, placement_of, REPLICATED
from tfdist.state.random_states import random_state, set_random_state
from tfdist.state.training_state import load_variables, save_variables, VARIABLE_KEY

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
        """Its state, under keys that no other provider uses and that never change; an array must be
        the same on all ranks.
        """

    def load_state_dict(self, model: keras.Model, state: Mapping[str, np.ndarray]) -> None:
        """Continues from the state of all providers, which any number of ranks may have saved, with
        or without this feature.
        """


class StateStore:
    """Knows every variable that was created in a strategy's scope, and the features that have state
    of their own.

    ```
    state_dict, load_state_dict     checkpoints     this rank's shards, by their placement, for any number of ranks
    snapshot, restore               retry, rollback this rank's values, without a copy
    send, receive                   join, catch up  replicated variables, from one rank to the others
    ```

    Attributes:
        num_restores: How many snapshots were restored.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self.num_restores = 0
        self._variables: weakref.WeakValueDictionary[int, tf.Variable] = (
            weakref.WeakValueDictionary()
        )
        self._providers: dict[str, Stateful] = {}

    def register(self, key: str, provider: Stateful) -> None:
        """Adds a feature's state to every checkpoint."""
        self._providers[key] = provider

    def track(self, variable: tf.Variable) -> None:
        """Remembers a variable for as long as it lives."""
        self._variables[id(variable)] = variable

    def state_dict(self, model: keras.Model) -> dict[str, Shard]:
        """The variables of a model and its optimizers, each provider's state, and the random
        generators; all ranks must call it.
        """
        state = save_variables(model, self._group)
        for key in sorted(self._providers):
            provided = self._providers[key].state_dict(model)
            state |= {
                name: each if isinstance(each, Shard) else Shard.whole(np.asarray(each))
                for name, each in provided.items()
            }
        return state | {"random": Shard.whole(self._group.all_gather_stacked(random_state()))}

    def load_state_dict(self, model: keras.Model, checkpoint: Checkpoint) -> StateDict:
        """Continues from a saved `state_dict`, on any number of ranks and with built optimizers.

        Returns all but the variables.
        """
        group = self._group
        state = {}
        is_local = any(each.has_local_state for each in self._providers.values())
        has_local_steps = any(
            getattr(each, "has_local_steps", False) for each in self._providers.values()
        )
        shards = "shards" in self._providers
        load_variables(
            model,
            checkpoint,
            group,
            keeps_local_state=is_local,
            has_local_steps=has_local_steps,
            shards_later=shards,
        )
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

    def load_features(self, model: keras.Model, state: StateDict) -> None:
        """Continues the providers and random generators from what `load_state_dict` returned."""
        for key in sorted(self._providers):
            self._providers[key].load_state_dict(model, state)
        finalize_layers(model)
        set_random_state(state["random"][self._group.rank % len(state["random"])])

    def snapshot(self, variables: Iterable[tf.Variable] | None = None) -> Snapshot:
        """The values of some variables, or of all; TensorFlow copies a buffer only if it is written
        to while it is held.
        """
        found: Snapshot = []
        for variable in self._variables.values() if variables is None else variables:
            if restore := (placement := placement_of(variable)).snapshot():
                found.append(restore)
            else:
                found += [
                    (copy, read_copy(copy))
                    for copy in placement.buffers(variable)
                    if _is_initialized(copy)
                ]
        return found

    def snapshot_shards(self) -> Snapshot:
        """The values of the variables that only some ranks hold."""
        placed = [(variable, placement_of(variable)) for variable in self._variables.values()]
        return self.snapshot(
            [
                variable
                for variable, placement in placed
                if isinstance(placement, Owned) or placement.is_sharded
            ]
        )

    def restore(self, snapshot: Snapshot) -> None:
        """Writes those values back; a shard may have had another shape."""
        self.num_restores += 1
        for each in snapshot:
            if isinstance(each, tuple):
                tf.raw_ops.AssignVariableOp(resource=each[0].handle, value=each[1])
            else:
                each()

    def values_of(self, variables: Sequence[tf.Variable]) -> list[tf.Tensor]:
        """What `send` needs of some variables, as they are now."""
        return [read_copy(all_copies(variable)[-1]) for variable in replicated(variables)]

    def send(
        self,
        variables: Sequence[tf.Variable],
        values: list[tf.Tensor],
        control: ControlPlane,
        root: int,
    ) -> None:
        """Broadcasts the values that variables have, or had; ranks that need none of them call this
        too.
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
            assign(
                variable,
                control.broadcast_array(
                    np.zeros(variable.shape, variable.dtype.as_numpy_dtype), root
                ),
            )
        for variable in variables:
            if placement_of(variable) is ACCUMULATED:  # the received weights may include them
                assign(variable, tf.zeros(variable.shape, variable.dtype))

    def redistribute_metrics(self) -> None:
        """Divides each metric's total among the replicas again: a lost rank has taken its part
        along.
        """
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
    """Those that are the same on all ranks, and can be sent."""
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
    """Asked once: for hundreds of variables the answers would take longer than the values."""
    if not hasattr(copy, "tfdist_initialized") and copy.is_initialized():
        copy.tfdist_initialized = True
    return hasattr(copy, "tfdist_initialized")
