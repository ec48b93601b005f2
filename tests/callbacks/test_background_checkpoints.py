"""What `fit` does about writes in the background, shards, buckets and preemption."""

import contextlib
import errno
import importlib.util
import os
import pathlib
import signal
import sys
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.background_checkpoints import preempted
from tests.support.callbacks.checkpoint_and_resume import (
    assert_same_weights,
    model_of,
    run,
    sgd,
    shuffled,
    Stop,
)
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.state import faults
from tests.support.state.checkpoint_storage import part_of
from tests.support.state.stored import at_epoch, files, load
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import CheckpointAndResume
from tfdist.callbacks._parts.resumption import callbacks_of
from tfdist.errors import CheckpointError
from tfdist.integration import saving
from tfdist.optimizers import GradientAccumulation
from tfdist.state.checkpoint_reader import newest
from tfdist.state.checkpoint_writer import CheckpointWriter
from tfdist.state.storage import Folder, storage_at
from tfdist.step.runner import runner_of
from tfdist.sync import LocalSGD


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_shards_resume_from_a_folder_that_only_rank_0_has_after_its_disk_was_full():
    strategy = HierarchicalStrategy(shard_optimizer=True)
    uninterrupted, _ = run("shared", 3, strategy=strategy)
    assert len(list(pathlib.Path("shared").glob("*.1.shard"))) == 2
    with contextlib.ExitStack() as stack:
        fill = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: (
                epoch == 1
                and (
                    callbacks_of(CheckpointAndResume)[0].wait()
                    or stack.enter_context(faults.disk_with(2000))
                )
            )
        )
        with pytest.raises(CheckpointError, match="No space left"):
            run(f"host{strategy.rank}", 3, fill, strategy=strategy)
    parts, history = run(f"host{strategy.rank}", 3, strategy=strategy)
    assert (history.epoch, os.path.exists("host1")) == ([1, 2], False)
    assert_same_weights(parts, uninterrupted)


@pytest.mark.slow
def test_a_slow_write_is_committed_when_fit_raises(tmp_path, monkeypatch):
    write = Folder.write
    monkeypatch.setattr(Folder, "write", lambda *args: time.sleep(0.5) or write(*args))
    with pytest.raises(InterruptedError):
        run(tmp_path, 2, Stop(1, 0))
    assert [path.name for path in files(tmp_path)] == ["epoch-000001.tfdist"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "moments"),
    [
        (shuffled, [2, 3, 4]),  # within an epoch, after it, and after an epoch's last step
        (lambda: {**shuffled(), "x": shuffled()["x"].filter(lambda x, y: True)}, [4, 3]),
        (lambda: {**shuffled(), "x": shuffled()["x"].repeat(), "steps_per_epoch": 3}, [3, 3]),
    ],
    ids=["known length", "unknown length", "steps_per_epoch"],
)
def test_a_preempted_run_equals_an_undisturbed_one(data, moments, tmp_path):
    preempted(tmp_path, moments, data=data)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_preemption_keeps_pending_gradients_and_local_weights():
    preempted(
        "accumulated",
        [5],
        optimizer=lambda: GradientAccumulation(sgd(), 3),
        strategy=HierarchicalStrategy(),
    )
    preempted("local", [6], strategy=HierarchicalStrategy(sync=LocalSGD(3)))


