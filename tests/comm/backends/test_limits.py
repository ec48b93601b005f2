"""No library receives a message above the limit, which these tests lower."""

import contextlib
import functools
import socket
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

from tests.support.comm.backends.backends import check_subgroup
from tests.support.comm.backends.device import device_strategy
from tests.support.comm.backends.tcp.mesh import addresses, run_ranks
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.comm.backends import limits
from tfdist.comm.backends.communicator import create_communicator
from tfdist.comm.backends.horovod.control_plane import HorovodControlPlane
from tfdist.comm.backends.mpi.transport import ElasticMpiTransport
from tfdist.comm.backends.splitting import all_gather_within_limit, run_in_parts
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.comm.tensors import with_lengths
from tfdist.errors import InvalidArgumentError

MAX_BYTES = 24
MAX_ELEMENTS = 3
VALUES = np.arange(10.0).reshape(5, 2)


def check_control_plane(control):
    """Checks the collectives of two ranks."""
    own = VALUES + control.rank
    np.testing.assert_array_equal(control.all_reduce_array(own), 2 * VALUES + 1)
    np.testing.assert_array_equal(control.broadcast_array(own, root=1), VALUES + 1)
    gathered = control.all_gather_array(own[control.rank :])
    np.testing.assert_array_equal(gathered, np.concatenate([VALUES, VALUES[1:] + 1]))
    received = control.send_to_chief(own, source=1)
    if control.rank == 0:
        np.testing.assert_array_equal(received, VALUES + 1)


def check_all_reduce(backend, rank):
    def all_reduce(tensor):
        return backend.all_reduce([tensor], "sum")[0]

    for function in (all_reduce, tf.function(all_reduce, autograph=False)):
        np.testing.assert_array_equal(function(tf.constant(VALUES + rank)), 2 * VALUES + 1)


def check_dynamic_all_gather(all_gather):
    """Two ranks may gather one element each, but not two."""
    traced = tf.function(
        lambda tensor: all_gather(tensor, "dynamic"), [tf.TensorSpec([None])], autograph=False
    )
    assert traced(tf.ones(1)).numpy().tolist() == [1, 1]
    with pytest.raises(tf.errors.InvalidArgumentError, match="varying length"):
        traced(tf.ones(2))


def check_skewed_all_gather(backend, rank, *, notes_lengths):
    """The sum of the lengths counts, and every rank raises."""

    def all_gather(lengths):
        rows = tf.ones([lengths[rank], MAX_ELEMENTS])
        return backend.all_gather(with_lengths(rows, lengths) if notes_lengths else rows, "skewed")

    for function in (all_gather, tf.function(all_gather, autograph=False)):
        np.testing.assert_array_equal(function(tf.constant([1, 0])), np.ones((1, MAX_ELEMENTS)))
        with pytest.raises(tf.errors.InvalidArgumentError, match="varying length"):
            function(tf.constant([2, 0]))


@contextlib.contextmanager
def limited_operations(module, names):
    """Lowers the limit, and fails if one of these operations takes or returns more."""

    def limited(operation):
        @functools.wraps(operation)
        def run(*arguments, **options):
            result = operation(*arguments, **options)
            for value in tf.nest.flatten([arguments, options, result]):
                if tf.is_tensor(value):
                    assert (value.shape.num_elements() or 0) <= MAX_ELEMENTS
            return result

        return run

    operations = {name: limited(getattr(module, name)) for name in names}
    with (
        mock.patch.multiple(module, **operations),
        mock.patch.multiple(limits, MAX_ELEMENTS=MAX_ELEMENTS, MAX_BYTES=MAX_BYTES),
    ):
        yield


