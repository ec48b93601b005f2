"""Looks at TensorFlow's server from within a rank."""

import ipaddress
import socket
import time

import numpy as np
import psutil
import pytest
import tensorflow as tf
from tensorflow.python.eager import context

import tfdist


def server_port():
    definition = context.context()._collective_ops_server_def
    return int(definition.cluster.job[0].tasks[definition.task_index].rpartition(":")[2])


def tcp_sockets(status):
    return [entry for entry in psutil.Process().net_connections("tcp") if entry.status == status]


def accepted_connections():
    port = server_port()
    return [entry for entry in tcp_sockets(psutil.CONN_ESTABLISHED) if entry.laddr.port == port]


def listeners_beyond_loopback():
    addresses = [entry.laddr for entry in tcp_sockets(psutil.CONN_LISTEN)]
    return [address for address in addresses if not ipaddress.ip_address(address.ip).is_loopback]


def assert_server_is_closed():
    port = server_port()
    assert port not in [entry.laddr.port for entry in tcp_sockets(psutil.CONN_LISTEN)]
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port), 5).close()
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("127.0.0.1", port)).close()


def assert_new_collective_works(strategy, length):
    """The ranks agree on each new length through rank 0's server."""

    def total():
        replica = tf.distribute.get_replica_context()
        return replica.all_reduce("SUM", tf.fill([length], strategy.rank + 1.0))

    result = strategy.experimental_local_results(tf.function(lambda: strategy.run(total))())[0]
    np.testing.assert_array_equal(result, np.full(length, sum(range(strategy.size + 1))))


def train_around_a_pause(pause_s):
    strategy = tfdist.distribute()
    assert_new_collective_works(strategy, 5000)
    assert_server_is_closed()
    time.sleep(pause_s)
    assert_new_collective_works(strategy, 6000)
    assert_server_is_closed()
    return strategy.gradient_path
