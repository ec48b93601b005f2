"""The contract of a backend, checked on each of them."""

import os
import socket
import sys
import threading
import time
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

from tests.support.comm.backends.backends import check_subgroup
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.comm.backends import limits
from tfdist.comm.backends.communicator import create_communicator
from tfdist.comm.reducers.selection import create_subgroup
from tfdist.errors import LaunchError

LAYOUTS = (
    Layout(1, 1),
    Layout(2, 1, "mpi"),
    Layout(3, 1, "mpi"),
    Layout(2, 1, "horovod"),
    Layout(3, 1, "tensorflow"),
)


@pytest.mark.slow(except_for=["mpi-2x1"])
@pytest.mark.essential(only=["mpi-2x1"])
@pytest.mark.smoke(only=["horovod-2x1"])
@on_ranks(*LAYOUTS)
def test_host_and_tensor_methods():
    comm, backend = create_communicator()
    ranks = np.arange(comm.size)

    ragged = comm.all_gather_array(np.full((comm.rank + 1, 2), comm.rank, "float32"))
    np.testing.assert_array_equal(ragged[:, 0], np.repeat(ranks, ranks + 1))
    assert comm.all_gather_array(np.empty((0,), np.uint8)).shape == (0,)
    numbers = np.array([comm.rank, 2**40], np.int64)
    assert comm.all_reduce_array(numbers).tolist() == [ranks.sum(), comm.size * 2**40]

    for source in range(1, comm.size):
        received = comm.send_to_chief(np.arange(2**17) + comm.rank, source)
        if comm.rank == 0:
            np.testing.assert_array_equal(received, np.arange(2**17) + source)

    for dtype in ("float32", "int64", "bool", "uint8"):
        value = np.array([[comm.rank + 1, 0]]).astype(dtype)
        np.testing.assert_array_equal(comm.broadcast_array(value), np.array([[1, 0]]).astype(dtype))

    @tf.function
    def summed(tensors):
        return backend.all_reduce(tensors, "sum")

    for dtype in sorted(backend.sum_dtypes):
        tensors = [
            tf.cast(tf.fill((3, 2), comm.rank + 1), dtype),
            tf.cast(tf.range(comm.rank, comm.rank + 5), dtype),
        ]
        for _ in range(2):
            first, second = summed(tensors)
            np.testing.assert_array_equal(first, np.full((3, 2), (ranks + 1).sum()))
            np.testing.assert_array_equal(second, np.arange(5) * comm.size + ranks.sum())
        eager = backend.all_reduce(tensors, "eager")
        np.testing.assert_array_equal(eager[1], second)

    nan = backend.all_reduce(
        [tf.constant([np.nan, np.inf, 1.0]) if comm.rank == 0 else tf.ones(3)], "nan"
    )[0].numpy()
    assert np.isnan(nan[0])
    assert np.isinf(nan[1])
    assert nan[2] == comm.size

    @tf.function
    def gathered(tensor):
        return backend.all_gather(tensor, "gather")

    rows = gathered(tf.fill((comm.rank, 3), comm.rank))
    np.testing.assert_array_equal(rows[:, 0], np.repeat(ranks, ranks))

    # The last rank announces its exit while the others wait for it in an all-reduce.
    announce_exit = threading.Thread(target=lambda: comm.all_reduce_array(np.full(2, 100)))
    if comm.rank == comm.size - 1:
        announce_exit.start()
        time.sleep(0.3)
    assert (
        backend.all_reduce_small(tf.ones(2, tf.int64), "short").numpy().tolist() == [comm.size] * 2
    )
    if comm.rank < comm.size - 1:
        announce_exit.start()
    announce_exit.join()


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"), Layout(4, 1, "horovod"), Layout(4, 1, "tensorflow"))
def test_collectives_of_subgroups():
    comm, backend = create_communicator()
    for groups in ([(0, 1, 2, 3)], [(0, 2), (1, 3)]):
        ranks = next(group for group in groups if comm.rank in group)
        check_subgroup(create_subgroup(backend, groups), ranks, comm.rank)
    # No rank exits while the other subgroup still communicates.
    comm.all_reduce_array(np.zeros(1, np.int64))


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_messages_beyond_the_count_limit_of_mpi_are_chunked():
    from mpi4py import MPI

    limits.MAX_BYTES = 10
    comm, _ = create_communicator()
    np.testing.assert_array_equal(
        comm.broadcast_array(np.arange(25.0) + comm.rank, root=1), np.arange(25.0) + 1
    )
    rows = comm.all_gather_array(np.full((comm.rank, 7), comm.rank))
    np.testing.assert_array_equal(rows[:, 6], [1, 2, 2])
    MPI.Query_thread = lambda: MPI.THREAD_SERIALIZED
    with pytest.raises(LaunchError, match="MPI_THREAD_MULTIPLE"):
        create_communicator()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 1, "horovod"), Layout(2, 1, "tensorflow"))
def test_a_constant_is_sent_each_time():
    """TensorFlow folds operations on constants unless they are stateful."""
    comm, backend = create_communicator()

    @tf.function
    def exchange(number):
        mine = tf.constant([7], tf.int64) if comm.rank else number[None]
        total = backend.all_reduce([mine], "sum")[0]
        rows = backend.all_gather(mine, "gather")
        return total, rows

    for number in range(4):
        total, rows = exchange(tf.constant(number, tf.int64))
        assert (total.numpy().tolist(), rows.numpy().tolist()) == ([number + 7], [number, 7])


def test_a_host_whose_name_has_no_address_is_refused_before_gloo_crashes(monkeypatch):
    horovod = pytest.importorskip("tfdist.comm.backends.horovod.backend")

    def fail(*_):
        raise socket.gaierror("Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    monkeypatch.setenv("HOROVOD_CONTROLLER", "gloo")
    for name in ("horovod", "horovod.tensorflow"):
        monkeypatch.setitem(sys.modules, name, mock.Mock())
    with refused(LaunchError, host=os.uname().nodename) as caught:
        horovod.connect(None)
    assert "/etc/hosts" in str(caught.value)


@pytest.mark.parametrize(
    ("mine", "cores", "lost"),
    [({0}, 64, True), ({0, 1}, 64, False), ({0}, 1, False), (set(range(64)), 64, False)],
)
def test_a_process_bound_to_one_core_is_detected(monkeypatch, mine, cores, lost):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: mine)
    monkeypatch.setattr(os, "cpu_count", lambda: cores)
    assert pytest.importorskip("tfdist.comm.backends.mpi.backend").is_bound_to_one_core() == lost


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"))
def test_the_control_plane_falls_back_to_horovod_without_tcp():
    from tfdist.comm.backends.horovod import control_plane as control

    class Blocked:
        def __init__(self, rank, addresses, timeout_s, key):
            assert len(key) == 32
            raise TimeoutError("a firewall")

    for is_blocked in (False, True):
        with pytest.MonkeyPatch.context() as monkeypatch:
            if is_blocked:
                monkeypatch.setattr(control, "SocketMesh", Blocked)
            control._connect.cache_clear()
            comm, backend = create_communicator()
            assert comm.all_reduce_array(np.array([comm.rank, 1])).tolist() == [1, 2]
            assert comm.all_gather_array(np.array([comm.rank])).tolist() == [0, 1]
            assert (comm._tcp is None) is is_blocked
            total = tf.function(
                lambda: backend.all_reduce_small(tf.fill([3], 1.0 + comm.rank), "short")
            )()
            assert total.numpy().tolist() == [3, 3, 3]
    control._connect.cache_clear()
