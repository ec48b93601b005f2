"""`shard_weights` in elastic jobs: whatever happens to ranks, the weights are those of one
process.
"""

import os
import pathlib
import signal
import subprocess
import sys
import time

import keras
import numpy as np
import pytest

from tests.support.comm.reducers.reducers import place_ranks
from tests.support.errors import refused
from tests.support.forked import forked
from tests.support.harness import launch_environ, Layout, on_ranks, skip_unless_installed
from tests.support.references import plain_reference, tfdist_reference
from tests.support.sharding.optimizer_sharding import (
    assert_trained_as_in_one_process,
    train_accumulating,
)
from tests.support.sharding.redundant import fall_behind, killed_after, replaced_by_a_joining_worker
from tests.support.sharding.weight_sharding import sharding
from tests.support.training import mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist._compat.variables import read_copy, training_variables_of
from tfdist.callbacks import CheckpointAndResume, RollbackOnDivergence, StepDecay
from tfdist.errors import StateLostError
from tfdist.sharding.weights.variable import sharded_among

pytestmark = pytest.mark.skipif(keras.__version__ < "3", reason="elastic training needs Keras 3")


class Shares(keras.callbacks.Callback):
    """Checks that a rank holds one shard and one backup of each variable, and no whole value."""

    def on_epoch_end(self, epoch, logs=None):
        variables = sharded_among(training_variables_of(self.model))
        assert len(variables) >= 6
        for variable in variables:
            assert variable.layout.ranks == self.model.distribute_strategy.size
            assert not variable.is_whole
            for held in (variable.shard, variable.backup):
                assert (
                    np.size(read_copy(held)) <= variable.layout.padded_rows * variable.layout.width
                )


def train(*callbacks, epochs=2, diverges=False, validates=False, optimizer=None, **compiled):
    model = mlp()
    x, y = some_data(24)
    x[12] *= np.nan if diverges else 1
    model.compile(optimizer or keras.optimizers.SGD(0.1, 0.9), "mse", **compiled)
    model.fit(
        x,
        y,
        6,
        epochs,
        0,
        list(callbacks),
        validation_data=some_data(6) if validates else None,
        shuffle=False,
    )
    return [*model.get_weights(), *model.history.history.get("val_loss", [])[-1:]]


def assert_close(actual, expected):
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5, equal_nan=False)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0,)))
def test_rank_0_is_killed_and_another_reads_alone():
    strategy = sharding()
    reader = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda _, logs: strategy.rank == 1 and reader.model.get_weights()
    )
    with strategy.scope():
        actual = train(killed_after(2 if strategy.rank == 0 else 99), reader, Shares())
    assert strategy.size == 2
    assert_close(actual, plain_reference("elastic weights", train))


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0, 2)))
def test_ranks_fall_behind_and_are_lost_between_two_updates():
    strategy = sharding()
    if strategy.rank:
        fall_behind(strategy.extended.runner.recovery, at_step=3)
    with strategy.scope():
        model = train_accumulating("scaled", [killed_after({0: 6, 2: 9}.get(strategy.rank, 99))])
    assert strategy.size == 1
    assert_trained_as_in_one_process(model, "scaled")


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_a_rank_is_lost_after_the_update_and_before_a_rollback_with_xla():
    strategy = sharding()
    death = killed_after(1)
    store = strategy.extended.runner.weights._store
    death.phase = "backup"
    if strategy.rank == 1:
        store.back_up = lambda variables, back_up=store.back_up: (
            death.check("backup") or back_up(variables)
        )
    with strategy.scope():
        actual = train(RollbackOnDivergence(every_steps=3), death, diverges=True, jit_compile=True)
    assert strategy.size == 2
    assert_close(
        actual,
        tfdist_reference(
            "elastic weights, rolled back",
            lambda: train(RollbackOnDivergence(every_steps=3), diverges=True),
        ),
    )


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow", lost=(0, 1)))
def test_a_host_is_lost_and_files_hold_the_whole_state():
    place_ranks(pytest.MonkeyPatch(), per_host=2)
    strategy = sharding()
    saving = [CheckpointAndResume("saved"), keras.callbacks.ModelCheckpoint("model.keras")]
    with strategy.scope():
        model = train_accumulating(
            "by Keras", [*saving, killed_after(2 if strategy.rank < 2 else 99)], epochs=1
        )
    saved = keras.saving.load_model("model.keras")
    np.testing.assert_equal(
        *(
            [variable.numpy() for variable in (*one.weights, *one.optimizer.variables)]
            for one in (model, saved)
        )
    )
    with strategy.scope():
        model = train_accumulating(
            "by Keras", [CheckpointAndResume("saved", restore_history=False)]
        )
    assert model.history.epoch == [1]
    if strategy.is_chief:  # the other rank has exited
        assert_trained_as_in_one_process(model, "by Keras")


