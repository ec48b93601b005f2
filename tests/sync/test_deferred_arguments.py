"""The arguments of a strategy leave TensorFlow uninitialized, so that it can still assign and
connect GPUs.
"""

import inspect
import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.cluster.devices import has_started
from tfdist.cluster.launch import COLLECTIVES
from tfdist.errors import InvalidArgumentError
from tfdist.sync import DiLoCo, FederatedAveraging, LocalSGD


def create_clients():
    """Split and shuffled without a seed: all ranks must still agree."""
    parts = np.split(np.random.permutation(16).astype("float32")[:, None], 4)
    return [
        tf.data.Dataset.from_tensor_slices((np.ones_like(y), y)).shuffle(4).batch(4) for y in parts
    ]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_no_argument_starts_tensorflow():
    os.environ[COLLECTIVES] = "device"
    np.random.seed(os.getpid())
    for kind in [*filter(inspect.isclass, vars(tfdist.sync).values()), tfdist.compression.PowerSGD]:
        kind(2)
        assert not has_started(), kind
    sync = FederatedAveraging(
        outer_optimizer=lambda: keras.optimizers.SGD(0.5), clients=create_clients
    )
    assert "stay on the devices" in tfdist.distribute(sync=sync).gradient_path
    model = keras.Sequential(
        [keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")]
    )
    # One step takes a client to the mean of its labels.
    model.compile(keras.optimizers.SGD(0.5), "mse")
    model.fit(verbose=0)
    assert model.get_weights()[0].item() == pytest.approx(0.5 * np.arange(16).mean())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_the_warning_names_the_argument_that_started_tensorflow():
    os.environ[COLLECTIVES] = "device"
    sync = FederatedAveraging(outer_optimizer=keras.optimizers.SGD(0.5), clients=create_clients)
    assert (
        "FederatedAveraging(outer_optimizer=lambda: ...)"
        in tfdist.distribute(sync=sync).gradient_path
    )


def test_attributes_hold_values_not_functions():
    sync = DiLoCo()
    assert sync.outer_optimizer is sync.outer_optimizer
    assert DiLoCo() == DiLoCo(
        outer_optimizer=keras.optimizers.SGD(0.7, momentum=0.9, nesterov=True)
    )
    assert len(FederatedAveraging(clients=create_clients).clients) == 4


@pytest.mark.parametrize("result", [None, "sgd"])
def test_the_result_of_a_function_is_checked(result):
    with refused(InvalidArgumentError, outer_optimizer=result):
        tfdist.HierarchicalStrategy(sync=LocalSGD(2, outer_optimizer=lambda: result))
