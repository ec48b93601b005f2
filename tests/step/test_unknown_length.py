"""Keras 2 finds the end of a dataset by a step that fails, in which all operations still run that do not need the batch."""

import os
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

import tfdist
from tests.harness import Layout, on_ranks
from tests.training import dense, some_data
from tfdist.compression import PowerSGD
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, GradientAccumulation, KFAC, LARS, RMSpropToSGD


def sgd():
    return keras.optimizers.SGD(0.01, momentum=0.9)


def error_of_unknown_length(optimizer=sgd, width=8, **settings):
    """The largest difference of a weight from that of the same batches with a known length."""
    with mock.patch("socket.gethostname", return_value=f"host{os.environ['OMPI_COMM_WORLD_RANK']}"):  # for compression
        strategy = tfdist.HierarchicalStrategy(**settings)
    samples, weights = tf.data.Dataset.from_tensor_slices(some_data(32)), []
    for data in (samples, samples.filter(lambda x, y: True)):
        with strategy.scope():
            model = keras.Sequential([keras.Input((6,)), dense(width, 1, activation="tanh"), dense(1, 2)])
            model.compile(optimizer(), "mse")
        model.fit(data.batch(8, drop_remainder=True), epochs=2, shuffle=False, verbose=0)  # the batch size is a constant
        weights.append(np.concatenate([each.ravel() for each in model.get_weights()]))
    return np.abs(weights[0] - weights[1]).max()


def assert_no_errors(**cases):
    errors = {name: error_of_unknown_length(**arguments) for name, arguments in cases.items()}
    assert all(error < 1e-6 for error in errors.values()), errors


@on_ranks(Layout(2, 1, "mpi"))
def test_the_end_counts_as_no_step():
    assert_no_errors(
        accumulation={"optimizer": lambda: GradientAccumulation(sgd(), 3)},
        kfac={"optimizer": lambda: KFAC(factor_update_steps=2, inverse_update_steps=4)},
        diloco={"sync": tfdist.sync.DiLoCo(2)},
        powersgd={"compression": PowerSGD(rank=1, start_step=6), "width": 1024},
    )


@on_ranks(Layout(2, 1, "mpi"))
def test_the_end_changes_no_state():
    assert_no_errors(
        lars={"optimizer": lambda: LARS(0.1, trust_coefficient=0.2)},
        dgc={"optimizer": lambda: DGC(0.05, sparsity=0.7, rampup=(), dense_below=8)},
        rmsprop_to_sgd={"optimizer": lambda: RMSpropToSGD(0.05, rmsprop_rate=0.01)},
        loss_scale={"optimizer": lambda: LossScaleOptimizer(sgd(), initial_scale=2.0, dynamic_growth_steps=5)},
        int8={"compression": "int8", "width": 1024},
        powersgd={"compression": PowerSGD(rank=1, warm_start=False), "width": 1024},
        staleness={"sync": tfdist.sync.BoundedStaleness(0)},
    )
