"""A running job on GPUs has no TensorFlow server that others could reach."""

import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
import tfdist.horovod.tensorflow as hvd
from tests.gpu.launch import needs_emulator, on_gpus, TIMEOUT_S
from tests.support import netlab, servers
from tests.support.harness import launch_environ, Layout, ROOT
from tfdist.cluster.launch import COLLECTIVES


def look_while_training():
    strategy = tfdist.distribute()
    listeners = []

    def look(epoch, logs):
        servers.assert_server_is_closed()
        listeners.append(servers.listeners_beyond_loopback())

    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1, kernel_initializer="ones")])
    model.compile("sgd", "mse")
    callback = keras.callbacks.LambdaCallback(on_epoch_end=look)
    model.fit(np.ones((8, 2)), np.ones((8, 1)), verbose=0, callbacks=[callback])
    assert listeners == [[]]
    assert "(NCCL)" in strategy.gradient_path
    assert os.environ["NCCL_SOCKET_IFNAME"] == "=lo"
    return len(servers.accepted_connections())


@pytest.mark.smoke
def test_a_job_on_one_host_listens_only_on_loopback():
    assert on_gpus(Layout(3, 1, "tensorflow"), look_while_training) == [2, 0, 0]


def read_interfaces_of_nccl():
    tfdist.distribute()
    return os.environ["NCCL_SOCKET_IFNAME"]


@pytest.mark.parametrize("chosen", [{}, {"NCCL_SOCKET_IFNAME": "^docker"}], ids=["unset", "set"])
def test_nccl_of_one_process_stays_on_loopback_by_default(chosen):
    expected = chosen.get("NCCL_SOCKET_IFNAME", "=lo")
    assert on_gpus(Layout(1, 2), read_interfaces_of_nccl, environ=chosen) == [expected]


def look_in_a_horovod_script():
    hvd.init()
    tf.config.set_visible_devices(tf.config.list_physical_devices("GPU")[hvd.local_rank()], "GPU")
    value = tf.constant(float(hvd.rank()))
    servers.assert_server_is_closed()
    assert hvd.allreduce(value) == 0.5
    servers.assert_server_is_closed()
    assert servers.listeners_beyond_loopback() == []
    return len(servers.accepted_connections())


def test_a_hvd_script_has_a_closed_server():
    assert on_gpus(Layout(2, 1, "tensorflow"), look_in_a_horovod_script) == [1, 0]


def use_gpus_then_cpus():
    servers.assert_new_collective_works(tfdist.HierarchicalStrategy(), 5000)
    servers.assert_new_collective_works(tfdist.HierarchicalStrategy(), 6000)
    os.environ[COLLECTIVES] = "device"
    strategy = tfdist.HierarchicalStrategy(devices=["CPU:0"])
    servers.assert_new_collective_works(strategy, 7000)
    return strategy.gradient_path


def test_a_later_strategy_that_lacks_its_connections_uses_host_memory():
    for path in on_gpus(Layout(2, 1, "tensorflow"), use_gpus_then_cpus):
        assert "pass through host memory" in path


ON_EACH_HOST = """
import os, socket
import tfdist
from tensorflow.python.eager import context
from tests.support import servers

strategy = tfdist.distribute()
assert "2 hosts x 2" in strategy.gradient_path and "(NCCL)" in strategy.gradient_path
assert "NCCL_SOCKET_IFNAME" not in os.environ
for address in context.context()._collective_ops_server_def.cluster.job[0].tasks.values():
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), 5)
    except ConnectionRefusedError:
        print("refused", flush=True)
servers.assert_new_collective_works(strategy, 5000)
"""


@needs_emulator  # it gives each test host GPUs of its own
def test_no_server_of_two_hosts_is_open(tmp_path):
    if reason := netlab.why_not():
        pytest.skip(reason)
    script = tmp_path / "job.py"
    script.write_text(ON_EACH_HOST)
    with netlab.Lab(hosts=2) as lab:
        command = ["tfdist", "run", "-np", "4", "-H", ",".join(lab.hosts), "--all-output"]
        environ = launch_environ(tmp_path) | lab.environ() | {"MOCKGPU_DEVICES": "2"}
        environ["PYTHONPATH"] = str(ROOT)
        assert lab.run([*command, str(script)], TIMEOUT_S, environ).count("refused") == 4 * 4
