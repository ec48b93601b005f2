"""The process group: the only interface through which tfdist's features communicate."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute.values import Mirrored

from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.local import connect
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.comparison import Comparison
from tfdist.comm.executor import create_local_executor, Executor
from tfdist.comm.gather import gather_samples, Samples
from tfdist.comm.graph_state import graph_state
from tfdist.comm.mirroring import mirror
from tfdist.comm.named_subgroup import NamedSubgroup, Partition, Usage
from tfdist.comm.reducers.factory import ReducerFactory
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.sparse import begin_sparse
from tfdist.comm.step_clock import StepClock
from tfdist.comm.tensors import Copies, gather_strings, Gradient, host_variable
from tfdist.errors import TfdistError, UnsupportedError
from tfdist.xla.scopes import is_compiled_for_gpus, outside_xla

if TYPE_CHECKING:
    from tfdist.comm.reducers.elastic import ElasticReducer

_Batch = TypeVar("_Batch")
_Result = TypeVar("_Result")
Purpose = Callable[[], str]
"""Says what a rank is about to do, for the consistency check of a barrier."""
EVEN = 2**62
"""The bit of a batch's fingerprint that says that all replicas have equally many of its samples."""


class ProcessGroup:
    """Collectives over all devices of all ranks, on graph or eager tensors and host arrays.

    A rank is a process, and has one replica of the model on each of its devices. Each rank keeps
    one process group for the life of its strategy. The group decides who takes part in a
    collective; its executor fuses and orders the messages, and a backend sends them.

    **Barriers.** All ranks must call the same collectives in the same order. A barrier checks this:
    each rank states its purpose, and if the purposes differ, all raise `RankMismatchError` rather
    than hang. A step has one barrier, `step_barrier`, which its collectives wait for.

    **Subgroups.** `split` divides the ranks under a name, and `group[name]` returns this rank's
    part, so that features share subgroups without knowing each other. Their collectives have no
    barrier.

    **Local steps.** While a sync policy's local step is traced or run eagerly, `in_local_step` is
    set. `rank` is then 0, `size` is 1, and `barrier`, `all_reduce` and `all_gather` stay within
    this rank. Subgroups, `broadcast_from` and `round_barrier` still reach other ranks. The
    collectives on host values must not be called then.

    **When ranks change.** A lost rank shows as a closed connection or a time-out, which raises
    `ConnectionError` or TensorFlow's `OpError` in the collective that needs it. That ends the job,
    unless it is elastic. Then recovery calls, on all remaining ranks:

    ```
    disconnect     stops the subgroups; recovery then undoes the step and reconnects the backend
    reconfigure    installs the new ranks, numbered from 0 again; recovery repeats the step
    ```

    Traced graphs stay valid, unless they have set `has_constants`. A subgroup is connected again by
    the next `split` with its name, and a graph that uses one must set `has_constants`. Subgroups
    for "local steps" and "background" need neither a new `split` nor `has_constants`. With those,
    ranks notice a loss in different steps, so there is no step that all could repeat. Their
    all-reduces return this rank's own values until the ranks next synchronize their weights, and
    recovery calls `connect` for them.

    Attributes:
        global_world: All ranks, also during a local step.
        in_local_step: Whether the step runner is within a local step.
        has_constants: Whether `world`, `rank` or `size` was read while a graph was traced. When
            ranks change, recovery then has the steps traced again, and clears it.
        round_comparison: The comparison between ranks that `round_barrier` runs, since local steps
            have no barrier to run it in.
        first_random_stream: The first stream of random numbers of this rank's replicas; it stays
            the same when ranks change.
    """

    in_local_step = False
    has_constants = False
    round_comparison: Comparison | None = None

    def __init__(self, world: World, communicator: Communicator, executor: Executor) -> None:
        # The control plane sends host arrays, and the backend tensors in host memory. On GPUs, the
        # executor has a backend of its own that sends from device to device.
        self._control, self._backend = communicator
        self._global_executor = executor
        self._local_executor = create_local_executor(executor.local)
        self.global_world = world
        self.first_random_stream = world.first_replica
        self._subgroups: dict[str, NamedSubgroup] = {}
        # A hash of the batch that was read last, with the `EVEN` bit; negative once compared.
        self._fingerprint = host_variable(0, tf.int64)
        self._shards = host_variable([*world.parts, world.num_replicas], tf.int64)

    @property
    def active_world(self) -> World:
        """The ranks that collectives reach now: only this rank during a local step, else all.

        Unlike `world`, it does not set `has_constants`, so use it only for decisions that stay
        right when ranks change.
        """
        if self.in_local_step:
            return self.global_world.alone
        return self.global_world

    @property
    def world(self) -> World:
        """The same as `active_world`, for numbers that may become constants of a graph.

        Reading it while a graph is traced sets `has_constants`, except in a local step.
        """
        if not tf.executing_eagerly() and not self.in_local_step:
            self.has_constants = True
        return self.active_world

    @property
    def rank(self) -> int:
        return self.world.rank

    @property
    def size(self) -> int:
        return self.world.size

    @property
    def is_joining(self) -> bool:
        """Whether this is a new worker that has yet to join the job. Until then it is alone."""
        return self._backend.is_joining

    @property
    def _executor(self) -> Executor:
        if self.in_local_step:
            return self._local_executor
        return self._global_executor

    @property
    def device(self) -> str:
        """The device, usually a GPU, that holds this rank's sums; empty if there is none.

        Work on that device should not wait for the host.
        """
        return self._executor.local.first

    @property
    def is_serial(self) -> bool:
        """Whether one CPU thread runs all of this rank's operations."""
        return self._executor.is_serial

    def local_shards(self) -> tuple[Sequence[int | tf.Tensor], int | tf.Tensor]:
        """Returns the shards of a batch that local replicas take, and the number of shards.

        They are tensors if ranks may change.
        """
        if not self.global_world.is_elastic:
            return self.active_world.parts, self.active_world.num_replicas
        with tf.device("CPU:0"):
            *shards, num_replicas = tf.unstack(self._shards.read_value())
        return shards, num_replicas

    # Subgroups and reconfiguration.

    def split(self, name: str, partition: Partition, usage: Usage = "steps") -> NamedSubgroup:
        """Returns the subgroup of a name, after creating or connecting it if needed.

        This is a collective, unless the subgroup is connected already: every rank must call it. A
        worker that has yet to join the job gets a subgroup that is not connected.

        Args:
            name: Identifies the subgroup. The other arguments count only in the first call.
            partition: Returns disjoint groups that cover all ranks of a topology.
            usage: One of the following.

                - "steps": exact collectives, through host memory.
                - "devices": those between the ranks' first devices, if `has_device_subgroups`.
                - "gradients": like "steps", but all-reduces may use the strategy's compression.
                - "local steps": like "steps", but in an elastic job all-reduces outlast a loss.
                - "background": only `begin_all_reduce`, which may compress, and outlasts one too.
        """
        if name not in self._subgroups:
            executor = self._global_executor
            on_devices = usage == "devices" and self.has_device_subgroups
            backend = executor._backend if on_devices else self._backend
            self._subgroups[name] = NamedSubgroup(partition, usage, backend, executor)
        if not self[name].is_connected and not self.is_joining:
            self.connect(name)
        return self[name]

    def __getitem__(self, name: str) -> NamedSubgroup:
        """Returns the subgroup that `split` has created under a name. It sends nothing."""
        return self._subgroups[name]

    def connect(self, name: str) -> None:
        """Connects a subgroup among the current ranks.

        This is a collective: every rank must call it.
        """
        subgroup = self[name]
        subgroup.disconnect()
        if self._backend.members is None:  # Only elastic jobs track their members.
            subgroup.connect_backend(self.global_world)
            return
        # The subgroups of MPI, Horovod and NCCL do not survive a lost rank, so this uses TCP.
        mesh = self._backend.members.mesh
        mesh_ranks = self.all_gather_stacked(np.array(mesh.rank), f"connect the subgroup {name!r}")
        subgroup.connect_mesh(self.global_world, mesh, mesh_ranks.tolist())

    def disconnect(self) -> None:
        """Stops all subgroups before ranks change. It sends nothing."""
        for subgroup in self._subgroups.values():
            subgroup.disconnect()

    def reconfigure(self, world: World) -> None:
        """Continues with other ranks, which the backend has connected. It sends nothing."""
        self.global_world = world
        self._shards.assign([*world.parts, world.num_replicas])

    @property
    def repairable(self) -> list[str]:
        """The names of the subgroups that outlast a lost rank; none if ranks never change."""
        return [name for name, subgroup in self._subgroups.items() if subgroup.continues_alone]

    @property
    def is_cut_off(self) -> bool:
        """Whether this rank takes its local steps alone, until subgroups are connected again."""
        return not all(self[name].is_connected for name in self.repairable)

    @property
    def has_device_subgroups(self) -> bool:
        """Whether subgroups can send tensors between devices, without copies to the host."""
        backend = self._global_executor._backend
        return backend is not backend.host and not backend.is_elastic

    @property
    def device_subgroups(self) -> Sequence[Subgroup]:
        """All subgroups that have an NCCL communicator, in the order in which they were created."""
        return self._global_executor._backend.device_subgroups

    @property
    def ranks_per_model(self) -> int:
        """The size of the subgroup "model", which a pipeline that takes local steps creates."""
        return self["model"].size if "model" in self._subgroups else 1

    # Barriers, and the check that all ranks read the same batches.

    def barrier(self, purpose: Purpose, value: int | tf.Tensor = 0) -> tf.Tensor:
        """Waits for all ranks, and returns the sum of their integers."""
        return self._executor.barrier(purpose, value)

    def run_setup(self, collective: Callable[[], _Result], default: _Result) -> _Result:
        """Runs a collective that prepares a Keras method, or returns `default` if workers may join.

        A worker that joins an elastic job prepares the method alone, long after the other ranks, so
        all ranks must do without the collective's result. Every rank must call this.
        """
        if self.global_world.is_elastic:
            return default
        return collective()

    def all_reduce_max(
        self, value: int | tf.Tensor, purpose: str = "pad batches to the longest sample"
    ) -> tf.Tensor:
        """Runs a barrier, and returns the largest of the ranks' integers."""
        return self._executor.barrier(lambda: purpose, value, maximum=True)

    def step_barrier(
        self,
        purpose: Purpose,
        samples: tf.Tensor,
        *,
        is_last_read: bool,
        comparison: Comparison | None = None,
    ) -> tf.Tensor:
        """Runs the barrier of a step, which also compares the fingerprints of the batches.

        Returns the global batch size.

        `is_last_read` says that the step runs on the batch that was read last. If that batch is
        also divided evenly (`EVEN`), the size is known before the barrier ends, so a GPU or spare
        cores can compute meanwhile.
        """
        with outside_xla(), tf.device("CPU:0"):
            fingerprint = self._fingerprint.read_value()
            with tf.control_dependencies([fingerprint]):
                self._fingerprint.assign(-tf.abs(fingerprint))
            unchecked = tf.maximum(fingerprint, 0) % EVEN
            total = self._executor.barrier(purpose, samples, unchecked, comparison=comparison)
            # The executor adds a barrier of all ranks to a graph that has none before its first
            # collective. A local step must not wait for them, so it claims to have one.
            if self.in_local_step and not tf.executing_eagerly():
                graph_state()["barrier"] = fingerprint
            if not (is_last_read and self._computes_during_barriers) or tf.executing_eagerly():
                return total
            is_even = fingerprint >= EVEN
            expected = samples * self.active_world.size
            message = (
                "All ranks must read batches of one size; to allow others, use "
                'check_input="off". Expected and received:'
            )
            tf.raw_ops.Assert(
                condition=~is_even | (total == expected), data=[message, expected, total]
            )
            # Waits only for what the branch that is taken needs.
            return tf.cond(is_even, lambda: expected, lambda: total)

    @property
    def _computes_during_barriers(self) -> bool:
        return bool(self.device) or self._executor.has_spare_cores

    def forget_evenness(self) -> None:
        """Clears the `EVEN` bit in the fingerprint of the batch that was read last.

        With that bit, a step knows the global batch size and computes while its barrier runs.
        Without the bit, the step waits until the barrier has returned the size.
        """
        if self._computes_during_barriers:
            with tf.device("CPU:0"):
                fingerprint = self._fingerprint.read_value()
                self.record_fingerprint(
                    tf.where(fingerprint >= EVEN, fingerprint - EVEN, fingerprint)
                )

    def round_barrier(self, purpose: Purpose, samples: int) -> float:
        """Runs the barrier after local steps, and returns this rank's share of their samples."""
        summed = self._global_executor.barrier(
            purpose, samples, self.last_fingerprint, comparison=self.round_comparison
        )
        total = int(summed)
        share = samples / total if total else 1 / self.global_world.size
        return self.ranks_per_model * share

    def record_fingerprint(self, fingerprint: tf.Tensor) -> None:
        """Keeps the fingerprint of the batch that was read, for the next step's barrier."""
        # `assign` takes four times as long.
        tf.raw_ops.AssignVariableOp(resource=self._fingerprint.handle, value=fingerprint)

    @property
    def last_fingerprint(self) -> int:
        return abs(int(self._fingerprint.numpy())) % EVEN

    def record_mismatch(self, error: TfdistError) -> None:
        """Keeps an error for `mismatch_in`, before it passes through a graph."""
        self._global_executor.mismatch = error

    def mismatch_in(self, message: str) -> TfdistError | None:
        """Returns the recorded barrier error if `message` contains its text, else None.

        TensorFlow passes on only the text of an error that is raised within a graph.
        """
        error = self._global_executor.mismatch
        return error if error is not None and str(error) in message else None

    # Collectives on tensors.

    def all_reduce(
        self,
        values: Sequence[Copies],
        state: ReducerState | None = None,
        owners: Sequence[int] | None = None,
        *,
        merges_slices: bool = True,
        has_global_batch: bool = False,
    ) -> list[Gradient]:
        """Sums each value over this rank's devices and over all ranks.

        This is a collective: every rank must call it. Dense values are reduced in buckets, sparse
        ones by all-gather.

        Args:
            values: The copies of each value, one for each device.
            state: The residuals of compression, for values that may be compressed; None for an
                exact sum.
            owners: The only rank that needs each dense sum, which makes this a reduce-scatter;
                others get None. With `SPLIT_BY_ROWS`, each rank needs some rows.
            merges_slices: Whether the slices of a sparse value that have the same index may be
                added up.
            has_global_batch: Whether the values come from shards of one batch. The number of
                gathered slices then varies no more than in one process, so XLA may compile for it.
        """
        dense = [
            index
            for index, copies in enumerate(values)
            if not isinstance(copies[0], tf.IndexedSlices)
        ]
        tensors = [values[index] for index in dense]
        sparse = sorted(set(range(len(values))) - set(dense))
        finish_sparse = begin_sparse(
            [values[index] for index in sparse],
            self._executor,
            has_peers=self.active_world.has_peers,
            merges=merges_slices,
            has_global_batch=has_global_batch,
        )

        if owners is None:
            sums = self._executor.all_reduce(tensors, state)
        else:
            sums = self._executor.to_owners(tensors, [owners[index] for index in dense], state)
        totals = dict(zip(dense, sums, strict=True))
        totals.update(zip(sparse, finish_sparse(), strict=True))
        return [totals[index] for index in range(len(values))]

    @property
    def reduces_metrics(self) -> bool:
        """Whether the current step all-reduces metric state, instead of reading all copies."""
        # Each copy from another GPU would make the host wait.
        is_on_gpus = is_compiled_for_gpus() and bool(self.device) and not self.in_local_step
        return self.active_world.has_peers or is_on_gpus

    def sum_locally(self, values: list[Copies]) -> list[tf.Tensor]:
        """Sums each dense value over this rank's devices."""
        return self._executor.local.all_reduce(values)

    def mirror(
        self, totals: Sequence[Gradient | None], destinations: Sequence[object]
    ) -> list[Mirrored | Gradient | None]:
        """Copies each value to the devices of its destination; None stays None.

        A destination is a variable or a distributed value.
        """
        return mirror(totals, destinations, self._executor.local)

    def broadcast_from(self, values: list[tf.Tensor], owners: Sequence[int]) -> list[tf.Tensor]:
        """Broadcasts each value from its owner.

        For `SPLIT_BY_ROWS`, all ranks pass vectors of one length, and get them stacked by rank.

        This is a collective: every rank must call it.
        """
        return self._global_executor.from_owners(values, owners)

    def all_gather(self, tensor: tf.Tensor) -> tf.Tensor:
        """Concatenates the tensors of all ranks along axis 0, where their lengths may differ.

        This is a collective: every rank must call it.
        """
        if tensor.dtype != tf.string or not self.active_world.has_peers:
            return self._executor.all_gather(tensor)
        return gather_strings(
            tensor,
            self._executor.all_gather,
            lambda length: self.all_reduce_max(length, "gather strings"),
        )

    def in_order(self, collective: Callable[[str], tf.Tensor]) -> tf.Tensor:
        """Runs a subgroup's collective after earlier ones, under the same name on all ranks."""
        return self._global_executor.send(collective, "subgroup", in_order=True)

    def once_queued(self, awaited: list[tf.Tensor]) -> list[tf.Tensor]:
        """Returns tensors that are ready at about the time when a collective has been queued.

        `awaited` are the tensors that the collective waits for; see `Backend.once_queued`.
        """
        return self._global_executor._backend.once_queued(awaited)

    def in_program_order(self, communicate: Callable[[], _Result]) -> _Result:
        """Orders operations that send to or wait for other ranks, also in a local step."""
        return self._global_executor.in_program_order(communicate)

    def between_collectives(self, operation: Callable[[], tf.Tensor]) -> tf.Tensor:
        """Runs an operation that may use the control plane, in order with the collectives."""
        return self._executor.between_collectives(operation)

    def first_text(self, text: str, purpose: str) -> str:
        """Returns the text of the first rank whose text is not empty.

        This is a collective: every rank must call it.
        """
        return self._global_executor.first_text(text, purpose)

    def all_gather_samples(self, copies: Sequence[Samples]) -> Samples:
        """Gathers the samples of all replicas, in the order of the batch.

        This is a collective: every rank must call it.
        """
        return gather_samples(copies, self.all_gather)

    @property
    def compresses(self) -> bool:
        """Whether `all_reduce` compresses when it is given a state."""
        return self._executor.compresses

    @property
    def is_low_rank(self) -> bool:
        """Whether a compressed sum holds parts of earlier steps and few directions of this one."""
        return self._executor.is_low_rank

    @property
    def reducers(self) -> ReducerFactory:
        """Creates further reducers with the strategy's compression."""
        return self._global_executor.factory

    @property
    def elastic_reducer(self) -> ElasticReducer | None:
        """The compressed all-reduce of an elastic job, which recovery connects; else None."""
        return self._global_executor.elastic_reducer

    # Collectives on values of the host, between steps.

    def all_gather_stacked(self, array: np.ndarray, purpose: str = "") -> np.ndarray:
        """Returns the arrays of all ranks, stacked by rank.

        This is a collective: every rank must call it.
        """
        self.barrier(lambda: purpose or f"gather an array of {array.shape}")
        return self._control.all_gather_array(array[None])

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        """Returns the array of one rank.

        This is a collective without a barrier of its own: every rank must call it after one, with
        an array of the same shape and dtype.
        """
        return self._control.broadcast_array(array, root)

    def send_to_chief(self, array: np.ndarray, source: int) -> np.ndarray:
        """Sends the array of rank `source` to rank 0, and returns it there.

        On other ranks, the result is meaningless.

        This is a collective without a barrier of its own: every rank must call it after one, with
        an array of the same shape and dtype. In an elastic job, call it within `StepRunner.commit`.
        """
        return self._control.send_to_chief(array, source)

    def gather_to_chief(self, array: np.ndarray) -> np.ndarray:
        """Gathers the arrays of all ranks on rank 0, and returns them there, stacked by rank.

        Other ranks get an empty array.

        This is a collective: every rank must call it. In an elastic job, call it within
        `StepRunner.commit`.
        """
        self.barrier(lambda: f"send an array of {array.shape} to rank 0")
        return self._control.gather_to_chief(array)

    def broadcast_bytes(self, message: bytes) -> bytes:
        """Returns the message of rank 0.

        This is a collective: every rank must call it.
        """
        self.barrier(lambda: "receive a message of rank 0")
        return self._control.broadcast_bytes(message)

    # Timing.

    def measure_steps(self, clock: StepClock | None) -> None:
        """Lets a clock time the steps that are traced from now on; None stops the timing."""
        self._executor.clock = clock

    def timed_read(self, next_batch: Callable[[], _Batch]) -> _Batch:
        """Reads a batch; while steps are timed, this counts as input time."""
        clock = self._executor.clock
        return next_batch() if clock is None else clock.reading(next_batch)


