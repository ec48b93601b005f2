"""All-reduces during the local steps of an elastic job."""

import concurrent.futures
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.p2p.plan_runner import PlannedAllReduce, PlanRunner
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.reducers.base import is_worth_compressing, run_steps
from tfdist.comm.reducers.elastic import ElasticReducer
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.reducers.subgroup import run_jobs
from tfdist.plans.ring import ring
from tfdist.xla.scopes import outside_xla


class ElasticSubgroup:
    """The ranks of this host, or all ranks, on TCP connections of their own.

    Ranks notice a loss in different local steps, so there is no step that all could repeat.
    Instead, each all-reduce returns this rank's own values from then on, until the ranks
    synchronize their state and `connect` again.

    Attributes:
        is_broken: Whether this rank is on its own.
    """

    def __init__(self, mesh: ElasticMesh, group: ProcessGroup, *, by_host: bool) -> None:
        self._mesh = mesh
        self._group = group
        self._by_host = by_host
        self.is_broken = True
        self._transport: TcpTransport | None = None
        self._compressed: ElasticReducer | None = None
        self._queue: (
            queue.SimpleQueue[tuple[Callable[[], np.ndarray], Future[np.ndarray]]] | None
        ) = None

    def connect(self) -> None:
        """Continues with the current ranks, all of which call it."""
        self.stop()
        world = self._group.global_world
        reducer = self._group.elastic_reducer
        own_rank = np.array(self._mesh.rank)
        ranks = self._group.all_gather_stacked(own_rank, "connect for local steps").tolist()
        host = next(group for group in world.topology.groups if world.rank in group)
        peers = [ranks[index] for index in host] if self._by_host else ranks
        if self._transport is None:
            self._transport = TcpTransport(self._mesh, peers)
        else:
            self._transport.connect(peers)
        self._ring = PlannedAllReduce(
            PlanRunner(self._transport), lambda length, itemsize: ring(len(peers), length)
        )
        if reducer is not None and reducer.is_connected and not self._by_host:
            if self._compressed is None:
                self._compressed = ElasticReducer(self._group.reducers.compression, reducer)
            self._compressed.connect(self._mesh, ranks, world.topology)
        self._is_alone = len(peers) == 1
        self.is_broken = False

    def stop(self) -> None:
        """Waits until nothing is in flight, and sends nothing more."""
        if self._queue is not None:
            last = Future[np.ndarray]()
            self._queue.put((lambda: np.zeros(0), last))
            concurrent.futures.wait([last])
        self.is_broken = True

    def all_reduce(self, flat: tf.Tensor) -> tf.Tensor:
        """Sums a tensor of one dimension, in a graph or eagerly."""
        with outside_xla():
            total = tf.numpy_function(
                lambda own: self._or_own(self._ring, own),
                [flat],
                flat.dtype,
                name="tfdist_subgroup",
            )
        total.set_shape(flat.shape)
        return total

    def begin_weighted(self, packed: np.ndarray, state: ReducerState) -> Future[np.ndarray]:
        """Starts an all-reduce of weighted values on a thread; the last element is the weight."""

        def reduce(array: np.ndarray) -> np.ndarray:
            if self._compressed is None or not is_worth_compressing(
                [tf.TensorSpec([len(array) - 1])]
            ):
                return self._ring(array)
            weight = self._ring(array[-1:])
            divisor = np.maximum(weight, 1)  # sums over many samples would overflow float16
            steps = self._compressed.steps(
                [[tf.constant(array[:-1] / divisor)]], state.local("background", None)
            )
            (mean,) = run_steps(steps, lambda collective: collective("tfdist_subgroup"))
            return np.concatenate([(mean * divisor).numpy(), weight])

        if self._queue is None:
            self._queue = queue.SimpleQueue()
            threading.Thread(
                target=run_jobs, args=(self._queue,), daemon=True, name="tfdist-subgroup"
            ).start()
        future = Future[np.ndarray]()
        self._queue.put((lambda: self._or_own(reduce, packed), future))
        return future

    def _or_own(self, reduce: Callable[[np.ndarray], np.ndarray], own: np.ndarray) -> np.ndarray:
        try:
            if not (self.is_broken or self._is_alone):
                return reduce(own.copy())
        except (ConnectionError, tf.errors.OpError):
            if not self._mesh.is_broken:
                raise
            self.is_broken = True
        return own.copy()
