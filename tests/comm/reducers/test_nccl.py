"""The NCCL reducer, on CPUs: TensorFlow's collectives serve both."""

import keras
import numpy as np
import tensorflow as tf

import tfdist
from tests.errors import refused
from tests.harness import Layout, on_ranks
from tests.training import assert_equal_on_all_ranks, assert_same_training, mlp, some_data, train
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.comm.reducers.nccl import NcclReducer
from tfdist.errors import UsageError
from tfdist.strategy import devices as own_devices
from tfdist.strategy.devices import connect_devices


@on_ranks(Layout(2, 2, "tensorflow"))
def test_training_by_tensorflows_collectives():
    own_devices.needs_gpu_cluster = lambda backend: True
    sums, by_collectives = [], NcclReducer._all_reduce
    NcclReducer._all_reduce = lambda self, packed, name: sums.append(len(packed)) or by_collectives(self, packed, name)
    resolver = tf.distribute.cluster_resolver.TFConfigClusterResolver()
    strategy = tfdist.HierarchicalStrategy(communicator=resolver)
    assert (strategy.size, strategy.devices) == (2, ["CPU:0", "CPU:1"])
    results = train(strategy, mlp, some_data(), fit={"batch_size": 8, "epochs": 2}, optimizer=keras.optimizers.Adam, loss=_loss)
    assert_same_training(results)
    assert set(sums) == {2}
    assert_equal_on_all_ranks(strategy, results[0][0].get_weights())
    again = tfdist.HierarchicalStrategy()  # the processes are connected once
    assert again.devices == strategy.devices
    assert strategy.cluster_resolver is resolver
    assert again.cluster_resolver.task_id == strategy.rank


def _loss():
    return keras.losses.MeanSquaredError()


def test_devices_cannot_be_connected_after_tensorflow_has_started():
    np.testing.assert_array_equal(tf.constant(1), 1)
    with refused(UsageError, rank=0):
        connect_devices(LocalControlPlane(), ["127.0.0.1"])