def test_fit_resumes_from_a_bucket_after_an_outage(tmp_path):
    if not all(map(importlib.util.find_spec, ("s3fs", "moto"))):
        pytest.skip("s3fs or moto is not installed in this environment")
    with faults.s3_server() as outages:
        outage = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: (
                epoch == 1 and (callbacks_of(CheckpointAndResume)[0].wait() or outages.fail(1))
            )
        )
        # The last save is tried although the one before has failed.
        with pytest.raises(CheckpointError, match="epoch-000003"):
            run("s3://runs/fit", 3, outage)
        outages.fail()
        parts, history = run("s3://runs/fit", 3)
    assert history.epoch == [1, 2]
    assert_same_weights(parts, run(tmp_path, 3)[0])


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(3, 1, "tensorflow", lost=(0, 1)))
def test_ranks_that_are_lost_while_they_write_are_replaced():
    """Rank 1 dies in a save of its local weights within the epoch, and rank 0 in the last save."""
    strategy = HierarchicalStrategy(sync=LocalSGD(3))
    fatal = {1: "epoch-000000-step", 0: "epoch-000002"}.get(strategy.rank, "none")
    write = Folder.write

    def write_or_die(self, name, *args, **kwargs):
        if name.startswith(fatal):
            os.kill(os.getpid(), signal.SIGKILL)
        write(self, name, *args, **kwargs)

    with mock.patch.object(Folder, "write", write_or_die):
        model, _ = run("run", 2, strategy=strategy, settings={"every_steps": 2, "keep": 1})
    about, arrays = load("run")
    assert (about["ranks"], os.listdir("run")) == (1, ["epoch-000002.tfdist"])
    np.testing.assert_array_equal(arrays["v0"], model.get_weights()[0])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_only_rank_0_writes_to_a_url():
    """TensorFlow's file system in memory stands for a bucket, and shows what each process has
    written.
    """
    with mock.patch("socket.gethostname", return_value=f"host{os.getpid()}"):
        strategy = HierarchicalStrategy()
    assert strategy.topology.num_hosts == 2
    model = model_of(sgd, strategy)
    saved = []
    paths = ["local.weights.h5", "ram://model.weights.h5"]
    with mock.patch.object(saving, "_PRIVATE_SCHEMES", ()):
        manager = tf.train.CheckpointManager(
            tf.train.Checkpoint(step=tf.Variable(1)), "ram://run", 1
        )
        assert [manager.save() for _ in range(2)][-1] == "ram://run/ckpt-2"
        assert [
            tf.io.gfile.exists(f"ram://run/{name}") for name in ("checkpoint", "ckpt-2.index")
        ] == [strategy.is_chief] * 2
        if KERAS_3:
            with mock.patch.object(
                type(model), "save_weights", lambda self, path, **kwargs: saved.append(path)
            ):
                run(
                    "run",
                    1,
                    *(
                        keras.callbacks.ModelCheckpoint(path, save_weights_only=True)
                        for path in paths
                    ),
                    strategy=strategy,
                )
            assert saved == paths[: 1 + strategy.is_chief]


@pytest.mark.essential
def test_fit_checks_its_directory_and_the_grace_period(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("TFDIST_GRACE_PERIOD_S", "0")
    trained, _ = run(tmp_path, 2)
    assert caplog.text.count("the grace period is 0 s") == 1

    read_only = OSError(errno.EROFS, os.strerror(errno.EROFS))
    monkeypatch.setattr(Folder, "_write", mock.Mock(side_effect=read_only))
    assert_same_weights(run(tmp_path, 2)[0], trained)
    assert "Read-only" not in caplog.text

    leave = keras.callbacks.LambdaCallback(on_epoch_begin=lambda epoch, logs: sys.exit())
    with pytest.raises(SystemExit):
        run(tmp_path, 3, leave)
    assert "Read-only" in caplog.text
    with refused(CheckpointError, directory=str(tmp_path / "new")):
        run(tmp_path / "new", 3, leave)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_an_elastic_job_relays_shards_and_loses_a_rank_while_it_loads():
    strategy = HierarchicalStrategy()
    runner = runner_of(strategy)
    group = runner.group
    values = np.arange(3 * 2**19, dtype=np.float32)
    writer = CheckpointWriter(storage_at(f"host{group.rank}"), group, 1)
    runner.commit(lambda: writer.prepare({"v0": part_of(group, values)}, at_epoch(1)), list)
    writer.start()
    assert writer.wait()

    def load_and_lose_a_reader(epoch, logs):
        _, checkpoint = newest(storage_at("host0"), group)
        if group.rank == 1:
            checkpoint._archives.read = lambda blocks: os.kill(os.getpid(), signal.SIGKILL)
        np.testing.assert_array_equal(checkpoint.whole("v0"), values)

    loader = keras.callbacks.LambdaCallback(on_epoch_end=load_and_lose_a_reader)
    run("run", 1, loader, strategy=strategy)
    assert group.size == 2
