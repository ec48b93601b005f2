"""The shards of an elastic job, each with a backup on a second rank."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable, Collection, Sequence
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import fill, read_copy
from tfdist.cluster.world import World
from tfdist.comm.backends.membership import Membership
from tfdist.comm.backends.p2p.backend import PlannedSubgroup
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.comm.coordinator import Coordinator
from tfdist.plans.shards import backup_ranks
from tfdist.sharding.weights.movable import Movable, MovableStore
from tfdist.sharding.weights.variable import Sharded
from tfdist.step.runner import StepRunner


class RedundantStore(MovableStore):
    """Divides each variable among the current ranks.

    Each operation changes shards and backups before its last collective: once any rank has
    committed it, all have their new ones.

    Attributes:
        subgroup: The ranks as of `connect`, over TCP: the subgroups of MPI and Horovod do not
            survive the loss of a rank.
        is_needed: Whether another rank may need this one's shards after its script has ended.
    """

    subgroup: PlannedSubgroup

    def __init__(self, runner: StepRunner, coordinator: Coordinator, members: Membership) -> None:
        super().__init__(runner, coordinator)
        self._mesh = members.mesh
        self.is_idle = members.is_joining
        self.is_needed = False
        self._connected: World | None = None
        # Those that the running step has registered.
        self._new: dict[Movable, Callable[[], None]] | None = None
        self._pid = os.getpid()

    @property
    def variables(self) -> list[Movable]:
        return [cast(Movable, each) for each in self._registered.values() if not each.is_released]

    def connect(self) -> None:
        """Continues with the current ranks, all of which call it."""
        if self._connected is self._group.global_world:
            return
        ranks = self._group.all_gather_stacked(
            np.array(self._mesh.rank), "connect the holders of shards"
        ).tolist()
        if self._connected is None:
            self._transport = TcpTransport(self._mesh, ranks)
            # By now it runs before the handler that leaves the job.
            atexit.register(self._serve_at_exit)
        else:
            self._transport.connect(ranks)
        self._connected, self.subgroup = self._group.global_world, PlannedSubgroup(self._transport)

    def register(self, variables: Sequence[Sharded]) -> None:
        if self._new is not None:
            self._new |= {
                each: each.snapshot()
                for each in cast(Sequence[Movable], variables)
                if each.number is None
            }
        super().register(variables)
        self.size, self.place = self._group.size, self._group.rank
        for each in variables:
            each.arrange(self.size, self.place)

    def _free_unused(self, purpose: str) -> None:
        """Does nothing: within an operation that is repeated, only some ranks might get to it."""

    def free_unused(self) -> None:
        """Forgets the variables that are gone on all ranks, which all call it."""
        super()._free_unused("free the shards of deleted variables")

    def _move(self, variables: Sequence[Movable]) -> None:
        if self.fit_thread is None:
            self.is_needed |= any(holdings[0].is_changed for holdings in self._holdings(variables))
        self.register(variables)  # ranks may have changed again
        super()._move(variables)
        self.back_up(variables)

    def back_up(self, variables: Sequence[Movable]) -> None:
        self.connect()
        rank = self._group.rank
        targets = backup_ranks(self._group.global_world.topology.hosts)
        source = targets.index(rank)
        spans = [
            each.layout.span_of(each.layout.rows_of(source)) if source != rank else range(0)
            for each in variables
        ]
        stale = np.array(
            [each.backup_span != span for each, span in zip(variables, spans, strict=True)] + [0],
            np.int8,
        )
        for index in np.flatnonzero(
            self._group.all_gather_stacked(stale, "back up shards").max(0)
        ).tolist():
            each = variables[index]
            span = spans[index]
            own = np.asarray(read_copy(each.shard))
            received = np.empty(len(span), each.dtype.as_numpy_dtype)
            requests = [self._transport.receive(received, source)] if span else []
            requests += (
                [self._transport.send(own, targets[rank])] if own.size and source != rank else []
            )
            self._transport.wait_all(requests)
            with tf.device("CPU:0"):
                fill(each.backup, received)
            each.backup_span = span
        self._group.barrier(lambda: "finish backing up shards")

    def replayable(
        self, step: Callable[[], object], trained: Callable[[], Collection[Sharded]] | None
    ) -> Callable[[], object]:
        """See `Weights.replayable`."""
        if not self.is_idle:  # a worker joins after the others have passed this
            # Serves a rank that reads alone, which must not happen within the step.
            self._group.barrier(lambda: "take a step")
            if trained is not None and self._coordinator.has_join_requests:
                self._release_others(set(trained()))
        self.is_idle = False
        new = dict[Movable, Callable[[], None]]()

        def run() -> object:
            # A failed attempt has traced the step, perhaps not on all ranks, and may have created
            # them.
            while new:
                each, restore = new.popitem()
                restore()
                self._unregister(each)
            self.connect()
            self.synchronize(self.variables)
            self._new = new
            try:
                result = step()
            finally:
                self._new = None
            self.back_up(self.variables)
            new.clear()
            return result

        return run

    def prepare(self, used: Sequence[Sharded], written: Collection[Sharded]) -> None:
        """Called by each step before its barrier."""
        if self._new is None or self._new:  # else `replayable` has done so
            self.synchronize(used)
        self.is_needed |= bool(written) and self.fit_thread is None
        for each in cast(Collection[Movable], written):
            each.drop_whole()
            each.backup_span = range(0)

    def keep_all(self) -> None:
        """Lets this rank read each variable without the others, until a step changes it."""
        if wanted := {
            each.number: each.keep
            for each in self.variables
            if not each.is_whole and each.variable() is not None
        }:
            self._request(dict(wanted))

    def _release_others(self, trained: Collection[Sharded]) -> None:
        """Joining workers may not know other variables than the trained ones, so those are whole
        until their next use.
        """
        others = [each for each in self.variables if each not in trained]
        if wanted := {each.number: each.keep for each in others if not each.is_whole}:
            self._request(dict(wanted))
        self._group.barrier(lambda: "admit workers")
        for each in others:
            each.is_changed = True
            self._unregister(each)

    def admit(self, trained: Sequence[Sharded]) -> None:
        """Numbers the variables alike on all ranks, and sends their values to joining workers,
        whose callbacks may read them.
        """
        for each in self._registered.values():
            each.number = None
        self._registered = {}
        self.register(trained)
        for each in trained if self.is_idle else ():
            each.drop_whole()
        for each, holdings in zip(self.variables, self._holdings(self.variables), strict=True):
            whole = self._assemble(each, holdings)
            if self.is_idle:
                each.keep(whole)

    def hand_over(self, *, is_leaving: bool) -> None:
        """Moves all shards to the ranks that stay, if a shard and its backup would leave
        together.
        """
        leaves = (
            self._group.all_gather_stacked(np.array(int(is_leaving)), "find the ranks that leave")
            > 0
        )
        if (
            not leaves.all()
            and (leaves & leaves[backup_ranks(self._group.global_world.topology.hosts)]).any()
        ):
            size = int(sum(~leaves))
            place = int(sum(~leaves[: self._group.rank]))
            for each in self.variables:
                each.arrange(size, size if is_leaving else place)
            super()._move(self.variables)
        self._group.barrier(lambda: "finish handing over shards")

    def _unregister(self, each: Movable) -> None:
        del self._registered[cast(int, each.number)]
        each.number = None

    def _serve_at_exit(self) -> None:
        if (
            self.is_needed
            and os.getpid() == self._pid
            and not (self._coordinator.has_failed or self._mesh.is_broken)
        ):
            self._coordinator.is_elastic = False  # so it waits for the others, as in any job
            self._coordinator.leave()
