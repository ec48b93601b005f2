"""Optimizer sharding that survives a lost rank: two ranks hold and update each shard.

Here a shard is the optimizer state of one weight, and those two ranks are its holders.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TypeVar

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call, current_call, is_running
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.optimizers.slots import check_slots, slots_of
from tfdist._compat.variables import copies, first_copy
from tfdist.cluster.world import World
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.tensors import Gradient
from tfdist.compatibility import Feature, Features
from tfdist.integration.optimizers.update_hook import hook_updates
from tfdist.sharding.held_slots import free, role_of, Slots, UNSHARDED
from tfdist.sharding.store import ShardStore
from tfdist.state.placement import PER_RANK, placement_of, REPLICATED, set_placement
from tfdist.state.store import Recoverable
from tfdist.step.components import Pairs, Updater
from tfdist.step.runner import StepRunner
from tfdist.xla.scopes import outside_xla

_Result = TypeVar("_Result")


class RedundantSharding(Updater, Recoverable):
    """Updates each weight on the ranks that hold its optimizer state, as `ShardStore` assigns them.

    In a step, gradients are all-reduced, and the holders of a weight's state update it. Then the
    new weights are all-reduced: one holder contributes them, and all other ranks contribute zeros.
    The graph reads from variables which shards this rank holds, so moving shards needs no new trace
    or compilation. `OptimizerSharding` sends less, but its owners are constants of the graph.
    """

    has_local_state = False
    has_shards = True

    def __init__(self, runner: StepRunner, store: ShardStore) -> None:
        self._runner = runner
        self._group = runner.group
        self._store = store
        self._shards: list[Slots] = []
        # The ranks, and the number of restored snapshots: a snapshot also restores the holders.
        self._balanced_for: tuple[World | None, int] = None, 0
        self._gathered: keras.optimizers.Optimizer | None = None
        self._released: keras.optimizers.Optimizer | None = None
        self._gathered_at = self._group.global_world, 0, 0
        runner.state.register("shards", self)
        runner.state.register_recoverable(self)

    @property
    def features(self) -> Features:
        return {Feature.SHARDING: True}

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        if trains:
            hook_updates(getattr(call.model, "optimizer", None), reduces_to_owners=False)

    def on_train_on_batch(self, call: Call) -> None:
        super().on_train_on_batch(call)
        self.before_step()
        self.rebalance()

    def update(
        self, optimizer: keras.optimizers.Optimizer, pairs: Pairs, apply: Callable[[Pairs], _Result]
    ) -> _Result:
        with tf.init_scope():
            check_slots(optimizer)
            # This step may have built the optimizer.
            call = current_call()
            if call is not None and call.method == "fit":
                self.release(call.model.optimizer)
        shards = _by_weight(optimizer)
        sharded = [(gradient, weight) for gradient, weight in pairs if id(weight) in shards]
        with outside_xla():  # it would compile an update when a rank first takes it over
            replica = self._group.local_shards()[0][0]
            terms = [
                [_update_if_held(pair, shards[id(pair[1])], apply, replica)] for pair in sharded
            ]
        weights = [weight for _, weight in sharded]
        if weights:
            if self._group.in_local_step:
                totals = self._mean_over_peers(weights, shards)
            else:
                totals = self._runner.all_reduce(terms)
            self._assign(weights, totals)
        return apply([(gradient, weight) for gradient, weight in pairs if id(weight) not in shards])

    def _assign(self, weights: list[tf.Variable], values: list[tf.Tensor]) -> None:
        for weight, new in zip(weights, self._group.mirror(values, weights), strict=True):
            for copy, value in zip(copies(weight), self._runner.context.copies(new), strict=True):
                with tf.device(copy.device):
                    copy.assign(value)

    def _mean_over_peers(
        self, weights: Sequence[tf.Variable], shards: Mapping[int, Slots]
    ) -> list[tf.Tensor]:
        """Returns the mean of each weight over its holders, for a local step.

        Only the ranks that take the step together count. A weight that none of them holds keeps its
        current value.
        """
        with outside_xla():
            has_float64 = any(weight.dtype == tf.float64 for weight in weights)
            dtype = tf.float64 if has_float64 else tf.float32
            own = [tf.cast(first_copy(weight).read_value(), dtype) for weight in weights]
            holds = [
                tf.cast(role_of(shards[id(weight)]).read_value()[0], dtype) for weight in weights
            ]
            terms = [*map(tf.multiply, own, holds), *holds]
            sums = split(self._runner.sync.sum_over_peers(join(terms)), terms)
            columns = zip(weights, own, sums[: len(own)], sums[len(own) :], strict=True)
            return [
                tf.cast(tf.where(count > 0, total / count, old), weight.dtype)
                for weight, old, total, count in columns
            ]

    def release(self, optimizer: keras.optimizers.Optimizer) -> None:
        if not is_running():  # a custom training loop keeps all state on every rank
            return
        # Ranks may have changed while another model was trained.
        if optimizer is not self._released:
            self._released = optimizer
            self._balanced_for = (None, 0)
        self._shards = _shards_of(optimizer)
        new = [shard for shard in self._shards if placement_of(shard[0]) in (REPLICATED, PER_RANK)]
        self._store.add_slots(new)

    def begin_training(self, model: keras.Model) -> None:
        self.release(model.optimizer)

    def before_step(self) -> None:
        call = current_call()
        if call is not None and call.method == "fit" and call.model.optimizer is not self._released:
            self.release(call.model.optimizer)  # A callback has trained another model.
        # This is an operation of its own, or the step's snapshot would hold the full state.
        if self._gathered is not None:
            self.hand_over(is_leaving=False)

    def rebalance(self) -> None:
        if not self._shards or self._store.is_joining:
            return
        world, num_restores = self._balanced_for
        if world is not self._group.global_world or num_restores != self._runner.state.num_restores:
            self._rebalance(is_leaving=False)
        self._gathered = None

    def hand_over(self, *, is_leaving: bool) -> None:
        if not self._shards or self._store.is_joining:
            return
        self._runner.commit(lambda: self._rebalance(is_leaving), list)
        self._gathered = None

    def _rebalance(self, is_leaving: bool) -> None:
        world = self._group.global_world
        self._store.rebalance_slots(self._shards, is_leaving=is_leaving)
        self._balanced_for = world, self._runner.state.num_restores

    @contextlib.contextmanager
    def gathered(self, optimizer: keras.optimizers.Optimizer | None) -> Iterator[None]:
        # The state stays gathered until the next step, so that if the saving rank is lost, another
        # can repeat the save alone.
        runner = self._runner
        world, num_committed, num_restores = self._gathered_at
        is_repeated = (
            world is not self._group.global_world and num_committed == runner.recovery.num_committed
        )
        is_gathered = self._gathered is optimizer and (
            is_repeated or num_restores == runner.state.num_restores
        )
        if not is_gathered and self._gather(optimizer):
            self._gathered = optimizer
        if self._gathered is optimizer and not (is_gathered and is_repeated):
            self._gathered_at = (
                self._group.global_world,
                runner.recovery.num_committed,
                runner.state.num_restores,
            )
        yield

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        if completed:
            for shard in self._gather(model.optimizer, equalizes=True):
                set_placement(shard, REPLICATED)
                role_of(shard).assign(UNSHARDED)
            if all(placement_of(shard[0]) is REPLICATED for shard in self._shards):
                self._shards = []
                self._gathered = None
                self._released = None

    def state_dict(self, model: keras.Model) -> Mapping[str, np.ndarray]:
        """Adds nothing to a checkpoint, but refuses one that would lack a shard."""
        self._store.locate_slots(_shards_of(model.optimizer))
        return {}

    def load_state_dict(self, model: keras.Model, state: Mapping[str, np.ndarray]) -> None:
        """Does nothing: both holders have loaded each shard."""

    def _gather(
        self, optimizer: keras.optimizers.Optimizer | None, *, equalizes: bool = False
    ) -> list[Slots]:
        """Copies to every rank the shards that only their holders have, and returns the shards."""
        shards = _shards_of(optimizer)
        released = [shard for shard in shards if placement_of(shard[0]) is not REPLICATED]
        self._store.replicate_slots(released, equalizes=equalizes)
        return released


def _update_if_held(
    pair: tuple[Gradient, tf.Variable],
    shard: Slots,
    apply: Callable[[Pairs], object],
    replica: tf.Tensor,
) -> tf.Tensor:
    """Updates a weight if this rank holds its optimizer state.

    Returns this rank's input to the all-reduce: the new weight on the one holder that sends it, and
    zeros on all other ranks.
    """
    with tf.device("CPU:0"):
        holds, sends = tf.unstack(role_of(shard).read_value())
        is_holder = holds > 0
        is_sender = (sends > 0) | ((sends < 0) & (replica == 0))
    # Freed in each step: if a callback has assigned the state on all ranks, an outdated copy must
    # not pass for a holder's.
    tf.cond(is_holder, lambda: apply([pair]), lambda: free(shard))
    copy = first_copy(pair[1])
    with tf.device(copy.device):
        return tf.where(is_sender, copy.read_value(), tf.zeros([], copy.dtype))


def _by_weight(inner: keras.optimizers.Optimizer) -> dict[int, Slots]:
    shards: dict[int, Slots] = {}
    for slot, weight in slots_of(inner):
        shards.setdefault(id(weight), []).append(slot)
    return shards


def _shards_of(optimizer: keras.optimizers.Optimizer | None) -> list[Slots]:
    """Returns a list of slots for each weight.

    The state of an optimizer that wraps another, such as K-FAC, is left out and stays replicated.
    """
    shards: list[Slots] = []
    for inner in leaves(optimizer):
        shards.extend(_by_weight(inner).values())
    return shards
