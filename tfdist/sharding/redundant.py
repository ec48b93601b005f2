"""Optimizer sharding for elastic jobs: two ranks hold and update each shard."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TypeVar

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import Call, current_call, is_running
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.optimizers.slots import check_slots, slots_of
from tfdist._compat.variables import copies, fill, first_copy, variable_path
from tfdist.cluster.world import World
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.tensors import Gradient, size_bytes
from tfdist.compatibility import Feature, Features
from tfdist.errors import StateLostError
from tfdist.integration.optimizers.update_hook import hook_updates
from tfdist.plans.assignment import assign_holders, assign_within_hosts
from tfdist.sharding.held_slots import free, is_filled, Redundant, role_of, Slots, UNSHARDED
from tfdist.state.chunks import chunk_indices, read_chunk, view_of
from tfdist.state.placement import PER_RANK, placement_of, REPLICATED, set_placement
from tfdist.step.components import Pairs, Updater
from tfdist.step.runner import StepRunner
from tfdist.xla.scopes import outside_xla

_Result = TypeVar("_Result")


class RedundantSharding(Updater):
    """Shards the optimizer state so that it survives the loss of any rank, or of any host if there
    are several.

    ```
    a step          gradients are all-reduced
                    both holders of a weight's state update it      under a `tf.cond` on a variable, outside of XLA
                    the new weights are all-reduced                 one holder gives them, all other ranks give zeros
    ranks change    shards are copied to their new holders          the graph stays: nothing is traced or compiled for it
    ```

    Every operation here changes shards before its last collective. So once any rank has committed
    it, all have their new shards. With local steps each host has a holder, whose values are its own
    until ranks change; then all take the first that is left.
    """

    has_local_state = False

    def __init__(self, runner: StepRunner) -> None:
        self._runner = runner
        self._group = runner.group
        self._shards: list[Slots] = []
        self._balanced_for: tuple[World | None, int] = None, 0
        self._assigned_for: World | None = None
        self._gathered: keras.optimizers.Optimizer | None = None
        self._released: keras.optimizers.Optimizer | None = None
        self._gathered_at = self._group.global_world, 0, 0
        runner.state.register("shards", self)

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
            # This step may have built it.
            if (call := current_call()) is not None and call.method == "fit":
                self.release(call.model.optimizer)
        shards = _by_weight(optimizer)
        sharded = [(gradient, weight) for gradient, weight in pairs if id(weight) in shards]
        with outside_xla():  # it would compile an update when a rank first takes it over
            replica = self._group.local_shards()[0][0]
            terms = [
                [_update_if_held(pair, shards[id(pair[1])], apply, replica)] for pair in sharded
            ]
        weights = [weight for _, weight in sharded]
        reduce = (
            (lambda _: self._of_host(weights, shards))
            if self._group.is_isolated
            else self._runner.all_reduce
        )
        for weight, new in zip(
            weights, self._group.mirror(reduce(terms), weights) if terms else (), strict=True
        ):
            for copy, value in zip(copies(weight), self._runner.context.copies(new), strict=True):
                with tf.device(copy.device):
                    copy.assign(value)
        return apply([(gradient, weight) for gradient, weight in pairs if id(weight) not in shards])

    def _of_host(
        self, weights: Sequence[tf.Variable], shards: Mapping[int, Slots]
    ) -> list[tf.Tensor]:
        """The new weights of a local step: the mean over the holders in reach, or this rank's own
        if there is none.
        """
        with outside_xla():
            dtype = (
                tf.float64 if any(weight.dtype == tf.float64 for weight in weights) else tf.float32
            )
            own = [tf.cast(first_copy(weight).read_value(), dtype) for weight in weights]
            holds = [
                tf.cast(role_of(shards[id(weight)]).read_value()[0], dtype) for weight in weights
            ]
            terms = [*map(tf.multiply, own, holds), *holds]
            sums = split(self._runner.sync.sum_over_peers(join(terms)), terms)
            found = zip(weights, own, sums[: len(own)], sums[len(own) :], strict=True)
            return [
                tf.cast(tf.where(count > 0, total / count, old), weight.dtype)
                for weight, old, total, count in found
            ]

    def _is_by_host(self) -> bool:
        return self._runner.sync.has_local_steps and self._assigned_for is self._group.global_world

    def _plan(
        self, shards: Sequence[Slots], holders: Sequence[Collection[int]], hosts: Mapping[int, str]
    ) -> list[list[int]]:
        if self._runner.sync.has_local_steps and len(set(hosts.values())) > 1:
            return assign_within_hosts(_sizes(shards), hosts)
        return assign_holders(_sizes(shards), holders, hosts)

    def release(self, optimizer: keras.optimizers.Optimizer) -> None:
        if not is_running():  # a custom training loop keeps all state on every rank
            return
        # Ranks may have changed while another model was trained.
        if optimizer is not self._released:
            self._released = optimizer
            self._balanced_for = (None, 0)
        self._shards, hosts = (
            _shards_of(optimizer),
            dict(enumerate(self._group.global_world.topology.hosts)),
        )
        new = [shard for shard in self._shards if placement_of(shard[0]) in (REPLICATED, PER_RANK)]
        self._assigned_for = self._group.global_world if new else self._assigned_for
        for shard, holders in zip(new, self._plan(new, [hosts] * len(new), hosts), strict=True):
            # A joining worker is never rank 0.
            self._assign(shard, [0] if self._runner.recovery.is_joining else holders)
            for slot in shard:
                set_placement([slot], Redundant(slot, role_of(shard), self._is_by_host))

    def before_step(self) -> None:
        if (
            (call := current_call()) is not None
            and call.method == "fit"
            and call.model.optimizer is not self._released
        ):
            self.release(call.model.optimizer)  # a callback has trained another model
        # An operation of its own, or the step's snapshot would hold the whole state.
        if self._gathered is not None:
            self.rebalance(is_leaving=False)

    def rebalance(self, *, is_leaving: bool | None = None) -> None:
        world, num_restores = self._balanced_for
        is_balanced = (
            world is self._group.global_world and num_restores == self._runner.state.num_restores
        )
        if not self._shards or self._runner.recovery.is_joining:
            return
        if is_leaving is not None:  # between two steps
            self._runner.commit(lambda: self._rebalance(is_leaving), list)
        elif not is_balanced:
            self._rebalance(is_leaving=False)
        self._gathered = None

    def _rebalance(self, is_leaving: bool) -> None:
        holders = self._holders(self._shards)
        world = self._group.global_world
        leaving = self._group.all_gather_stacked(
            np.array(int(is_leaving)), "assign optimizer state to ranks"
        )
        hosts = {
            rank: host
            for rank, host in enumerate(world.topology.hosts)
            if leaving.all() or not leaving[rank]
        }
        sources = (
            [ranks[:1] for ranks in holders]
            if self._runner.sync.has_local_steps and not self._is_by_host()
            else holders
        )
        self._copy(self._shards, sources, self._plan(self._shards, holders, hosts), self._assign)
        self._assigned_for, self._balanced_for = world, (world, self._runner.state.num_restores)

    @contextlib.contextmanager
    def gathered(self, optimizer: keras.optimizers.Optimizer | None) -> Iterator[None]:
        # It stays whole until the next step, so that a rank can repeat alone the save of one that
        # is lost meanwhile.
        runner = self._runner
        world, num_committed, num_restores = self._gathered_at
        is_repeated = (
            world is not self._group.global_world and num_committed == runner.recovery.num_committed
        )
        is_whole = self._gathered is optimizer and (
            is_repeated or num_restores == runner.state.num_restores
        )
        if not is_whole and self._gather(optimizer):
            self._gathered = optimizer
        if self._gathered is optimizer and not (is_whole and is_repeated):
            self._gathered_at = (
                self._group.global_world,
                runner.recovery.num_committed,
                runner.state.num_restores,
            )
        yield

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        if completed:
            for shard in self._gather(model.optimizer, of_first=self._runner.sync.has_local_steps):
                set_placement(shard, REPLICATED)
                role_of(shard).assign(UNSHARDED)
            if all(placement_of(shard[0]) is REPLICATED for shard in self._shards):
                self._shards = []
                self._gathered = None
                self._released = None

    def state_dict(self, model: keras.Model) -> Mapping[str, np.ndarray]:
        """Adds nothing to a checkpoint, but refuses one that would lack a shard."""
        self._holders(_shards_of(model.optimizer))
        return {}

    def load_state_dict(self, model: keras.Model, state: Mapping[str, np.ndarray]) -> None:
        """Does nothing: both holders have loaded each shard."""

    def _gather(
        self, optimizer: keras.optimizers.Optimizer | None, *, of_first: bool = False
    ) -> list[Slots]:
        """Gives every rank all shards that were released, and returns them; if `of_first`, holders
        take the first one's too.
        """

        def send() -> None:
            sources = [ranks[:1] if of_first else ranks for ranks in self._holders(shards)]
            self._copy(shards, sources, [range(self._group.size)] * len(shards))

        shards = [
            shard for shard in _shards_of(optimizer) if placement_of(shard[0]) is not REPLICATED
        ]
        if self._runner.recovery.is_joining:  # it has skipped a `fit` that the job had finished
            for copy in (copy for shard in shards for slot in shard for copy in copies(slot)):
                fill(copy, tf.zeros(copy.shape, copy.dtype))
        elif shards:
            self._runner.commit(send, list)
        return shards

    def _holders(self, shards: Sequence[Slots]) -> list[list[int]]:
        """The ranks that have each shard; all ranks must call it."""
        # Never empty.
        held = np.array(
            [all(is_filled(first_copy(slot)) for slot in shard) for shard in shards] + [1], np.int8
        )
        table = self._group.all_gather_stacked(
            held, "find the sharded optimizer state; within `fit`, all ranks must save"
        )
        holders = [np.flatnonzero(column).tolist() for column in table.T[:-1]]
        if lost := [
            variable_path(shard[0])
            for shard, ranks in zip(shards, holders, strict=True)
            if not ranks
        ]:
            raise StateLostError(
                "Both ranks that held a shard of the optimizer state are lost. Restart the job "
                "from a checkpoint of CheckpointAndResume; without `shard_optimizer`, every rank "
                "holds the whole state.",
                lost_shards=len(lost),
                variable=lost[0],
            )
        return holders

    def _copy(
        self,
        shards: Sequence[Slots],
        holders: Sequence[Sequence[int]],
        targets: Sequence[Sequence[int]],
        then: Callable[[Slots, Sequence[int]], None] = lambda shard, ranks: None,
    ) -> None:
        """Sends each shard to those of its targets that lack it."""
        for shard, sources, ranks in zip(shards, holders, targets, strict=True):
            receivers = set(ranks) - set(sources)
            for slot in shard if receivers else ():
                self._send(slot, sources[0], receivers)
            then(shard, ranks)
        self._group.barrier(lambda: "finish copying optimizer state")

    def _send(self, slot: tf.Variable, source: int, receivers: Collection[int]) -> None:
        rank = self._group.rank
        local = view_of(first_copy(slot))
        values = np.empty(slot.shape, slot.dtype.as_numpy_dtype)
        for index in chunk_indices(values.shape, values.itemsize):
            chunk = self._group.broadcast_array(
                read_chunk(local, index) if rank == source else np.asarray(values[index]), source
            )
            if rank in receivers:
                values[index] = chunk
        for copy in copies(slot) if rank in receivers else ():
            fill(copy, values)

    def _assign(self, shard: Slots, holders: Sequence[int]) -> None:
        world = self._group.global_world
        role_of(shard).assign([int(world.rank in holders), int(world.rank == holders[0])])
        if world.rank not in holders:
            free(shard)


def _update_if_held(
    pair: tuple[Gradient, tf.Variable],
    shard: Slots,
    apply: Callable[[Pairs], object],
    replica: tf.Tensor,
) -> tf.Tensor:
    """Returns this rank's term of the new weight."""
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
    """The state of wrappers, such as K-FAC's factors, stays replicated."""
    return [shard for inner in leaves(optimizer) for shard in _by_weight(inner).values()]


def _sizes(shards: Sequence[Slots]) -> list[int]:
    return [sum(map(size_bytes, shard)) for shard in shards]
