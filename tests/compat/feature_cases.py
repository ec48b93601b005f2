"""Trainings on two ranks with the features that 1.0.0 added, each of which has state of its own in
a checkpoint.

A case that a release has stored must not change: add another.
"""

from unittest import mock

import keras

import tfdist
from tests.compat import cases


def adam():
    return cases.compiled(cases.network(), keras.optimizers.Adam(0.01))


def sgd():
    return cases.compiled(cases.network(), cases.sgd())


def wide():
    """Buckets below 16 KiB are not compressed."""
    return cases.compiled(
        cases.network(keras.layers.Dense(512, "tanh")), keras.optimizers.SGD(0.002)
    )


def kfac():
    return cases.compiled(
        cases.network(), tfdist.optimizers.KFAC(factor_update_steps=1, inverse_update_steps=3)
    )


def spectrain():
    return cases.compiled(
        tfdist.pipeline.PipelineModel(cases.network(), schedule="spectrain", balance=[1, 1]),
        cases.sgd(),
    )


def federated():
    clients = [cases.dataset().shard(2, index) for index in range(2)]
    return tfdist.sync.FederatedAveraging(
        outer_optimizer=keras.optimizers.SGD(1.0, momentum=0.5), clients=clients
    )


# The strategy's arguments, and the model.
FEATURES = {
    "diloco": (lambda: {"sync": tfdist.sync.DiLoCo(2)}, adam),
    "federated": (lambda: {"sync": federated()}, sgd),
    "powersgd": (lambda: {"compression": tfdist.compression.PowerSGD(rank=1)}, wide),
    "sharded": (lambda: {"shard_optimizer": True}, adam),
    "kfac": (dict, kfac),
    "spectrain": (lambda: {"pipelined": 2}, spectrain),
}


def train(name, folder, epochs):
    """Starts or resumes a training; returns the epochs that it ran, and its weights."""
    from mpi4py import MPI

    settings, create_model = FEATURES[name]
    # Compression applies between hosts only.
    with mock.patch("socket.gethostname", return_value=f"host{MPI.COMM_WORLD.rank}"):
        strategy = tfdist.HierarchicalStrategy(**settings())
    with strategy.scope():
        model = create_model()
    data = None if name == "federated" else cases.dataset()
    resume = tfdist.callbacks.CheckpointAndResume(folder, keep=1)
    resume.restore_history = False  # the first releases, which run this too, have no such argument
    history = model.fit(data, epochs=epochs, shuffle=False, verbose=0, callbacks=[resume])
    return {"epochs": history.epoch, "weights": cases.weights_of(model)}
