"""A subgroup of the process group, which can be connected again when ranks change."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import cast, Literal, TYPE_CHECKING, TypeAlias, TypeVar

import numpy as np
import tensorflow as tf

from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.backend import call_on_host, PlannedSubgroup
from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.executor import Executor
from tfdist.comm.reducers.base import is_worth_compressing, run_steps
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.reducers.selection import create_subgroup, Groups
from tfdist.comm.worker_thread import WorkerThread
from tfdist.xla.scopes import outside_xla

if TYPE_CHECKING:
    from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
    from tfdist.comm.backends.tcp.transport import TcpTransport
    from tfdist.comm.reducers.elastic import ElasticReducer
    from tfdist.comm.reducers.subgroup import SubgroupReducer

_Result = TypeVar("_Result")
Partition: TypeAlias = Callable[[Topology], Groups]
"""Divides all ranks into disjoint groups. It is called again when ranks change."""
Usage: TypeAlias = Literal["steps", "devices", "gradients", "local steps", "background"]
"""What a subgroup is for; see `ProcessGroup.split`."""


def all_ranks(topology: Topology) -> Groups:
    """Returns the partition that has all ranks in one group."""
    return [range(topology.size)]


class NamedSubgroup(Subgroup):
    """This rank's group of a partition, as `ProcessGroup.split` returns it.

    The all-reduces, all-gathers, `reduce_scatter` and `all_to_all` are collectives of the group's
    ranks. They run in program order, which must be the same on all ranks; no barrier checks it.

    Attributes:
        is_connected: Whether the subgroup is connected for the job's current ranks.
        continues_alone: Whether all-reduces return this rank's own values while the subgroup is not
            connected. If false, an all-reduce raises an error when a rank is lost.
        transport: Point-to-point messages, set only by `connect_mesh`.
    """

    transport: TcpTransport
    _collectives: Subgroup

    def __init__(
        self, partition: Partition, usage: Usage, backend: Backend, executor: Executor
    ) -> None:
        self._partition = partition
        self._usage = usage
        self._backend = backend
        self._executor = executor
        self.is_connected = False
        self.continues_alone = backend.is_elastic and usage in ("local steps", "background")
        self._reducer: SubgroupReducer | None = None
        self._mesh_reducer: ElasticReducer | None = None
        self._thread = WorkerThread[np.ndarray]("tfdist-subgroup")

    def connect_backend(self, world: World) -> None:
        """Connects through the backend. This is a collective of all ranks of the job."""
        groups = self._partition(world.topology)
        self._select(groups, world)
        compresses = self._executor.compresses
        if self._usage == "background":
            # An exact sum over all ranks is left to the executor, which picks the best algorithm.
            needs_reducer = compresses or len(groups) > 1
        else:
            self._collectives = create_subgroup(self._backend, groups)
            has_peers = any(len(ranks) > 1 for ranks in groups)
            needs_reducer = self._usage == "gradients" and compresses and has_peers
        if needs_reducer:
            self._reducer = self._executor.factory.within(groups, world.rank)
        self.is_connected = True

    def connect_mesh(self, world: World, mesh: ElasticMesh, mesh_ranks: Sequence[int]) -> None:
        """Opens new TCP connections. This is a collective of all ranks of the job.

        Args:
            world: The current ranks.
            mesh: The connections that outlive a lost rank.
            mesh_ranks: The permanent number of each current rank in the mesh.
        """
        # Imported here, since only elastic jobs connect over the mesh.
        from tfdist.comm.backends.tcp.transport import TcpTransport
        from tfdist.comm.reducers.elastic import ElasticReducer

        ranks = self._select(self._partition(world.topology), world)
        peers = [mesh_ranks[rank] for rank in ranks]
        if hasattr(self, "transport"):
            self.transport.connect(peers)
        else:
            self.transport = TcpTransport(mesh, peers)
        self._mesh = mesh
        self._ring = PlannedSubgroup(self.transport)
        self._collectives = self._ring

        of_steps = self._executor.elastic_reducer
        # The mesh's compressed all-reduce spans all ranks, so a smaller group stays exact.
        may_compress = self._usage == "background" and self.size == world.size
        if may_compress and of_steps is not None and of_steps.is_connected:
            if self._mesh_reducer is None:
                self._mesh_reducer = ElasticReducer(self._executor.factory.compression, of_steps)
            self._mesh_reducer.connect(mesh, mesh_ranks, world.topology)
        self.is_connected = True

    def _select(self, groups: Groups, world: World) -> Sequence[int]:
        ranks = next(ranks for ranks in groups if world.rank in ranks)
        self.size = len(ranks)
        self.rank = ranks.index(world.rank)
        return ranks

    def disconnect(self) -> None:
        """Waits until no background all-reduce is in flight, then marks the group disconnected."""
        self._thread.wait()
        self.is_connected = False

    @property
    def point_to_point(self) -> Transport:
        """The group's MPI or TCP transport, for a feature that calls none of its collectives."""
        return cast(PlannedSubgroup, self._collectives).transport

    @property
    def compresses(self) -> bool:
        """Whether `all_reduce_fused` applies the strategy's compression when given a state."""
        return self._reducer is not None

    def _in_order(self, collective: Callable[[], _Result]) -> _Result:
        # A group that continues alone may grow without a new trace.
        if not self.continues_alone and self.size == 1:
            return collective()
        result = self._executor.in_program_order(collective)
        if self._backend.in_order or tf.executing_eagerly():
            return result
        return self._executor.keep_alive(result)

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        if not self.continues_alone:
            return self._in_order(lambda: self._collectives.all_reduce(tensor, name))

        def all_reduce(own: np.ndarray) -> np.ndarray:
            # Looked up when the graph runs, so that reconnecting needs no new trace.
            return self._or_own(lambda array: self._ring.all_reduce_array(array), own)

        return self._in_order(lambda: call_on_host(all_reduce, tensor, name, tensor.shape))

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._in_order(lambda: self._collectives.reduce_scatter(tensor, name))

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._in_order(lambda: self._collectives.all_gather(tensor, name))

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._in_order(lambda: self._collectives.all_to_all(tensor, name))

    def all_reduce_fused(
        self, tensors: Sequence[tf.Tensor], state: ReducerState | None = None, *, number: int = 0
    ) -> list[tf.Tensor]:
        """Sums tensors of one dtype and any shapes.

        Args:
            tensors: This rank's terms.
            state: The residuals of compression; None for an exact sum.
            number: Distinguishes the calls of one step, for backends that match messages by name.
        """
        if state is not None and self._reducer is not None:
            return self._in_order(functools.partial(self._reducer.all_reduce, tensors, state))
        joined = join(tensors)
        with outside_xla():
            total = self.all_reduce(joined, f"tfdist.subgroup.{number}")
        return split(total, tensors)

    def all_gather_uneven(self, flat: tf.Tensor) -> list[tf.Tensor]:
        """Returns the 1-D tensor of each rank; their lengths may differ."""
        lengths = self.all_gather(tf.shape(flat), "tfdist.subgroup.lengths")
        lengths = tf.reshape(lengths, [self.size])
        longest = tf.reduce_max(lengths)
        padded = tf.pad(flat, [[0, longest - tf.size(flat)]])
        rows = tf.reshape(self.all_gather(padded, "tfdist.subgroup.values"), [self.size, longest])
        return [rows[rank, : lengths[rank]] for rank in range(self.size)]

    def all_gather_stacked(self, array: np.ndarray, purpose: str = "") -> np.ndarray:
        """Returns the arrays of the group's ranks, stacked. No barrier compares the purpose."""
        rows = array
        if array.size:
            rows = self.all_gather(tf.reshape(array, [-1]), "tfdist.subgroup.arrays")
        return np.array(rows).reshape(self.size, *array.shape)

    def begin_all_reduce(self, packed: np.ndarray, state: ReducerState) -> Future[np.ndarray]:
        """Starts an all-reduce of weighted float32 values on a thread, and may overwrite them.

        The last element is their weight, which is never compressed.
        """
        if self.continues_alone:
            reduce = functools.partial(self._all_reduce_weighted, state=state)
            return self._thread.submit(functools.partial(self._or_own, reduce, packed))
        if self._reducer is None:
            return self._executor.background.begin(packed)
        return self._thread.submit(
            functools.partial(self._reducer.all_reduce_weighted, packed, state)
        )

    def _all_reduce_weighted(self, packed: np.ndarray, state: ReducerState) -> np.ndarray:
        values = packed[:-1]
        if self._mesh_reducer is None or not is_worth_compressing([tf.TensorSpec(values.shape)]):
            return self._ring.all_reduce_array(packed)
        weight = self._ring.all_reduce_array(packed[-1:])
        divisor = np.maximum(weight, 1)  # Sums over many samples would overflow float16.
        steps = self._mesh_reducer.steps(
            [[tf.constant(values / divisor)]], state.local("background", None)
        )
        (mean,) = run_steps(steps, lambda collective: collective("tfdist_subgroup"))
        return np.concatenate([(mean * divisor).numpy(), weight])

    def _or_own(self, reduce: Callable[[np.ndarray], np.ndarray], own: np.ndarray) -> np.ndarray:
        """Returns the reduced values, or this rank's own if a rank has been lost."""
        try:
            if self.is_connected and self.size > 1:
                return reduce(own.copy())
        except (ConnectionError, tf.errors.OpError):
            if not self._mesh.is_broken:
                raise
            self.is_connected = False
        return own.copy()