@pytest.mark.essential
@on_ranks(Layout(2, 1, "tensorflow", lost=(0, 1), most=3))
def test_a_worker_joins_and_takes_over_from_preempted_ranks():
    strategy = sharding()
    disturbance = replaced_by_a_joining_worker(strategy)

    def decaying(*callbacks):  # rescales the velocities, before and after the join
        return train(StepDecay({1: 0.5, 3: 0.5, 5: 0.5}), *callbacks, epochs=6, validates=True)

    try:
        with strategy.scope():
            actual = decaying(Shares(), disturbance)
    except SystemExit:
        os.kill(os.getpid(), signal.SIGKILL)  # as the harness expects of a lost rank
    assert strategy.size == 1
    assert_close(actual, tfdist_reference("elastic weights, decayed", decaying))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_a_worker_joins_after_the_first_step():
    """The optimizer's slots are then still waiting for their first broadcast."""
    strategy = sharding()
    ready = pathlib.Path("ready")
    recovery = strategy.extended.runner.recovery
    recovery.join = lambda model, join=recovery.join: ready.touch() or join(model)

    def wait_for_worker(batch, logs):
        while not ready.exists():
            time.sleep(0.1)
        time.sleep(0.5 * (strategy.size == 2))

    with strategy.scope():
        waiting = keras.callbacks.LambdaCallback(on_train_batch_begin=wait_for_worker)
        actual = train(waiting, optimizer="nadam")  # which also has state that is no slot
    assert strategy.size == 3
    assert_close(actual, plain_reference("elastic Nadam", lambda: train(optimizer="nadam")))


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0, 1)))
def test_losing_a_shard_and_its_backup_is_an_error_and_a_checkpoint_resumes():
    strategy = sharding()
    checkpoints = CheckpointAndResume("saved")
    wait = keras.callbacks.LambdaCallback(lambda epoch, logs: checkpoints.wait())
    with strategy.scope(), refused(StateLostError, variable=...):
        train(checkpoints, wait, killed_after(6 if strategy.rank < 2 else 99))
    with HierarchicalStrategy(communicator="local", elastic=False).scope():
        actual = train(CheckpointAndResume("saved"))
    assert_close(actual, plain_reference("elastic weights", train))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_rank_that_exits_serves_what_it_has_trained_outside_of_fit():
    def step():
        model = mlp()
        model.compile("sgd", "mse")
        model.train_on_batch(*some_data(6))
        return model

    strategy = sharding(elastic=True)
    with strategy.scope():
        model = step()
    if strategy.is_chief:
        expected = plain_reference("elastic weights, one batch", lambda: step().get_weights())
        assert_close(model.get_weights(), expected)


def lose_rank_1(**options):
    expected = plain_reference("elastic weights", train)
    strategy = sharding(elastic=True, **options)
    with strategy.scope():
        assert_close(train(killed_after(2 if strategy.rank == 1 else 99), Shares()), expected)
    pathlib.Path(f"done{strategy.rank}").touch()


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_horovod():
    pytest.importorskip("horovod")
    lose_rank_1(communicator="horovod")


@pytest.mark.slow
def test_mpi(tmp_path):
    skip_unless_installed("mpi")
    script = forked(f"from {__name__} import lose_rank_1; lose_rank_1()")
    command = [
        "mpirun",
        "--with-ft",
        "ulfm",
        "--oversubscribe",
        "-np",
        "3",
        sys.executable,
        "-c",
        script,
    ]
    done = subprocess.run(
        command,
        env=launch_environ(tmp_path),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert (done.returncode, len(list(tmp_path.glob("done*")))) == (0, 2), done.stderr[-3000:]