class LimitedComm:
    """An MPI communicator that refuses long buffers."""

    def __init__(self, comm):
        self._comm = comm

    def __getattr__(self, name):
        def call(*arguments):
            for value in tf.nest.flatten(arguments):
                assert getattr(value, "nbytes", 0) <= MAX_BYTES, name
            result = getattr(self._comm, name)(*arguments)
            return LimitedComm(result) if name == "Dup" else result

        return call


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_mpi():
    from mpi4py import MPI

    limits.MAX_BYTES = MAX_BYTES
    MPI.COMM_WORLD = LimitedComm(MPI.COMM_WORLD)
    control, backend = create_communicator()
    check_control_plane(control)
    check_all_reduce(backend, control.rank)

    peer = 1 - control.rank
    mesh = mock.Mock(rank=control.rank, size=2, drop_slow_s=60, reserve_channel=lambda: 1)
    for transport in (backend.transport, ElasticMpiTransport(MPI, mesh)):
        own = VALUES + control.rank
        received = np.zeros_like(own)
        requests = []
        for span in (slice(0, 1), slice(1, None)):  # Only the second is split.
            requests.append(transport.receive(received[span], peer))
            requests.append(transport.send(own[span], peer))
        transport.wait_all(requests)
        np.testing.assert_array_equal(received, VALUES + peer)


def test_tcp(monkeypatch):
    sizes = []
    send = socket.socket.send

    def recording_send(connection, data):
        sizes.append(len(data))
        return send(connection, data)

    def work(mesh):
        check_control_plane(TcpControlPlane(TcpTransport(mesh)))

    monkeypatch.setattr(limits, "MAX_BYTES", MAX_BYTES)
    monkeypatch.setattr(socket.socket, "send", recording_send)
    assert run_ranks(addresses(2), work) == [None] * 2
    assert max(sizes) == MAX_BYTES


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"))
def test_horovod():
    import horovod.tensorflow as hvd

    control, backend = create_communicator()
    operations = ["allreduce", "allgather", "broadcast", "reducescatter", "alltoall"]
    with limited_operations(hvd, operations):
        check_control_plane(HorovodControlPlane(hvd, lambda: None))
        check_all_reduce(backend, control.rank)
        check_subgroup(backend.group([(0, 1)]), (0, 1), control.rank)
        check_dynamic_all_gather(backend.all_gather)
        check_skewed_all_gather(backend, control.rank, notes_lengths=True)
        check_skewed_all_gather(backend, control.rank, notes_lengths=False)
        static = tf.function(lambda: backend.all_gather(tf.ones(1 + control.rank), "static"))
        for _ in range(2):
            np.testing.assert_array_equal(static(), np.ones(3))
        with refused(InvalidArgumentError, elements=2, ranks=2):
            backend.all_gather(with_lengths(tf.ones(2), tf.constant(2)), "equal")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_device_collectives():
    strategy = device_strategy()
    backend = strategy.extended.group._executor._backend
    with limited_operations(tf.raw_ops, ["CollectiveReduceV2", "CollectiveGatherV2"]):
        check_all_reduce(backend, strategy.rank)
        group = backend.group([(1, 0)])
        check_subgroup(group, (1, 0), strategy.rank)
        check_dynamic_all_gather(group.all_gather)


def test_a_reduce_scatter_of_billions_of_elements_is_traced_in_parts():
    lengths = []

    def reduce_scatter(tensors, name):
        lengths.append(tensors[0].shape[0])
        return [tf.reshape(tensors[0], [2, -1])[0]]

    with tf.Graph().as_default():
        tensor = tf.compat.v1.placeholder(tf.float32, [7 * 10**9])
        (shard,) = run_in_parts(reduce_scatter, [tensor], "large", input_shards=2)
    assert max(lengths) < 2**31
    assert sum(lengths) == 2 * shard.shape[0] == 7 * 10**9


def test_a_short_all_gather_does_not_wait_for_the_lengths():
    def all_gather(tensor, name):
        """Delivers the lengths only after the tensor was sent."""
        if name.endswith("lengths"):
            return queue.dequeue()
        with tf.control_dependencies([tensor]):
            sent = queue.enqueue([[2]])
        with tf.control_dependencies([sent]):
            return tf.identity(tensor)

    # Unlike `tf.function`, a session does not order the queue's operations, and has a time-out.
    with tf.Graph().as_default(), tf.compat.v1.Session() as session:
        queue = tf.queue.FIFOQueue(1, tf.int64, [[1]])
        tensor = tf.compat.v1.placeholder(tf.float32, [None])
        result = all_gather_within_limit(all_gather, tf.identity, tensor, "short", 2)
        options = tf.compat.v1.RunOptions(timeout_in_ms=10_000)
        assert session.run(result, {tensor: [1, 2]}, options).tolist() == [1, 2]
