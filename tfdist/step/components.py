"""The component interface, and the phases of a step that a feature can supply.

Each class here is also the default: plain synchronous data parallelism. A feature subclasses one of
them, and does not depend on other features.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias, TypeVar

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.tensors import Gradient
from tfdist.compatibility import Features
from tfdist.data.batch_source import BatchSource
from tfdist.step.step import Step

_Result = TypeVar("_Result")
Pairs: TypeAlias = Sequence[tuple[Gradient, tf.Variable]]
"""Gradients with their variables, as optimizers take them."""
Reduce: TypeAlias = Callable[[list[Gradient], Sequence[int] | None], list[Gradient]]
"""Sums gradients over all replicas; if owners are given, only a gradient's owner gets its sum."""
Clip: TypeAlias = Callable[[list[Gradient]], list[Gradient]]
"""Clips gradients by value or by norm."""


class StageExchange(Protocol):
    """The exchanges of a pipeline stage that only `size` ranks hold; they replace the runner's."""

    size: int

    def exchange(self, gradients: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Sums the gradients of all the stage's variables."""

    def exchange_dense(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Sums any tensors."""

    def exchange_sparse(self, selected: tf.Tensor) -> tf.Tensor:
        """Concatenates tensors whose lengths may differ."""

    def clip(self, gradients: Sequence[tf.Tensor], norm: float) -> list[tf.Tensor]:
        """Clips the stage's gradients by the norm of those of all stages."""


class Component:
    """A feature of a strategy, with hooks that the Keras methods call."""

    @property
    def features(self) -> Features:
        """Its entries in the table of `tfdist.compatibility`."""
        return {}

    def on_variable_created(self, variable: tf.Variable) -> None:
        """Runs after a variable was created in the strategy's scope, perhaps on this rank alone."""

    def on_fit_begin(self, arguments: dict[str, object]) -> None:
        """Runs before the ranks communicate for a `fit`, and may change its arguments."""

    def on_fit_ready(self, arguments: dict[str, object]) -> None:
        """Runs after the ranks have shared their seeds for a `fit`."""

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        """Runs before a Keras method reads a dataset."""

    def on_train_on_batch(self, call: Call) -> None:
        """Runs before `train_on_batch`, which on Keras 3 reads no dataset."""
        self.on_call_begin(call, trains=True)

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        """Runs after a `fit`. If an error has ended it, other ranks may not be there."""

    def counters(self) -> dict[str, float]:
        """Returns numbers for `TrainingReport`."""
        return {}


class SyncPolicy(Component):
    """Supplies the exchange phase. By default ranks all-reduce their gradients in every step.

    ```
    begin_epoch     begin_steps   one execution of Keras   end_steps   ...   end_epoch
    ```

    Attributes:
        has_local_steps: Whether ranks ever take steps without waiting for each other.
        has_client_data: Whether each rank trains on data of its own, of which others may have more
            or less.
        is_asynchronous: Whether each batch is trained on by one rank, so that ranks are at
            different batches until the epoch ends.
        is_draining: Whether a pipeline is finishing the batches of earlier steps.
        staleness: By how many steps gradients are delayed in local steps.
        exchange_s: How long this rank has waited for synchronizations, in total.
    """

    has_local_steps = False
    has_local_state = False
    has_client_data = False
    is_asynchronous = False
    is_draining = False
    staleness = 0
    exchange_s = 0.0

    @property
    def steps(self) -> int:
        """This rank's local steps since the last synchronization."""
        return 0

    @property
    def pending_steps(self) -> int | None:
        """The local steps since the last synchronization; None if the next step is synchronous."""
        return None

    def is_local_step(self, call: Call | None) -> bool:
        """Returns whether the step that is being traced is one that each rank takes alone."""
        return False

    def before_synchronous_step(self) -> None:
        """Synchronizes the ranks, which a failed `fit` may have left with different weights."""

    def computing(self, step: Step) -> contextlib.AbstractContextManager[None]:
        """Returns the context in which the replicas run a step that is not partitioned."""
        return contextlib.nullcontext()

    def on_fit_error(self, error: BaseException) -> None:
        """Runs when an error leaves `fit`, before the other ranks are told of it."""

    def exchange(
        self, gradients: list[Gradient], variables: list[tf.Variable], samples: tf.Tensor | None
    ) -> list[Gradient]:
        """Returns the gradients that the optimizer gets in a local step.

        `gradients` are means over this rank's samples; `samples` is their number, if known.
        """
        return gradients

    def sum_over_peers(self, value: tf.Tensor) -> tf.Tensor:
        """Adds up a tensor over the ranks that take a local step together."""
        return value

    def record_samples(self, samples: int | tf.Tensor) -> None:
        """Counts a local step."""

    def record_written(self, variables: list[tf.Variable]) -> None:
        """Remembers the metrics and statistics that a local step has written."""

    def client_data(self, dataset: tf.data.Dataset) -> BatchSource:
        """Returns what this rank trains on in place of a dataset, if it `has_client_data`."""
        raise NotImplementedError

    def begin_epoch(self, model: keras.Model) -> int | None:
        """Returns this rank's number of steps in the epoch; None if all ranks take equally many."""
        return None

    def common_steps(self) -> int | None:
        """Returns how many steps of this epoch every rank takes; None if all take equally many.

        All ranks call it after the epoch's first step, before they save a checkpoint in that epoch.
        """
        return None

    def begin_steps(self, model: keras.Model) -> None:
        """Runs before each execution, which is one call of Keras's training function."""

    def take_batch(self, batch: object) -> object:
        """Runs in place of each step of `fit` if the policy `is_asynchronous`; returns its logs."""
        raise NotImplementedError

    def end_steps(self) -> None:
        """Runs after each execution, unless a callback ends the epoch there."""

    def end_epoch(self) -> None:
        """Runs before the epoch's metrics are read."""


class Recovery(Component):
    """Supplies the commit phase.

    By default a lost rank ends the job, so whatever finishes is committed.

    Attributes:
        can_repair: Whether `repair` drops lost ranks and reconnects the subgroups of the others.
    """

    can_repair = False

    @property
    def has_just_joined(self) -> bool:
        """Whether this worker has joined the job, and not yet taken a step with the others."""
        return False

    @property
    def earlier_size(self) -> int:
        """On a joining worker, the job's size when it was at this point of the script; else 0."""
        return 0

    @property
    def num_committed(self) -> int:
        """How many operations all ranks have finished, where that is counted."""
        return 0

    @property
    def regroup_s(self) -> float:
        """How long changes of membership have stalled this rank, in total."""
        return 0.0

    def commit(
        self, operation: Callable[[], None], variables: Callable[[], list[tf.Variable]]
    ) -> None:
        """Runs a collective operation on variables; undoes and repeats it if a rank is lost."""
        operation()

    def needs_repair(self, *, include_pending: bool = False) -> bool:
        """Returns whether any rank is cut off from a subgroup of local steps.

        This is a collective: every rank must call it.

        Args:
            include_pending: Also count workers that wait to join or leave.
        """
        return False

    def repair(self) -> None:
        """Repairs all registered state and reconnects the subgroups, if any rank is cut off.

        This is a collective: every rank must call it.
        """

    def wrap_steps(self, model: keras.Model) -> None:
        """Makes each of the model's step functions repeat its step if a rank is lost."""

    def wrap_callbacks(
        self,
        callbacks: list[keras.callbacks.Callback],
        on_reconfigure: Callable[[ControlPlane], None],
    ) -> list[keras.callbacks.Callback]:
        """Returns the callbacks of the `fit` that begins, with those by which workers join it."""
        return callbacks

    def compare_settings(self, settings: Callable[[], dict[str, object]]) -> None:
        """Compares the settings of a joining worker with those of the job."""

    def share(self, message: bytes) -> bytes:
        """Returns `message`; a joining worker gets the running job's message instead.

        All ranks must make the same calls, and those already in the job pass the same message.
        """
        return message

    def is_prepared(self) -> bool:
        """Returns whether the others had prepared a dataset before this rank joined.

        Call it once for each dataset.
        """
        return False

    def remove_preempted(self) -> bool:
        """Ends the preempted ranks if the others can continue without them.

        Returns whether the job continues.
        """
        return False

    def leave(self) -> None:
        """Announces that this rank exits on purpose."""

    def exit_if_evicted(self) -> None:
        """Ends this process if the others have continued without it."""


class Updater(Component):
    """Supplies the update phase, and publishes its result.

    By default every rank updates every variable.

    Attributes:
        is_partitioned: Whether each variable is updated by one rank, its owner, and not by all.
        group_rank: This rank's index among the owners of variables.
    """

    is_partitioned = False
    group_rank = 0

    def owners(self, variables: Sequence[tf.Variable]) -> list[int] | None:
        """Returns the group rank that updates each variable; None if every rank updates all."""
        return None

    def reduce(self, pairs: Pairs, reduce: Reduce) -> list[Gradient | None]:
        """Reduces each gradient to the ranks that need it.

        The result has None in place of a gradient that only other ranks need.
        """
        return reduce([gradient for gradient, _ in pairs], None)

    def can_clip_shards(self) -> bool:
        """Returns whether `clip` takes gradients that are reduced only to their owners."""
        return False

    def clip(self, pairs: Pairs, clip: Clip) -> list[Gradient]:
        """Clips what `reduce` has returned, with a function that is written for full gradients."""
        return clip([gradient for gradient, _ in pairs])

    def update(
        self, optimizer: keras.optimizers.Optimizer, pairs: Pairs, apply: Callable[[Pairs], _Result]
    ) -> _Result:
        """Has `apply` update what this rank owns, and gives all ranks the new values."""
        return apply(pairs)

    def from_owners(
        self, variables: Sequence[tf.Variable], compute: Callable[[tf.Variable], tf.Tensor]
    ) -> list[tf.Tensor]:
        """Returns `compute(variable)` for each variable, with the variable's shape.

        Each is computed on the ranks that hold the variable's optimizer state.
        """
        return list(map(compute, variables))

    def sum_over_owners(self, value: tf.Tensor) -> tf.Tensor:
        """Adds up a number that each owner has computed from its variables."""
        return value

    def release(self, optimizer: keras.optimizers.Optimizer) -> None:
        """Frees the optimizer state that other ranks own."""

    def release_slot(self, slot: tf.Variable) -> None:
        """Frees one variable of the optimizer state, if another rank owns it."""

    def gathered(
        self, optimizer: keras.optimizers.Optimizer | None
    ) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which each rank has the whole optimizer state, as to save it.

        All ranks must enter it.
        """
        return contextlib.nullcontext()
