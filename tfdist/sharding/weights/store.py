"""Moves whole values to the ranks' shards and back, outside of steps."""

import json
import threading
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.variables import read_copy
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import UsageError
from tfdist.sharding.weights.variable import Sharded
from tfdist.step.replicas import in_replica


class ShardStore:
    """Holds this rank's shards, and serves them to any rank that reads a variable.

    Scripts save, inspect and load weights on rank 0 alone. So reading and writing are requests,
    which the other ranks answer in their next barrier or when they exit. A rank keeps a shard until
    the variable is gone on all ranks.

    Args:
        group: All ranks.
        coordinator: Carries the requests.
        groups: Disjoint groups of ranks, each of which holds all shards.

    Attributes:
        is_in_step: Whether a step is being traced that will work on shards.
        fit_thread: The thread in which `fit` runs, if it does.
    """

    def __init__(
        self, group: ProcessGroup, coordinator: Coordinator, groups: Sequence[Sequence[int]]
    ) -> None:
        self._group = group
        self._coordinator = coordinator
        self._holders = groups[0]
        self.is_in_step = False
        self._rank = group.rank
        self.size = len(groups[0])
        self.place = next(list(ranks).index(self._rank) for ranks in groups if self._rank in ranks)
        self._registered: dict[int, Sharded] = {}
        self._gathered: list[np.ndarray] = []
        self.fit_thread: threading.Thread | None = None
        self._reading = threading.Lock()
        coordinator.serve = self._serve

    def create(self, variable: tf.Variable) -> Sharded:
        """Takes over the values of a variable."""
        return Sharded(variable, self)

    def register(self, variables: Sequence[Sharded]) -> None:
        """Numbers those that are new; all ranks must pass the same variables."""
        new = [each for each in variables if each.number is None]
        if new:
            self._free_unused(
                f"shard {len(new)} variables: "
                f"{', '.join(f'{each.shape} {each.dtype.name}' for each in new)}"
            )
        for number, each in enumerate(new, max(self._registered, default=-1) + 1) if new else ():
            each.number, self._registered[number] = number, each

    def _free_unused(self, purpose: str) -> None:
        are_alive = np.array(
            [True, *(each.variable() is not None for each in self._registered.values())], np.uint8
        )
        are_needed = self._group.all_gather_stacked(are_alive, purpose).max(0)[1:]
        self._registered = {
            number: each
            for (number, each), kept in zip(self._registered.items(), are_needed, strict=True)
            if kept
        }

    def scatter(self, variables: Sequence[Sharded], *, keeps_whole: bool = False) -> None:
        """Has rank 0's whole values replace the shards.

        On other ranks they arrive in the barrier that must follow.
        """
        if released := [each.name for each in variables if each.is_released]:
            raise UsageError(
                "This step was traced while a variable was sharded: compile its model again.",
                variable=released[0],
            )
        changed = (
            [each for each in variables if each.is_changed and each.variable() is not None]
            if self._rank == 0
            else []
        )
        while changed and changed[0].is_changed:
            self._coordinator.request(
                json.dumps(
                    {
                        "write": [(each.number, each.constant) for each in changed],
                        "keep": keeps_whole,
                    }
                )
            )
        for each in variables:
            if each.is_whole and not keeps_whole:
                each.drop_whole()

    def synchronize(self, variables: Sequence[Sharded]) -> None:
        """Makes the shards current, and frees whole values.

        All ranks must pass the same variables.
        """
        with tf.init_scope():
            self.register(variables)
            self.scatter(variables)
            self._coordinator.barrier(f"shard the values of {len(variables)} variables")

    def gather(self, sharded: Sharded) -> np.ndarray:
        """The whole value; any ranks may ask, for any variables."""
        if self.fit_thread not in (None, threading.current_thread()) and not in_replica():
            raise UsageError(
                "During `fit`, another thread cannot read a sharded variable, for example in a "
                "generator or PyDataset that calls the model. Compute what it needs in a "
                "callback.",
                variable=sharded.name,
                thread=threading.current_thread().name,
            )
        with self._reading:
            self._request_value(sharded)
            return self._gathered.pop()

    def _request_value(self, sharded: Sharded) -> None:
        self._coordinator.request(json.dumps({"read": sharded.number}))

    def _serve(self, texts: Sequence[str]) -> None:
        requests = [json.loads(text or "{}") for text in texts]
        wanted = sorted({request["read"] for request in requests if "read" in request})
        with tf.init_scope():
            for number in wanted:
                self._read(
                    self._registered[number], is_wanted=requests[self._rank].get("read") == number
                )
            # A rank that reads is at an earlier line of the script than one that writes, which asks
            # again.
            for number, constant in () if wanted else requests[0]["write"]:
                self._write(self._registered[number], constant, keeps_whole=requests[0]["keep"])

    def _read(self, sharded: Sharded, *, is_wanted: bool) -> None:
        whole = np.empty(sharded.layout[:2] if is_wanted else 0, sharded.dtype.as_numpy_dtype)
        for place, holder in enumerate(self._holders):
            own = np.asarray(read_copy(sharded.shard)) if holder == self._rank else None
            rows = sharded.layout.rows_of(place)
            values = self._broadcast(own, sharded, rows, holder)
            if is_wanted:
                whole[rows.start : rows.stop] = values
        if is_wanted:
            self._gathered.append(whole.reshape(sharded.shape))

    def _write(self, sharded: Sharded, constant: float | None, *, keeps_whole: bool) -> None:
        if constant is not None:
            sharded.set_shard(tf.fill(sharded.shard.shape, tf.constant(constant, sharded.dtype)))
        else:
            whole = (
                np.asarray(sharded.read()).reshape(sharded.layout[:2]) if self._rank == 0 else None
            )
            kept = []
            for place, rows in enumerate(map(sharded.layout.rows_of, range(self.size))):
                values = self._broadcast(
                    None if whole is None else whole[rows.start : rows.stop], sharded, rows, 0
                )
                if place == self.place:
                    sharded.set_shard(values.copy())  # a view would keep the whole value alive
                kept += [values] if keeps_whole and whole is None else []
            if kept:
                sharded.assign(tf.convert_to_tensor(np.concatenate(kept).reshape(sharded.shape)))
        sharded.is_changed = False
        if not keeps_whole or constant is not None:
            sharded.drop_whole()

    def _broadcast(
        self, values: np.ndarray | None, sharded: Sharded, rows: range, root: int
    ) -> np.ndarray:
        """As bytes, since not every backend has every dtype."""
        values = (
            np.empty((len(rows), sharded.layout.width), sharded.dtype.as_numpy_dtype)
            if values is None
            else values
        )
        if not rows:
            return values
        return (
            self._group.broadcast_array(values.reshape(-1).view(np.uint8), root)
            .view(values.dtype)
            .reshape(values.shape)
        )
