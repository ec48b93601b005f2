"""Finds the ranks that hold each shard of the weights or optimizer state, and moves shards.

A rank that has a shard is called a holder of that shard.
"""

from __future__ import annotations

import collections
import json
import math
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import cast, Literal, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import copies, fill, first_copy, read_copy, variable_path
from tfdist.cluster.world import World
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.named_subgroup import all_ranks, NamedSubgroup
from tfdist.comm.tensors import size_bytes
from tfdist.errors import StateLostError, UsageError
from tfdist.plans.assignment import assign_holders, assign_within_hosts
from tfdist.plans.shards import backup_ranks
from tfdist.sharding.held_slots import is_filled, Redundant, role_of, set_holders, Slots
from tfdist.sharding.weights.heap import FreedValues
from tfdist.sharding.weights.spill import Spill
from tfdist.sharding.weights.variable import ShardedPlacement
from tfdist.state.chunks import chunk_indices, read_chunk, view_of
from tfdist.state.offload import offload
from tfdist.state.placement import set_placement
from tfdist.step.replicas import in_replica
from tfdist.step.runner import StepRunner


class _Holding(NamedTuple):
    """One rank's report of the parts of a sharded variable that it has."""

    shard: list[int]  # start and stop in the flattened variable
    backup: list[int]
    is_placed: bool  # whether the shard has the rows that this rank should hold
    is_whole: bool  # whether this rank also has the full value
    is_changed: bool  # whether the script has assigned that value, so that the shards are stale
    constant: float | None  # the value of all assigned elements, if they are known to be equal


class _Source(NamedTuple):
    """A rank that can send a span of a flattened variable. Only that rank calls `read`."""

    span: range
    rank: int
    read: Callable[[], tf.Tensor]


