"""Federated averaging while ranks are lost and join."""

import functools
import os
import pathlib
import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import Stop
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.sync.combinations import distance, federated, pipelined, sgd, train
from tests.support.sync.federated_averaging import (
    averaging,
    BATCH,
    clients,
    datasets,
    ENDS,
    linear_model,
    of_keras_3,
    RATE,
    rule,
)
from tests.support.sync.local_sgd import some_rows
from tfdist.callbacks import CheckpointAndResume
from tfdist.cluster.launch import JOINING
from tfdist.plans.clients import sample_clients
from tfdist.sync import FederatedAveraging


class Samples(keras.metrics.Sum):
    def update_state(self, y_true, y_pred, sample_weight=None):
        super().update_state(tf.ones_like(y_true))


class KillRank1(Stop):
    def on_train_batch_begin(self, batch, logs=None):
        if (self.epoch, batch) == self.position and this_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.slow
@of_keras_3
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_a_lost_client_drops_out():
    sync = FederatedAveraging(outer_optimizer=keras.optimizers.SGD(1.0, momentum=0.5))
    strategy = tfdist.HierarchicalStrategy(sync=sync, elastic=True)
    model = linear_model(strategy)
    model.fit(
        *clients()[1 + strategy.rank],
        batch_size=BATCH,
        shuffle=False,
        epochs=3,
        verbose=0,
        callbacks=[KillRank1(0, 2)],
    )
    np.testing.assert_allclose(model.get_weights()[0], rule(sync, 3, clients()[1:4:2]), atol=1e-5)


@of_keras_3
@on_ranks(Layout(2, 1, "tensorflow", lost=(1,), most=3))
def test_a_worker_joins_and_the_clients_of_a_lost_rank_are_retrained():
    if this_rank() >= 3:  # the replacement of the killed rank
        time.sleep(60)
    sync = FederatedAveraging(2, 0.8, 0.1, keras.optimizers.SGD(1.0, momentum=0.5), datasets())
    strategy = tfdist.HierarchicalStrategy(sync=sync)
    may_join = pathlib.Path("join")
    sizes = []
    while JOINING in os.environ and not may_join.exists():
        time.sleep(0.05)

    def wait(epoch, logs):
        sizes.append(strategy.size)
        while epoch == 0 and not strategy._coordinator.has_join_requests:
            may_join.touch()
            time.sleep(0.05)
            strategy._coordinator.barrier("wait for a worker")

    model = linear_model(strategy)
    with strategy.scope():
        model.compile(
            averaging(RATE), "mse", metrics=[Samples(name="samples")], steps_per_execution=2
        )
    callbacks = [
        CheckpointAndResume("saved", every_steps=2),
        KillRank1(3, 2),
        keras.callbacks.LambdaCallback(on_epoch_end=wait),
    ]
    history = model.fit(
        epochs=5,
        verbose=0,
        callbacks=callbacks,
        validation_data=some_rows(8),
        validation_batch_size=8,
    ).history
    rounds = [rule(sync, number, clients()) for number in range(1, 6)]
    np.testing.assert_allclose(
        model.get_weights()[0],
        functools.reduce(lambda old, new: 0.6 * old + 0.4 * new, rounds),
        atol=1e-5,
    )
    assert history["samples"][-4:] == [
        2 * np.diff(ENDS)[sample_clients(5, 0.8, 0, number)].sum() for number in range(1, 5)
    ]
    assert sizes[-4:] == [3, 3, 2, 2]


@pytest.mark.slow
@of_keras_3
@on_ranks(Layout(3, 2, "tensorflow", lost=(1,)))
def test_a_pipeline_retrains_lost_clients_with_compression():
    def optimizer():
        return sgd(use_ema=True, ema_momentum=0.5)

    uninterrupted = train(federated(), optimizer, options={"elastic": True})
    options = {"pipelined": True, "elastic": True, "compression": "fp16"}
    with mock.patch(
        "tfdist.comm.backends.control_plane.socket", gethostname=lambda: f"host{this_rank()}"
    ):
        actual = train(
            federated(),
            optimizer,
            pipelined()["build"],
            callbacks=[KillRank1(0, 1)],
            options=options,
            jit_compile=True,
        )
    assert distance(actual, uninterrupted) < 1e-3


@pytest.mark.slow
@of_keras_3
@on_ranks(Layout(3, 1, "tensorflow", lost=(1, 2)))
def test_another_rank_is_lost_after_retraining():
    sync = FederatedAveraging(
        outer_optimizer=keras.optimizers.SGD(1.0, momentum=0.5), clients=datasets()
    )
    strategy = tfdist.HierarchicalStrategy(sync=sync, elastic=True)
    model = linear_model(strategy)
    with strategy.scope():
        model.compile(model.optimizer, "mse", metrics=[Samples(name="samples")])
    if this_rank() == 2:
        strategy.extended.group.round_barrier = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    assert model.fit(epochs=2, verbose=0, callbacks=[KillRank1(0, 1)]).history["samples"] == [
        40,
        40,
    ]
    np.testing.assert_allclose(model.get_weights()[0], rule(sync, 2, clients()), atol=1e-5)
