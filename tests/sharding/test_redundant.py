"""Elastic jobs with gradient accumulation and a sharded optimizer, each shard of which is on two
ranks.
"""

import os
import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.comm.reducers.reducers import place_ranks
from tests.support.elastic.fit import some_rows
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tests.support.sharding.optimizer_sharding import (
    assert_trained_as_in_one_process,
    train_accumulating,
)
from tests.support.sharding.redundant import fall_behind, killed_after, replaced_by_a_joining_worker
from tests.support.sync import combinations
from tfdist import HierarchicalStrategy
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variables import first_copy
from tfdist.callbacks import CheckpointAndResume, RollbackOnDivergence
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.elastic.precompile import precompile
from tfdist.errors import StateLostError
from tfdist.optimizers import DGC, GradientAccumulation, KFAC
from tfdist.sync import LocalSGD


class Holders(keras.callbacks.Callback):
    """Checks after each epoch that two ranks hold each slot, and that each rank holds some."""

    def on_epoch_end(self, epoch, logs=None):
        held = np.array(
            [first_copy(slot).numpy().size > 0 for slot, _ in slots_of(self.model.optimizer)], int
        )
        table = self.model.distribute_strategy.extended.group.all_gather_stacked(held)
        assert (table.sum(0) == min(2, len(table))).all(), table
        assert table.any(1).all(), table


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0, 2)))
def test_ranks_fall_behind_and_are_lost_between_two_updates():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    recovery = strategy.extended.runner.recovery
    if strategy.rank:
        fall_behind(recovery, at_step=3)
    with strategy.scope():
        model = train_accumulating(
            "scaled", [killed_after({0: 7, 2: 8}.get(strategy.rank, 99)), Holders()], epochs=3
        )
    assert (strategy.size, recovery.num_retraces) == (1, 0)
    assert_trained_as_in_one_process(model, "scaled", epochs=3)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow", lost=(0, 1)))
def test_a_host_is_lost_and_files_hold_the_whole_state():
    place_ranks(pytest.MonkeyPatch(), per_host=2)
    strategy = HierarchicalStrategy(shard_optimizer=True)
    callbacks = [
        CheckpointAndResume("saved"),
        Holders(),
        keras.callbacks.ModelCheckpoint("model.keras"),
    ]
    with strategy.scope():
        model = train_accumulating(
            "by Keras", [*callbacks, killed_after(7 if strategy.rank < 2 else 99)]
        )
    for mine, saved in zip(
        model.optimizer.variables,
        keras.saving.load_model("model.keras").optimizer.variables,
        strict=True,
    ):
        np.testing.assert_array_equal(mine.numpy(), saved.numpy())
    with strategy.scope():
        model = train_accumulating("by Keras", [CheckpointAndResume("saved")], epochs=3)
    assert_trained_as_in_one_process(model, "by Keras", epochs=3)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "tensorflow", lost=(0, 1), most=3))
def test_a_worker_joins_and_takes_over_from_preempted_ranks():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    disturbance = replaced_by_a_joining_worker(strategy)

    try:
        with strategy.scope():
            model = train_accumulating("averaged", [Holders(), disturbance], epochs=6)
    except SystemExit:
        os.kill(os.getpid(), signal.SIGKILL)  # as the harness expects of a lost rank
    assert strategy.size == 1
    assert_trained_as_in_one_process(model, "averaged", epochs=6)


@pytest.mark.slow
@on_ranks(Layout(3, 2, "tensorflow", lost=(0, 1)))
def test_losing_both_holders_is_an_error_and_a_job_that_is_not_elastic_resumes():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    checkpoints = CheckpointAndResume("saved")
    wait = keras.callbacks.LambdaCallback(lambda epoch, logs: checkpoints.wait())
    with strategy.scope(), refused(StateLostError, lost_shards=..., variable=...):
        train_accumulating(
            "by Keras", [checkpoints, wait, killed_after(7 if strategy.rank < 2 else 99)]
        )
    with HierarchicalStrategy(communicator="local", elastic=False).scope():
        model = train_accumulating(
            "by Keras", [CheckpointAndResume("saved", restore_history=False)], epochs=3
        )
    assert (model.history.epoch, model.distribute_strategy.num_replicas_in_sync) == ([1, 2], 2)
    assert_trained_as_in_one_process(model, "by Keras", epochs=3)