class ShardStore:
    """Finds, copies and moves the shards of variables between steps.

    Every rank has one store. Steps work on the shards directly, with collectives on the devices.
    The store runs outside of their graphs, and sends through host memory. It has two clients:

    - Weight sharding stores *split variables* (`ShardedPlacement`): each rank holds some rows.
      With redundancy, a second rank receives a backup of those rows after each step.
    - Redundant optimizer sharding stores *slots*: the optimizer state of one weight, unsplit.
      Two ranks hold and update them, so a step needs no backup.

    The arguments give three modes:

    ```
    job        groups   redundancy   shards move
    plain      given    1            never (`is_fixed`)
    pipeline   none     1            to the ranks of their stage, by `synchronize` alone
    elastic    none     2            when ranks change; its steps run within `replayable`
    ```

    No table of holders is kept, since a rollback or a lost rank would outdate it. In every move
    the ranks first report what they hold. Then one holder broadcasts each part, and each rank
    keeps the elements that it needs (`_transfer`).

    Call order:

    ```
                       split variables                         slots
    first use          register, synchronize                   add_slots
    each step          prepare_step; back_up with redundancy
    reading, saving    gather, keep_all                        replicate_slots
    ranks will leave   hand_over                               rebalance_slots
    ranks changed      admit (if any joined), synchronize      rebalance_slots
    ```

    Scripts save, inspect and load weights on one rank alone. So `gather`, `keep_all` and `scatter`
    are requests, not collectives: the other ranks serve them in their next barrier, or when they
    exit (elastic ranks only if `is_needed_at_exit`). If ranks assign different values to a
    variable, rank 0's value is used.

    Failures: without redundancy, a lost rank ends the job. With redundancy, moves run within
    `StepRunner.commit`, which undoes and repeats them among the remaining ranks. Each move changes
    the shards before its last collective, so once any rank has committed the move, all ranks have
    their new shards. Steps and moves are undone from the state store's snapshot, which includes
    shards and backups. Moves change no replicated variable, so they pass `commit` an empty list. If
    every copy of a shard is lost, all ranks raise `StateLostError`.

    Args:
        runner: Supplies the process group and `commit`.
        coordinator: Carries barriers and requests.
        groups: Disjoint groups of ranks, each of which holds all shards in a layout that never
            changes. Without groups, shards may move among all ranks.
        redundancy: How many ranks hold each shard, on different hosts if possible.
        per_host: Whether hosts update their slots independently, so that each host needs a holder
            of every slot.

    Attributes:
        is_fixed: Whether there are `groups`. Shards then have static shapes, and steps need no
            additional barrier.
        num_shards: Into how many shards a new variable is split.
        shard_index: Which of them this rank holds.
        is_idle: Whether this rank is a new worker that has not begun a step with the others.
        is_in_step: Whether a step is being traced that will work on shards.
        is_needed_at_exit: Whether others may read this rank's shards after its script has ended.
        fit_thread: The thread in which `fit` runs, if it does.
        spill: Keeps full values on disk.
        freed_values: Releases the host memory of dropped values.
    """

    def __init__(
        self,
        runner: StepRunner,
        coordinator: Coordinator,
        groups: Sequence[Sequence[int]] = (),
        *,
        redundancy: Literal[1, 2] = 1,
        per_host: bool = False,
    ) -> None:
        self._runner = runner
        self._group = runner.group
        self._coordinator = coordinator
        self._per_host = per_host
        self.redundancy = redundancy
        self.is_fixed = bool(groups)
        self.groups: Sequence[Sequence[int]] = groups or [range(self._world.size)]

        own_group = next(ranks for ranks in self.groups if self._world.rank in ranks)
        self.num_shards = len(own_group)
        self.shard_index = own_group.index(self._world.rank)
        self.is_idle = self.is_joining
        self.is_in_step = False
        self.is_needed_at_exit = False
        self.fit_thread: threading.Thread | None = None
        self.spill = Spill(self._world.topology.local_size(self._world.rank))
        self.freed_values = FreedValues()

        self._registered: dict[int, ShardedPlacement] = {}
        # During a replayable step: how to restore each variable that the step has registered.
        self._undo_log: dict[ShardedPlacement, Callable[[], None]] | None = None
        # During a request of this rank: what to call with the value of each variable.
        self._readers: Mapping[ShardedPlacement, Callable[[np.ndarray], None]] = {}
        self._read_lock = threading.Lock()
        self._slots_assigned_for: World | None = None
        coordinator.serve = self._serve

    @property
    def _world(self) -> World:
        return self._group.global_world

    @property
    def is_joining(self) -> bool:
        """Whether this rank is a new worker that is not yet connected to the other ranks."""
        return self._group.is_joining

    @property
    def variables(self) -> list[ShardedPlacement]:
        """The registered split variables, in the same order on all ranks."""
        return [sharded for sharded in self._registered.values() if not sharded.is_released]

    # Registering split variables.

    def register(self, variables: Sequence[ShardedPlacement]) -> None:
        """Gives each new variable a number, by which ranks refer to it in their requests.

        This is a collective: every rank must call it with the same variables.
        """
        new = [sharded for sharded in variables if sharded.number is None]
        # With redundancy this may be a repeated step, in which only some ranks find new variables.
        if new and self.redundancy == 1:
            shapes = ", ".join(f"{sharded.shape} {sharded.dtype.name}" for sharded in new)
            self.free_unused(f"shard {len(new)} variables: {shapes}")

        for number, sharded in enumerate(new, max(self._registered, default=-1) + 1):
            if self._undo_log is not None:
                self._undo_log[sharded] = sharded.snapshot_holding()
            sharded.number = number
            self._registered[number] = sharded

        # Redundant shards are always divided among the ranks that are present.
        if self.redundancy > 1:
            self.num_shards = self._world.size
            self.shard_index = self._world.rank
            for sharded in variables:
                sharded.arrange(self.num_shards, self.shard_index)

    def free_unused(self, purpose: str = "free the shards of deleted variables") -> None:
        """Frees the shards of variables that all ranks have deleted.

        This is a collective: every rank must call it.
        """
        are_alive = [sharded.variable() is not None for sharded in self._registered.values()]
        are_needed = self._all_gather_flags(are_alive, purpose).max(axis=0)
        for number, is_needed in zip(list(self._registered), are_needed, strict=True):
            if not is_needed:
                del self._registered[number]

    def _unregister(self, sharded: ShardedPlacement) -> None:
        del self._registered[cast(int, sharded.number)]
        sharded.number = None

    # Bringing their shards up to date.

    def synchronize(self, variables: Sequence[ShardedPlacement]) -> None:
        """Gives each rank the current values of the rows that `arrange` has assigned it.

        This is a collective: every rank must call it with the same variables.
        """
        if self.is_idle:
            return
        purpose = f"shard the values of {len(variables)} variables"
        with tf.init_scope():
            self.register(variables)
            if self.is_fixed:
                self.scatter(variables)
                self._coordinator.barrier(purpose)
                return

            is_misplaced = not all(sharded.is_placed for sharded in variables)
            is_assigned = self._world.rank == 0 and any(sharded.is_changed for sharded in variables)
            if self._coordinator.barrier(purpose, is_misplaced or is_assigned):
                self._runner.commit(lambda: self._move_and_back_up(variables), list)
            for sharded in variables:
                if sharded.is_changed:  # Only the values of rank 0 count.
                    sharded.drop_whole()

    def scatter(self, variables: Sequence[ShardedPlacement], *, keeps_full: bool = False) -> None:
        """Overwrites the shards of the variables to which rank 0 has assigned a new value.

        If rank 0 has assigned nothing, nothing is sent. The other ranks receive their shards in the
        barrier that must follow. Full values are freed, unless `keeps_full`.
        """
        changed = []
        for sharded in variables:
            if sharded.is_released:
                raise UsageError(
                    "This step was traced while a variable was sharded: compile its model again.",
                    variable=sharded.name,
                )
            if sharded.is_changed and self._world.rank == 0 and sharded.variable() is not None:
                changed.append(sharded)

        # Reads are served first, so the request may have to be repeated.
        while changed and changed[0].is_changed:
            numbers = [sharded.number for sharded in changed]
            self._coordinator.request(json.dumps({"write": numbers, "keep": keeps_full}))
        for sharded in variables:
            if sharded.is_whole and not keeps_full:
                sharded.drop_whole()

    def prepare_step(
        self,
        used: Sequence[ShardedPlacement],
        written: Collection[ShardedPlacement],
        *,
        keeps_full: bool,
    ) -> None:
        """Brings the shards of the `used` variables up to date before a step.

        If shards can move, this also discards the full values and backups of the `written`
        variables, which the step will make stale.

        Every rank must call it just before the step's barrier.
        """
        if self.is_fixed:
            self.scatter(used, keeps_full=keeps_full)
            return
        # `replayable` has synchronized all variables but those that the step has registered.
        if self._undo_log is None or self._undo_log:
            self.synchronize(used)
        if written and self.fit_thread is None:
            self.is_needed_at_exit = True
        with tf.init_scope():
            for sharded in written:
                sharded.drop_whole()
                sharded.backup_span = range(0)

    def _move_and_back_up(self, variables: Sequence[ShardedPlacement]) -> None:
        self.register(variables)  # Ranks may have changed since the previous attempt.
        self._move(variables)
        self.back_up(variables)

    def _move(self, variables: Sequence[ShardedPlacement], *, keeps_full: bool = False) -> None:
        """Moves shards to their assigned ranks, one variable at a time to limit the memory use."""
        for sharded, holdings in self._locate(variables).items():
            if holdings[0].is_changed:
                self._move_assigned(sharded, holdings, keeps_full=keeps_full)
            elif not all(holding.is_placed for holding in holdings):
                sharded.hold(self._fetch(sharded, holdings, sharded.target_span))

    def _move_assigned(
        self, sharded: ShardedPlacement, holdings: Sequence[_Holding], *, keeps_full: bool
    ) -> None:
        if self.fit_thread is None:
            self.is_needed_at_exit = True

        span = sharded.target_span
        constant = holdings[0].constant
        if constant is not None:
            sharded.hold(tf.fill(sharded.shard_shape, tf.constant(constant, sharded.dtype)))
        elif keeps_full and self._world.rank != 0:
            full = self._fetch(sharded, holdings, _all_elements(sharded))
            # A view would keep the full value alive.
            sharded.hold(full[span.start : span.stop].copy())
            sharded.assign(tf.convert_to_tensor(full.reshape(sharded.shape)))
        else:
            sharded.hold(self._fetch(sharded, holdings, span))

        sharded.is_changed = False
        if constant is not None or not keeps_full:
            sharded.drop_whole()

    # Reading their full values.

    def gather(self, sharded: ShardedPlacement) -> np.ndarray:
        """Returns the full value of a variable.

        This is not a collective: one rank alone may call it, and ranks may ask for different
        variables.
        """
        if self.fit_thread not in (None, threading.current_thread()) and not in_replica():
            raise UsageError(
                "During `fit`, another thread cannot read a sharded variable, for example in a "
                "generator or PyDataset that calls the model. Compute what it needs in a "
                "callback.",
                variable=sharded.name,
                thread=threading.current_thread().name,
            )
        # A read that is repeated after a lost rank replaces the first attempt's value.
        received: collections.deque[np.ndarray] = collections.deque(maxlen=1)
        with self._read_lock:
            self._request_values({sharded: received.append})
        return received.pop().reshape(sharded.shape)

    def keep_all(self) -> None:
        """Gathers the full value of every variable, and keeps the values in a temporary file.

        This rank can then read the variables without help from other ranks. A kept value is dropped
        when a step changes its variable.
        """
        self._keep([sharded for sharded in self.variables if sharded.variable() is not None])

    def _keep(self, variables: Sequence[ShardedPlacement]) -> None:
        missing = [sharded for sharded in variables if not sharded.is_whole]
        if missing:
            self._request_values({sharded: sharded.keep for sharded in missing})

    def _request_values(
        self, readers: Mapping[ShardedPlacement, Callable[[np.ndarray], None]]
    ) -> None:
        self._readers = readers
        try:
            self._coordinator.request(json.dumps({"read": [sharded.number for sharded in readers]}))
        finally:
            self._readers = {}

    def _serve(self, texts: Sequence[str]) -> None:
        """Serves the request of each rank. The coordinator calls it on all ranks together."""
        requests = [json.loads(text or "{}") for text in texts]
        to_read: set[int] = set()
        for request in requests:
            to_read.update(request.get("read", ()))

        # A rank that reads is at an earlier line of the script than one that has assigned.
        with tf.init_scope():
            if to_read:
                variables = [self._registered[number] for number in sorted(to_read)]
                self._runner.commit(lambda: self._serve_reads(variables), list)
            else:
                variables = [self._registered[number] for number in requests[0]["write"]]
                self._move(variables, keeps_full=requests[0]["keep"])

    def _serve_reads(self, variables: Sequence[ShardedPlacement]) -> None:
        for sharded, holdings in self._locate(variables).items():
            before_assignment = [holding._replace(is_changed=False) for holding in holdings]
            reader = self._readers.get(sharded)
            if reader is None:
                self._fetch(sharded, before_assignment, range(0))
            else:
                reader(self._fetch(sharded, before_assignment, _all_elements(sharded)))
        if self.redundancy > 1:
            # In a failure a rank may miss the last collective, so nothing may depend on that one.
            self._locate([])

    # Keeping split variables when ranks change.

    def connect(self) -> NamedSubgroup:
        """Returns the subgroup of all current ranks, over which shards and backups are sent.

        This is a collective if ranks have changed: every rank must call it.
        """
        return self._group.split("redundant shards", all_ranks)

    def back_up(self, variables: Sequence[ShardedPlacement]) -> None:
        """Copies changed shards to the host memory of a second rank, if there is redundancy.

        This is a collective: every rank must call it.
        """
        if self.redundancy == 1:
            return
        transport = self.connect().transport
        rank = self._world.rank
        targets = backup_ranks(self._world.topology.hosts)
        source = targets.index(rank)

        def span_to_back_up(sharded: ShardedPlacement) -> range:
            if source == rank:  # It is the only rank.
                return range(0)
            return sharded.layout.span_of(sharded.layout.rows_of(source))

        are_stale = [sharded.backup_span != span_to_back_up(sharded) for sharded in variables]
        stale_anywhere = self._all_gather_flags(are_stale, "back up shards").any(axis=0)
        for index in np.flatnonzero(stale_anywhere).tolist():
            sharded = variables[index]
            span = span_to_back_up(sharded)
            own = np.asarray(read_copy(sharded.shard))
            received = np.empty(len(span), sharded.dtype.as_numpy_dtype)
            requests = []
            if span:
                requests.append(transport.receive(received, source))
            if own.size and source != rank:
                requests.append(transport.send(own, targets[rank]))
            transport.wait_all(requests)

            with tf.device("CPU:0"):
                fill(sharded.backup, received)
            sharded.backup_span = span
        self._group.barrier(lambda: "finish backing up shards")

    def replayable(
        self, step: Callable[[], object], trained: Callable[[], Collection[ShardedPlacement]] | None
    ) -> Callable[[], object]:
        """Wraps a step so that it can be repeated after a rank is lost.

        Each attempt moves the shards to the current ranks, runs the step, and backs up the shards.

        This is a collective: every rank must call it before the step's snapshot.

        Args:
            step: Runs the step.
            trained: Returns the variables of the model, if the step is one of `fit`.
        """
        if self.is_joining:
            return step
        if not self.is_idle:  # A worker joins after the others have passed this point.
            # Serves a rank that reads alone, which must not happen within the step.
            self._group.barrier(lambda: "take a step")
            if trained is not None and self._coordinator.has_join_requests:
                self._unshard_all_but(set(trained()))
        self.is_idle = False
        undo_log: dict[ShardedPlacement, Callable[[], None]] = {}

        def attempt() -> object:
            # A failed attempt may have traced the step and created variables on some ranks only.
            while undo_log:
                sharded, restore = undo_log.popitem()
                restore()
                self._unregister(sharded)

            self.connect()
            self.synchronize(self.variables)
            self._undo_log = undo_log
            try:
                result = step()
            finally:
                self._undo_log = None
            self.back_up(self.variables)
            undo_log.clear()
            return result

        return attempt

    def _unshard_all_but(self, trained: Collection[ShardedPlacement]) -> None:
        """Unshards all variables except `trained`, until their next use.

        A joining worker may not have created those variables.
        """
        others = [sharded for sharded in self.variables if sharded not in trained]
        self._keep(others)
        self._group.barrier(lambda: "admit workers")
        for sharded in others:
            sharded.is_changed = True
            self._unregister(sharded)

    def admit(self, trained: Sequence[ShardedPlacement]) -> None:
        """Renumbers the variables, and sends their full values to the joining workers.

        The callbacks of those workers may read the values.

        This is a collective: every rank must call it, the joining workers too.
        """
        for sharded in list(self._registered.values()):
            self._unregister(sharded)
        self.register(trained)
        if self.is_idle:
            for sharded in trained:
                sharded.drop_whole()

        for sharded, holdings in self._locate(self.variables).items():
            if self.is_idle:
                sharded.keep(self._fetch(sharded, holdings, _all_elements(sharded)))
            else:
                self._fetch(sharded, holdings, range(0))

    def hand_over(self, *, is_leaving: bool) -> None:
        """Moves all shards to the ranks that stay, if a shard and its backup would both leave.

        This is a collective: every rank must call it, within `commit`.
        """
        staying = self._staying_ranks(is_leaving)
        pairs = enumerate(backup_ranks(self._world.topology.hosts))
        if any(rank not in staying and backup not in staying for rank, backup in pairs):
            index = len(staying) if is_leaving else staying.index(self._world.rank)
            for sharded in self.variables:
                sharded.arrange(len(staying), index)
            self._move(self.variables)
        self._group.barrier(lambda: "finish handing over shards")

    # Slots.

    def add_slots(self, shards: Sequence[Slots]) -> None:
        """Chooses the ranks that will hold each weight's slots, and frees the slots elsewhere.

        Every rank must have the slots at first. Nothing is sent, since every rank computes the same
        assignment.
        """
        if not shards:
            return
        self._slots_assigned_for = self._world
        ranks = range(self._world.size)
        plan = self._plan_slots(shards, [ranks] * len(shards), ranks)
        for shard, holders in zip(shards, plan, strict=True):
            # A joining worker is never rank 0, so it holds nothing.
            set_holders(shard, [0] if self.is_joining else holders, self._world.rank)
            for slot in shard:
                set_placement([slot], Redundant(slot, role_of(shard), self._differs_by_host))

    def locate_slots(self, shards: Sequence[Slots]) -> list[list[int]]:
        """Returns the ranks that hold each shard, or raises `StateLostError` if one has none.

        This is a collective: every rank must call it.
        """
        purpose = "find the sharded optimizer state; within `fit`, all ranks must save"
        table = self._all_gather_flags([is_filled(shard) for shard in shards], purpose)
        lost = np.flatnonzero(~table.any(axis=0)).tolist()
        if lost:
            raise StateLostError(
                "Both ranks that held a shard of the optimizer state are lost. Restart the job "
                "from a checkpoint of CheckpointAndResume; without `shard_optimizer`, every rank "
                "holds the whole state.",
                lost_shards=len(lost),
                variable=variable_path(shards[lost[0]][0]),
            )
        return [np.flatnonzero(column).tolist() for column in table.T]

    def rebalance_slots(self, shards: Sequence[Slots], *, is_leaving: bool) -> None:
        """Divides slots among the ranks that stay, and restores their redundancy.

        This is a collective: every rank must call it, within `commit`.
        """
        world = self._world
        holders = self.locate_slots(shards)
        plan = self._plan_slots(shards, holders, self._staying_ranks(is_leaving))
        if self._per_host and not self._differs_by_host():
            holders = [ranks[:1] for ranks in holders]

        for shard, old, new in zip(shards, holders, plan, strict=True):
            self._copy_slots(shard, old, new)
            set_holders(shard, new, world.rank)
        self._group.barrier(lambda: "finish copying optimizer state")
        self._slots_assigned_for = world

    def replicate_slots(self, shards: Sequence[Slots], *, equalizes: bool = False) -> None:
        """Gives every rank a copy of all slots.

        With `per_host`, the values of a slot may differ between hosts. If `equalizes` is set, all
        hosts then take the values of the lowest rank that holds the slot.

        This is a collective: every rank must call it.
        """

        def replicate() -> None:
            for shard, holders in zip(shards, self.locate_slots(shards), strict=True):
                sources = holders[:1] if equalizes and self._per_host else holders
                self._copy_slots(shard, sources, range(self._world.size))
            self._group.barrier(lambda: "finish copying optimizer state")

        if self.is_joining:  # This worker has skipped a `fit` that the job had finished.
            for slot in tf.nest.flatten(shards):
                with tf.device("CPU:0"):
                    offload(copies(slot), tf.zeros(slot.shape, slot.dtype))
        elif shards:
            self._runner.commit(replicate, list)

    def _differs_by_host(self) -> bool:
        """Returns whether slot values may differ between hosts.

        That needs `per_host`, and ends when the set of ranks changes: all hosts then take the
        values of the lowest rank that holds each slot.
        """
        return self._per_host and self._slots_assigned_for is self._world

    def _plan_slots(
        self, shards: Sequence[Slots], holders: Sequence[Collection[int]], ranks: Sequence[int]
    ) -> list[list[int]]:
        sizes = [sum(map(size_bytes, shard)) for shard in shards]
        hosts = {rank: self._world.topology.hosts[rank] for rank in ranks}
        if self._per_host and len(set(hosts.values())) > 1:
            return assign_within_hosts(sizes, hosts)
        return assign_holders(sizes, holders, hosts)

    def _copy_slots(self, shard: Slots, holders: Sequence[int], targets: Sequence[int]) -> None:
        receivers = set(targets) - set(holders)
        if not receivers:
            return
        is_receiver = self._world.rank in receivers
        for slot in shard:
            span = _all_elements(slot)
            source = _Source(span, holders[0], partial(view_of, first_copy(slot)))
            values = self._transfer([source], span if is_receiver else range(0), slot.dtype)
            if is_receiver:
                # The next step moves it to the GPUs, if this rank still holds it then.
                with tf.device("CPU:0"):
                    offload(copies(slot), tf.convert_to_tensor(values.reshape(slot.shape)))

    # The collectives that moves are made of.

    def _all_gather_flags(self, flags: Sequence[bool], purpose: str) -> np.ndarray:
        """Returns a matrix with the flags of each rank as a row."""
        padded = np.array([*flags, False], np.int8)  # A message must not be empty.
        return self._group.all_gather_stacked(padded, purpose)[:, :-1]

    def _staying_ranks(self, is_leaving: bool) -> list[int]:
        """Returns the ranks that do not leave, or all ranks if all leave."""
        table = self._all_gather_flags([not is_leaving], "find the ranks that leave")
        return np.flatnonzero(table).tolist() or list(range(len(table)))

    def _locate(
        self, variables: Sequence[ShardedPlacement]
    ) -> dict[ShardedPlacement, list[_Holding]]:
        """Returns what each rank has of each variable.

        This method must not enter a barrier, since it also runs while a barrier serves requests.
        """
        own = json.dumps([_holding_of(sharded) for sharded in variables])
        reports = [json.loads(text) for text in self._coordinator.gather_texts(own)]
        holdings = {}
        for index, sharded in enumerate(variables):
            holdings[sharded] = [_Holding(*report[index]) for report in reports]
        return holdings

    def _fetch(
        self, sharded: ShardedPlacement, holdings: Sequence[_Holding], wanted: range
    ) -> np.ndarray:
        """Returns the elements of a variable that this rank wants.

        If rank 0 has assigned a new value, the elements come from that value. Otherwise they come
        from the shards and backups or, if those are incomplete, from a full value that some rank
        has kept.
        """
        sources = _shard_sources(sharded, holdings)
        elements = _all_elements(sharded)
        is_complete = sum(len(source.span) for source in sources) == len(elements)
        if is_complete and not holdings[0].is_changed:
            return self._transfer(sources, wanted, sharded.dtype)

        # Callbacks rescale the shards of velocities, but not their kept values.
        may_be_stale = sharded.is_slot and self.fit_thread is not None
        for rank, holding in enumerate(holdings):
            if holding.is_changed or (holding.is_whole and not may_be_stale):
                if holding.constant is not None:
                    return np.full(len(wanted), holding.constant, sharded.dtype.as_numpy_dtype)
                source = _Source(elements, rank, sharded.read)
                return self._transfer([source], wanted, sharded.dtype)
        raise StateLostError(
            "Both ranks that held a shard of a variable are lost. Restart the job from a "
            "checkpoint of CheckpointAndResume.",
            variable=sharded.name,
        )

    def _transfer(self, sources: Sequence[_Source], wanted: range, dtype: tf.DType) -> np.ndarray:
        """Broadcasts each source in chunks, and returns the elements that this rank wants."""
        result = np.empty(len(wanted), dtype.as_numpy_dtype)
        for source in sources:
            local = None
            if source.rank == self._world.rank:
                local = source.read()
                with tf.device(local.device):
                    local = tf.reshape(local, [-1])

            for (part,) in chunk_indices([len(source.span)], result.itemsize):
                span = source.span[part]
                if local is None:
                    chunk = np.empty(len(span), result.dtype)
                else:
                    chunk = read_chunk(local, (part,))
                # Not every backend supports every dtype, so send bytes.
                received = self._group.broadcast_array(chunk.view(np.uint8), source.rank)

                start = max(span.start, wanted.start)
                stop = min(span.stop, wanted.stop)
                if start < stop:
                    overlap = received.view(result.dtype)[start - span.start : stop - span.start]
                    result[start - wanted.start : stop - wanted.start] = overlap
        return result


