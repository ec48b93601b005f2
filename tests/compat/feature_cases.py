"""Trainings on two ranks with the features that 0.1.0 lacked, each of which has state of its own in
a checkpoint.

A case that a release has stored must not change: add another.
"""

from collections.abc import Callable
from typing import NamedTuple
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


def large_batch():
    """Its values depend on the number of epochs, so a longer run has them only from the file."""
    return [tfdist.callbacks.LargeBatch("lars")]


class Feature(NamedTuple):
    """The makers of a training's parts, and the first release that has stored it."""

    settings: Callable  # the strategy's arguments
    model: Callable
    callbacks: Callable = list
    since: tuple[int, int, int] = (1, 0, 0)


FEATURES = {
    "diloco": Feature(lambda: {"sync": tfdist.sync.DiLoCo(2)}, adam),
    "federated": Feature(lambda: {"sync": federated()}, sgd),
    "powersgd": Feature(lambda: {"compression": tfdist.compression.PowerSGD(rank=1)}, wide),
    "sharded": Feature(lambda: {"shard_optimizer": True}, adam),
    "kfac": Feature(dict, kfac),
    "spectrain": Feature(lambda: {"pipelined": 2}, spectrain),
    "large_batch": Feature(dict, sgd, large_batch, since=(2, 0, 0)),
}


def features_of(release):
    """Returns the names of the trainings that a release stores."""
    version = tuple(map(int, release.split(".")))
    return [name for name, feature in FEATURES.items() if feature.since <= version]


def train(name, folder, epochs):
    """Starts or resumes a training; returns the epochs that it ran, and its weights."""
    from mpi4py import MPI

    feature = FEATURES[name]
    # Compression applies between hosts only.
    with mock.patch("socket.gethostname", return_value=f"host{MPI.COMM_WORLD.rank}"):
        strategy = tfdist.HierarchicalStrategy(**feature.settings())
    with strategy.scope():
        model = feature.model()
    data = None if name == "federated" else cases.dataset()
    resume = tfdist.callbacks.CheckpointAndResume(folder, keep=1)
    resume.restore_history = False  # the first releases, which run this too, have no such argument
    callbacks = [resume, *feature.callbacks()]
    history = model.fit(data, epochs=epochs, shuffle=False, verbose=0, callbacks=callbacks)
    return {"epochs": history.epoch, "weights": cases.weights_of(model)}