class LocalGroup(ProcessGroup):
    """The single-process group that lets our optimizers and callbacks use other strategies."""

    def __init__(self, strategy: tf.distribute.Strategy) -> None:
        # This group may be created while a step is traced, so it omits the variables that only
        # tfdist's steps use.
        self._strategy = strategy
        self._subgroups = {}
        self._control, self._backend = connect(None)
        self._global_executor = self._local_executor = create_local_executor()

    @property
    def global_world(self) -> World:  # type: ignore[override]
        return self.active_world

    @property
    def active_world(self) -> World:
        if self._strategy.extended._in_multi_worker_mode():
            raise UnsupportedError(
                "To reach other processes, this needs tfdist.HierarchicalStrategy.",
                strategy=type(self._strategy).__name__,
            )
        return World(0, Topology(("localhost",), (int(self._strategy.num_replicas_in_sync),)))


def is_ours(strategy: tf.distribute.Strategy | None) -> bool:
    """Returns whether a strategy is a `HierarchicalStrategy`, the only kind patches affect."""
    return hasattr(getattr(strategy, "extended", None), "group")


def group_of(strategy: tf.distribute.Strategy) -> ProcessGroup:
    """Returns the process group of any strategy."""
    if is_ours(strategy):
        return strategy.extended.group
    return LocalGroup(strategy)