def _all_elements(variable: ShardedPlacement | tf.Variable) -> range:
    return range(math.prod(variable.shape))


def _holding_of(sharded: ShardedPlacement) -> _Holding:
    # A deleted variable has taken its full value along, and no longer needs it.
    if sharded.variable() is None and sharded.is_on_device and not sharded.store.is_fixed:
        sharded.assign(tf.zeros(sharded.shape, sharded.dtype))
    return _Holding(
        shard=[sharded.span.start, sharded.span.stop],
        backup=[sharded.backup_span.start, sharded.backup_span.stop],
        is_placed=sharded.is_placed,
        is_whole=sharded.is_whole,
        is_changed=sharded.is_changed,
        constant=sharded.constant,
    )


def _shard_sources(sharded: ShardedPlacement, holdings: Sequence[_Holding]) -> list[_Source]:
    """Returns the rank to read from for each shard of a variable that still exists.

    That is the lowest rank that holds the shard or, if no rank does, a rank that has its backup. A
    shard with neither is left out.
    """
    sources: dict[range, _Source] = {}
    for rank, holding in enumerate(holdings):
        span = range(*holding.shard)
        sources.setdefault(span, _Source(span, rank, partial(read_copy, sharded.shard)))
    for rank, holding in enumerate(holdings):
        span = range(*holding.backup)
        sources.setdefault(span, _Source(span, rank, partial(read_copy, sharded.backup)))
    return [source for source in sources.values() if source.span]
