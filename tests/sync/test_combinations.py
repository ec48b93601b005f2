"""Sync policies together with other features, each against the same training without that
feature.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.harness import Layout, on_ranks
from tests.support.sync.combinations import (
    distance,
    federated,
    overflowing,
    pipelined,
    scaled,
    sgd,
    train,
    train_and_resume,
    XLA,
)
from tests.support.sync.local_sgd import between_hosts, some_rows
from tests.support.training import assert_equal_on_all_ranks, dense, init
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation
from tfdist.state.placement import placement_of
from tfdist.state.training_state import training_variables
from tfdist.sync import BoundedStaleness, DiLoCo, LocalSGD


def with_table():
    """Its table has a sparse gradient, and is large enough to be sharded by rows."""
    indices = keras.layers.Lambda(lambda x: tf.cast(tf.abs(x) * 8, tf.int32), output_shape=(6,))
    table = keras.layers.Embedding(40, 2, embeddings_initializer=init(0))
    return keras.Sequential(
        [keras.Input((6,)), indices, table, keras.layers.Flatten(), dense(1, 1)]
    )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_stale_gradients_keep_their_size_while_the_loss_scale_grows():
    sync = BoundedStaleness(2, "delay")
    actual = train(sync, scaled, with_table, **XLA)
    assert actual.optimizer.scale == 4 * 2**7
    assert distance(actual, train(sync, sgd, with_table)) < 1e-5


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_overflows_in_flight_halve_the_loss_scale_once():
    sync = BoundedStaleness(2, "delay")
    settings = {"data": overflowing(0, 8, 16), "options": {"compression": "int8"}}
    with between_hosts():
        model = train_and_resume("late", sync, lambda: LossScaleOptimizer(sgd(), 64.0), **settings)
    assert (model.optimizer.scale, int(model.optimizer.iterations.numpy())) == (16, 14 - 6)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_stale_accumulated_update_is_skipped_as_a_whole():
    sync = BoundedStaleness(1)
    x, y = (array[:48] for array in overflowing(9))
    kernel = np.ones((6, 1))
    velocity = 0
    sent = np.zeros((6, 1))
    for rows in 2 * list(np.arange(48).reshape(3, 16)):
        arrived = sent
        sent = None if 9 in rows else 2 * x[rows].T @ (x[rows] @ kernel - y[rows]) / 16
        if arrived is not None:
            velocity = 0.5 * velocity - 0.1 * arrived
            kernel = kernel + velocity

    def linear():
        return keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
        )

    def check(inner, **settings):
        model = train(
            sync, lambda: LossScaleOptimizer(inner(), 64.0), linear, data=(x, y), **settings
        )
        np.testing.assert_allclose(model.get_weights()[0], kernel, atol=1e-5)
        assert model.optimizer.scale == 16

    check(lambda: GradientAccumulation(sgd(), 2), **XLA)
    if keras.__version__ >= "3":
        check(lambda: sgd(gradient_accumulation_steps=2, clipnorm=100.0))


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_clients_with_loss_scaling_and_steps_per_execution():
    actual = train(federated(proximal=0.5), scaled, steps_per_execution=3, **XLA)
    assert int(actual.steps_per_execution) == 2
    # A client with few steps would never reach a usable scale of its own.
    assert actual.optimizer.scale == 4 * 2**4
    assert distance(actual, train(federated(proximal=0.5))) < 1e-5


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_steps_per_execution_need_not_divide_the_period():
    for sync, steps in ((LocalSGD(4), 2), (LocalSGD(7, fragments=2), 1)):
        actual = train(sync, steps_per_execution=3)
        assert int(actual.steps_per_execution) == steps
        assert distance(actual, train(sync)) < 1e-6


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_background_all_reduces_are_compressed():
    with between_hosts():
        late = BoundedStaleness(1)
        assert 0 < distance(train(late, options={"compression": "fp16"}), train(late)) < 1e-3
        sync = DiLoCo(4, fragments=2)
        assert (
            0
            < distance(
                train_and_resume("fragments", sync, options={"compression": "int8"}), train(sync)
            )
            < 0.01
        )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_moving_averages_are_those_of_the_mean_weights():
    def averaging(create=sgd):
        return create(momentum=0.0, use_ema=True, ema_momentum=0.8)

    assert distance(train(LocalSGD(1), averaging, **XLA), train(None, averaging)) < 1e-6
    with between_hosts():
        train_and_resume(
            "averages", DiLoCo(4), lambda: averaging(scaled), options={"compression": "int8"}
        )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_each_process_has_a_pipeline():
    for sync, schedule, rows in (
        (BoundedStaleness(2), "1f1b", 53),
        (federated(proximal=0.5), "gpipe", 0),
    ):
        actual = train(
            sync,
            scaled,
            **pipelined(schedule=schedule),
            data=some_rows(rows),
            steps_per_execution=2,
            **XLA,
        )
        assert distance(actual, train(sync, data=some_rows(rows))) < 1e-5


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_rounds_of_a_pipeline_average_its_statistics():
    def normalized():
        return keras.Sequential(
            [
                keras.Input((6,)),
                dense(4, 1),
                keras.layers.BatchNormalization(momentum=0.5),
                dense(1, 2),
            ]
        )

    # The second rank has no sample of the last batch.
    sync = LocalSGD(3, start_step=2)
    data = some_rows(49)
    actual = train_and_resume("pipeline", sync, **pipelined(normalized, microbatches=1), data=data)
    expected = train(
        sync, sgd, normalized, data=data, options={"devices": ["CPU:0"], "sync_batch_norm": False}
    )
    assert distance(actual, expected) < 1e-5
    np.testing.assert_allclose(
        actual.history.history["loss"], expected.history.history["loss"], rtol=1e-4
    )
    actual.train_on_batch(*some_rows(8))
    assert_equal_on_all_ranks(actual.distribute_strategy, actual.get_weights())


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_hosts_shard_their_optimizer_state():
    class Sharded(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            (slot,) = [
                variable for variable in training_variables(self.model) if variable.shape == (40, 2)
            ][1:]
            assert len(placement_of(slot).local_range(slot)) == 40

    sync = DiLoCo(3, scope="hosts")
    options = {"shard_optimizer": "hosts"}
    with between_hosts(ranks_a_host=2):
        actual = train_and_resume(
            "shards", sync, sgd, with_table, options=options, callbacks=[Sharded()]
        )
        expected = train(sync, sgd, with_table)
    for mine, theirs in zip(training_variables(actual), training_variables(expected), strict=True):
        np.testing.assert_allclose(mine.numpy(), theirs.numpy(), atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_the_ranks_of_a_host_skip_an_accumulated_batch_together():
    """On one host, the steps are those of all ranks."""

    def optimizer():
        return LossScaleOptimizer(GradientAccumulation(sgd(), 2))

    data = tuple(array[:48] for array in overflowing(9))
    actual = train(
        LocalSGD(3, start_step=1, scope="hosts"),
        optimizer,
        data=data,
        options={"shard_optimizer": "hosts"},
        **XLA,
    )
    assert distance(actual, train(None, optimizer, data=data)) < 1e-5