def train_twice(strategy, optimizer, callbacks=(), *, diverges=False, **compiled):
    keras.utils.set_random_seed(1)
    x, y = np.random.default_rng(0).normal(size=(2, 48, 64)).astype("float32")
    x[24] *= np.nan if diverges else 1
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((64,)), keras.layers.Dense(64, "tanh"), keras.layers.Dense(64)]
        )
        model.compile(optimizer(), "mse", **compiled)
    for _ in range(2):
        model.fit(x, y, batch_size=12, shuffle=False, verbose=0, callbacks=list(callbacks))
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_compression_kfac_and_a_rollback_to_before_a_loss():
    place_ranks(pytest.MonkeyPatch(), per_host=1)
    strategy = HierarchicalStrategy(shard_optimizer=True, compression="fp16")
    alone = HierarchicalStrategy(communicator="local", elastic=False)

    def sgd():
        return keras.optimizers.SGD(0.1, 0.9)

    def check(name, optimizer, callbacks=(), deaths=(), *, is_plain=False, **settings):
        actual = train_twice(strategy, optimizer, [*callbacks, *deaths], **settings)
        key = ("redundant", name)
        if is_plain:
            expected = plain_reference(
                key, lambda: train_twice(tf.distribute.get_strategy(), optimizer, **settings)
            )
        else:
            expected = tfdist_reference(
                key, lambda: train_twice(alone, optimizer, callbacks, **settings)
            )
        np.testing.assert_allclose(
            actual, expected, atol=2e-4, err_msg=name
        )  # the rounding of fp16

    check("K-FAC", lambda: GradientAccumulation(KFAC(0.1, damping=0.1), 2))
    check("eager", lambda: keras.optimizers.Adafactor(0.01), is_plain=True, run_eagerly=True)
    check(
        "rollback",
        sgd,
        [RollbackOnDivergence(every_steps=3)],
        [killed_after(1 if strategy.rank == 1 else 99)],
        diverges=True,
    )


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_compiling_for_fewer_ranks_leaves_no_trace():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    sizes = []
    group = strategy.extended.group
    group.reconfigure = lambda world, reconfigure=group.reconfigure: (
        sizes.append(world.size) or reconfigure(world)
    )

    def train(strategy, *callbacks, **compiled):
        keras.utils.set_random_seed(1)
        data = (
            tf.data.Dataset.from_tensor_slices(some_rows(72)).map(lambda x, y: (2 * x, y)).batch(9)
        )
        with strategy.scope():
            model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)])
            model.compile(keras.optimizers.SGD(0.05, 0.9), "mse", **compiled)
        return [
            model.fit(data, shuffle=False, verbose=0, callbacks=list(callbacks)).history["loss"],
            *model.get_weights(),
        ]

    actual = train(
        strategy,
        killed_after(2 if strategy.rank == 1 else 99),
        jit_compile=True,
        steps_per_execution=2,
    )
    assert sizes == [2, 3, 2, 3, 2]
    for mine, theirs in zip(
        actual,
        plain_reference("precompiled", lambda: train(tf.distribute.get_strategy())),
        strict=True,
    ):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_gradients_that_dgc_accumulates_locally_are_never_applied_twice():
    """Each update adds 1.

    In the first a rank falls behind; in the third one is lost, with a third of one of two batches.
    """
    strategy = HierarchicalStrategy()
    if strategy.rank == 2:
        fall_behind(strategy.extended.runner.recovery, at_step=2)
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")]
        )
        model.compile(GradientAccumulation(DGC(1.0, momentum=0.0), 2), "mae")
    death = killed_after(5 if strategy.rank == 1 else 99)
    # All commit it.
    pause = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: time.sleep(0.5 * (batch == 4))
    )
    model.fit(
        np.ones((48, 1)), np.full((48, 1), 99.0), batch_size=6, verbose=0, callbacks=[pause, death]
    )
    np.testing.assert_allclose(model.get_weights()[0], 4 - 1 / 6, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0,)))
def test_a_callback_saves_around_a_rollback_and_trains_another_model():
    def train(strategy, *callbacks):
        def interrupt(batch, logs):
            if batch == 1 and callbacks:
                before = strategy.extended.runner.state.snapshot()
                model.save_weights("first.weights.h5")
                strategy.extended.runner.state.restore(before)
                model.save_weights("second.weights.h5")
                other.fit(*some_rows(6), verbose=0)

        keras.utils.set_random_seed(1)
        with strategy.scope():
            model, other = (
                keras.Sequential([keras.Input((8,)), keras.layers.Dense(1)]) for _ in range(2)
            )
            for candidate in (model, other):
                candidate.compile(keras.optimizers.SGD(0.05, 0.9), "mse")
        interruption = keras.callbacks.LambdaCallback(on_train_batch_begin=interrupt)
        model.fit(
            *some_rows(36),
            batch_size=6,
            shuffle=False,
            verbose=0,
            callbacks=[interruption, *callbacks],
        )
        return model.get_weights()

    strategy = HierarchicalStrategy(shard_optimizer=True)
    actual = train(strategy, killed_after(3 if strategy.rank == 0 else 99))
    for mine, theirs in zip(
        actual,
        plain_reference("interrupted", lambda: train(tf.distribute.get_strategy())),
        strict=True,
    ):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


def test_running_out_of_memory_in_advance_names_the_switch(monkeypatch):
    world = World(0, Topology(("a", "a"), (1, 1)))
    model = mock.Mock(tfdist_jit_is_auto=False)
    group = mock.Mock(
        global_world=world,
        has_constants=False,
        elastic_reducer=None,
        barrier=lambda purpose, value: value,
    )
    runner = mock.Mock(
        group=group,
        noise_scale_meter=None,
        **{"group.is_joining": False, "sync.has_local_steps": False},
    )
    step = mock.Mock(side_effect=tf.errors.ResourceExhaustedError(None, None, "OOM"))
    with pytest.raises(tf.errors.ResourceExhaustedError, match="TFDIST_PRECOMPILE=0"):
        precompile(step, model, runner, 1)
    group.reconfigure.assert_called_with(world)
    monkeypatch.setenv("TFDIST_PRECOMPILE", "0")
    precompile(step, model, runner, 1)
    assert step.call_count == 1


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow"))
def test_each_host_resumes_with_its_own_state_after_the_model_was_saved():
    class Saving(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if batch == 2:  # just before a checkpoint
                self.model.save("model.keras")

    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=2)
        options = {"elastic": True, "shard_optimizer": "hosts"}
        combinations.train_and_resume(
            "hosts", LocalSGD(3, scope="hosts"), options=options, callbacks=[Saving()]
        )
