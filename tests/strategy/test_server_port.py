"""TensorFlow's server is closed, on CPUs, where its ring needs connections between all ranks."""

import os
import socket
from unittest import mock

import pytest
import tensorflow as tf

import tfdist
import tfdist.horovod.tensorflow as hvd
from tests.support import servers
from tests.support.comm.backends.device import device_strategy
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist.cluster.launch import COLLECTIVES
from tfdist.errors import CommunicationError, LaunchError, RankMismatchError
from tfdist.strategy import addresses, tensorflow_cluster
from tfdist.strategy.server_port import ServerPort

TWO = Layout(2, 1, "tensorflow")


@pytest.mark.every_stack
@on_ranks(Layout(3, 1, "tensorflow"))
def test_the_server_stays_closed_for_several_strategies():
    socket.setdefaulttimeout(30)  # Python would make each socket that it wraps non-blocking
    with socket.socket() as blocking:
        blocking.setblocking(True)
        for length in (5000, 6000):
            servers.assert_new_collective_works(device_strategy(), length)
            servers.assert_server_is_closed()
        assert os.get_blocking(blocking.fileno())

    connections = servers.accepted_connections()
    assert len(connections) == 2
    for connection in connections:
        with socket.socket(fileno=os.dup(connection.fd)) as handle:
            assert handle.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60
            assert handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 0


@pytest.mark.every_stack
@on_ranks(TWO)
def test_a_horovod_script_has_a_closed_server_before_its_first_collective():
    os.environ[COLLECTIVES] = "device"
    hvd.init()
    if hvd.rank() == 0:
        tf.constant(1.0)
        servers.assert_server_is_closed()
    assert hvd.broadcast_object(hvd.rank()) == 0  # rank 1 has not started TensorFlow yet
    assert hvd.allreduce(float(hvd.rank())) == 0.5
    servers.assert_server_is_closed()
    assert len(servers.accepted_connections()) == 1


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(TWO)
def test_connections_outlast_the_idle_timeout_of_grpc():
    os.environ[COLLECTIVES] = "device"
    os.environ["TF_GRPC_DEFAULT_OPTIONS"] = "grpc.client_idle_timeout_ms=1000,grpc.other=1"
    servers.train_around_a_pause(4)
    assert "grpc.other=1" in os.environ["TF_GRPC_DEFAULT_OPTIONS"]


@pytest.mark.slow
@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
@on_ranks(TWO)
def test_ipv6():
    with mock.patch.object(addresses, "LOOPBACK", "::1"):
        strategy = device_strategy()
    servers.assert_new_collective_works(strategy, 5000)
    assert [connection.raddr.ip for connection in servers.accepted_connections()] == ["::1"]
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("::1", servers.server_port()), 5).close()


def connect_stranger():
    stranger = socket.create_connection(("127.0.0.1", servers.server_port()), 30)
    assert stranger.recv(9)  # gRPC has accepted it
    return stranger


def assert_dropped(stranger):
    with stranger:
        while stranger.recv(1024):  # it times out on an open connection
            pass
    servers.assert_server_is_closed()


@on_ranks(TWO)
def test_a_stranger_among_the_ranks_stops_all():
    if this_rank() == 0:
        with pytest.raises(RankMismatchError):
            device_strategy()
        return
    strangers = []

    def call(self, ranks, original=tensorflow_cluster._Server._call):
        strangers.append(connect_stranger())
        return original(self, ranks)

    with (
        mock.patch.object(tensorflow_cluster._Server, "_call", call),
        refused(LaunchError, connections=2, expected=1, client_hosts=["127.0.0.1"]),
    ):
        device_strategy()
    assert_dropped(*strangers)


@pytest.mark.slow
@on_ranks(TWO)
def test_a_stranger_right_after_the_start_stops_a_horovod_script():
    os.environ[COLLECTIVES] = "device"
    hvd.init()
    strangers = []

    def close_late(self, original=ServerPort.take_over):
        strangers.append(connect_stranger())
        original(self)

    with (
        mock.patch.object(ServerPort, "take_over", close_late),
        refused(LaunchError, connections=1, expected=0),
    ):
        tf.constant(1.0)
    assert_dropped(*strangers)


@pytest.mark.slow
@on_ranks(TWO)
def test_a_server_that_cannot_be_closed_stops_the_job():
    with (
        mock.patch("tfdist.strategy.server_port._is_listening", return_value=False),
        refused(LaunchError, port=..., cause=...),
    ):
        device_strategy()


@pytest.mark.slow
@on_ranks(TWO)
def test_a_failed_connection_stops_all_and_closes_the_servers():
    if this_rank() == 1:
        mock.patch.object(ServerPort, "opened").start()
    with refused(CommunicationError, failures=...) as caught:
        device_strategy()
    assert caught.value.received["failures"][0].startswith("rank 0 to rank 1")
    servers.assert_server_is_closed()


@pytest.mark.slow
@on_ranks(TWO)
def test_a_broken_connection_is_an_error_and_no_hang():
    os.environ[COLLECTIVES] = "device"
    strategy = tfdist.distribute()
    for connection in servers.accepted_connections():
        with socket.socket(fileno=os.dup(connection.fd)) as handle:
            handle.shutdown(socket.SHUT_RDWR)
    with pytest.raises(tf.errors.UnavailableError):
        servers.assert_new_collective_works(strategy, 5000)
