"""`fit` refuses ranks that apply the same gradients to different weights."""

import keras
import numpy as np
import pytest

import tfdist.horovod.tensorflow.keras as hvd
from tests.horovod_api import parts
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.errors import RankMismatchError

TWO = Layout(2, 1, "tensorflow")


def compiled(model):
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.01)), "mse")
    return model


def fit(model, callbacks=None, batch_size=4):
    model.fit(*parts.samples(hvd.rank()), batch_size, 1, 0, callbacks)


@pytest.mark.every_stack
@on_ranks(TWO)
def test_fit_refuses_weights_that_were_never_broadcast():
    hvd.init()
    model = compiled(parts.network(hvd.rank()))
    with refused(RankMismatchError, ranks=[1]):
        fit(model)
    assert int(model.optimizer.iterations.numpy()) == 1
    fit(model, [hvd.callbacks.BroadcastGlobalVariablesCallback(0)])
    assert np.array_equal(*hvd.allgather_object(parts.weights_of(model)))


@pytest.mark.every_stack
@on_ranks(TWO)
def test_what_may_differ_between_ranks_is_accepted():
    hvd.init()
    model = compiled(parts.network(hvd.rank(), keras.layers.BatchNormalization()))
    fit(model, batch_size=16)  # one step, which creates the optimizer's state
    hvd.broadcast_variables(model.variables, 0)
    kernel, bias, *_ = model.trainable_weights
    kernel.assign(kernel * (1 + 1e-6 * hvd.rank()))
    fit(model)

    bias.assign(bias + hvd.rank())
    fit(model, [hvd.callbacks.BroadcastGlobalVariablesCallback(0, local_variables=bias)])

    if hvd.rank() == 0:
        model.compile("sgd", "mse")
        fit(model)
