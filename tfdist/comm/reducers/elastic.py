"""Compression among ranks that may change."""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.cluster.topology import Topology
from tfdist.comm.backends.p2p.backend import PlannedSubgroup
from tfdist.comm.backends.tcp.mesh import SocketMesh
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.comm.reducers.base import BucketReducer, Steps, sum_copies
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.comm.reducers.low_rank import LowRankReducer
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies
from tfdist.compression import COMPRESSORS, PowerSGD
from tfdist.compression.base import Compressor


class ElasticReducer(BucketReducer):
    """Compresses from the first `connect` on, with residuals that fit any topology.

    Encoded messages use TCP under every backend: the subgroups of MPI and Horovod do not survive
    the loss of a rank.
    """

    crosses_hosts_once = False

    def __init__(self, compression: str | PowerSGD, exact: BucketReducer, device: str = "") -> None:
        self._compression = compression
        self._exact = exact
        self._device = device
        self._transports: dict[int, TcpTransport] = {}
        self._subgroups: dict[int, PlannedSubgroup] = {}  # inside this host, and across hosts
        self.is_connected = False
        if isinstance(compression, PowerSGD):
            self.start_step = compression.start_step
            self.is_low_rank = True

    def connect(self, mesh: SocketMesh, ranks: Sequence[int], topology: Topology) -> None:
        """Connects these mesh ranks, all of which must call it and then retrace their graphs."""
        self.is_connected = True
        if self.is_low_rank:
            return
        hosts = list(topology.groups)
        if not topology.is_even:
            hosts = [(rank,) for rank in range(topology.size)]
        inside = [[ranks[index] for index in host] for host in hosts]
        across = [list(peers) for peers in zip(*inside, strict=True)]
        for level, groups in enumerate((inside, across)):
            own_group = next(group for group in groups if mesh.rank in group)
            if level in self._transports:
                self._transports[level].connect(own_group)
            else:
                self._transports[level] = TcpTransport(mesh, own_group)
            self._subgroups[level] = PlannedSubgroup(self._transports[level])

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        if not self.is_connected:
            return self._exact.steps(values)
        if isinstance(self._compression, PowerSGD):
            return LowRankReducer(self._compression, self._exact, self._device).steps(values, state)
        compressor = COMPRESSORS[self._compression]()
        if compressor.keeps_error:
            return self._with_error_feedback(
                values, _ErrorRecorder(compressor), state or ReducerState()
            )
        return self._encoded(values, compressor)

    def _encoded(self, values: list[Copies], compressor: Compressor) -> Steps:
        reducer = HierarchicalReducer(
            self._subgroups[0], self._subgroups[1], compressor, self._device
        )
        steps = reducer.steps(values)
        reply = None
        try:
            while True:
                # Horovod would impose no order.
                reply = yield steps.send(reply)._replace(in_order=True)
        except StopIteration as end:
            return list(end.value)

    def _with_error_feedback(
        self, values: list[Copies], recorder: "_ErrorRecorder", state: ReducerState
    ) -> Steps:
        """Reduces a bucket, and keeps the errors of both encodings for the next step.

        The residual spans the full bucket, because shards move when ranks change.
        """
        inside = self._subgroups[0]
        across = self._subgroups[1]
        local = sum_copies(values)
        flat = join(local)
        residual = state.variable(
            "bucket", lambda: tf.zeros(flat.shape), is_residual=True, device=self._device or "CPU:0"
        )
        (total,) = yield from self._encoded([[flat + residual]], recorder)
        rows_error, sum_error = recorder.errors
        shard_error = rows_error + _as_row(sum_error, across)
        error = tf.reshape(_as_row(shard_error, inside), [-1])[: flat.shape[0]]
        if recorder.divide_first:
            error = error * (inside.size * across.size)
        # Infinity and NaN were sent as such.
        residual.assign(tf.where(tf.math.is_finite(error), error, 0.0))
        return split(total, local)


class _ErrorRecorder(Compressor):
    """Encodes as another compressor does, and leaves the errors to its caller."""

    def __init__(self, compressor: Compressor) -> None:
        self._compressor = compressor
        self.divide_first = compressor.divide_first
        self.errors: list[tf.Tensor] = []

    def encode(self, x: tf.Tensor) -> tf.Tensor:
        if self.errors:  # what was received may have no static shape
            x = tf.reshape(x, [1, self.errors[0].shape[1]])
        wire = self._compressor.encode(x)
        self.errors.append(tf.ensure_shape(x - self.decode(wire, x.shape[1]), x.shape))
        return wire

    def decode(self, wire: tf.Tensor, length: int) -> tf.Tensor:
        return self._compressor.decode(wire, length)


def _as_row(values: tf.Tensor, group: PlannedSubgroup) -> tf.Tensor:
    """Returns a matrix with a row per rank: the values in this rank's, and zeros elsewhere."""
    return tf.pad(tf.reshape(values, [1, -1]), [[group.rank, group.size - 1 - group.rank], [0, 0]])
