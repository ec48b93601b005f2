"""A collective that does not finish is an error, and its step changes nothing."""

import os
import threading
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.gpu.emulator import control
from tests.gpu.launch import needs_emulator, on_gpus, visible_gpus
from tests.support.harness import Layout, RanksFailed
from tests.support.strategy.tensorflow_cluster import check_survivor_exits
from tfdist.comm.backends.device import watchdog
from tfdist.xla.scopes import outside_xla

pytestmark = needs_emulator
STEPS = 4


def create_counter(jit_compile):
    """Each step adds 1 to the weight.

    Without metrics, no second collective follows that of the gradient.
    """
    model = keras.Sequential(
        [keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")]
    )
    model.compile(keras.optimizers.SGD(1.0), "mae", jit_compile=jit_compile)
    return model


def fit(model, callbacks):
    model.fit(
        np.ones((4 * STEPS, 1)),
        np.full((4 * STEPS, 1), 100.0),
        batch_size=4,
        verbose=0,
        callbacks=callbacks,
    )


def hang_in_step(step, jit_compile, folder):
    strategy = tfdist.distribute()
    model = create_counter(jit_compile)
    finished = []

    def hang(batch, logs):
        if batch != step:
            return
        watchdog.start_watchdog().timeout_s = 2
        watchdog._EXIT_AFTER_S = 10
        if strategy.rank == strategy.size - 1:
            control.hang_nccl()

    hooks = keras.callbacks.LambdaCallback(
        on_train_batch_begin=hang, on_train_batch_end=lambda batch, logs: finished.append(batch)
    )
    with pytest.raises(tf.errors.DeadlineExceededError, match=watchdog.TIMEOUT):
        fit(model, [tfdist.callbacks.CheckpointAndResume(folder, every_steps=1, keep=STEPS), hooks])
    assert finished == list(range(step))
    return model.get_weights()[0].item()


def saved_steps(folder):
    """How many steps each checkpoint holds, by names such as epoch-000000-step-00000002.tfdist."""
    positions = [[*map(int, path.stem.split("-")[1::2]), 0] for path in folder.glob("*.tfdist")]
    return [position[0] * STEPS + position[1] for position in positions]


@pytest.mark.smoke(only=["tensorflow-2x1-3-segments"])
@pytest.mark.parametrize(
    ("layout", "step", "mode"),
    [
        (Layout(2, 1, "tensorflow"), STEPS - 1, "segments"),
        (Layout(2, 1, "tensorflow"), 0, "graph"),
        (Layout(2, 2, "mpi"), 2, "graph"),
        (Layout(1, 2), STEPS - 1, "segments"),
    ],
    ids=str,
)
def test_a_timed_out_step_is_neither_applied_nor_saved(layout, step, mode, tmp_path):
    weights = on_gpus(layout, hang_in_step, step, mode == "segments", tmp_path)
    assert weights == [step] * layout.processes
    assert min(step, 1) <= max(saved_steps(tmp_path), default=0) <= step


def leave_gpus_idle():
    strategy = tfdist.distribute()
    watchdog.start_watchdog().timeout_s = 4

    def as_if_compiling():
        time.sleep(8)
        return np.float32(1)

    @tf.function(jit_compile=True)
    def step():
        with outside_xla():
            one = tf.reshape(tf.numpy_function(as_if_compiling, [], tf.float32), [])
        return tf.distribute.get_replica_context().all_reduce("SUM", one)

    with mock.patch.object(watchdog.Watchdog, "_abort") as abort:
        assert strategy.experimental_local_results(strategy.run(step))[0] == 2
    abort.assert_not_called()


def test_compilation_does_not_count_towards_the_timeout():
    on_gpus(Layout(2, 1, "tensorflow"), leave_gpus_idle)


def test_a_timeout_in_horovod_ends_the_job(tmp_path):
    with pytest.raises(RanksFailed, match="exited with code 1") as caught:
        on_gpus(Layout(2, 1, "horovod"), hang_in_step, STEPS - 1, False, tmp_path)
    assert watchdog.TIMEOUT in caught.value.output
    assert 1 <= max(saved_steps(tmp_path)) < STEPS


def hang_in_eager_reduce():
    strategy = tfdist.distribute()
    ones = strategy.run(lambda: tf.ones([]))
    assert float(strategy.reduce("SUM", ones, None)) == 2
    watchdog.start_watchdog().timeout_s = 2
    control.hang_nccl()
    with pytest.raises(tf.errors.DeadlineExceededError):
        strategy.reduce("SUM", ones, None)


def test_a_timed_out_eager_collective_returns_nothing():
    on_gpus(Layout(2, 1, "tensorflow"), hang_in_eager_reduce)


def abort_in_last_step():
    """TensorFlow itself aborts collectives like this when it has lost a peer."""
    from tensorflow.python.eager import context

    tfdist.distribute()
    model = create_counter(False)

    def abort_soon(batch, logs):
        if batch == STEPS - 1:
            control.hang_nccl()
            threading.Timer(
                2, context.context().abort_collective_ops, [tf.errors.UNAVAILABLE, "a peer is lost"]
            ).start()

    with pytest.raises(tf.errors.UnavailableError, match="a peer is lost"):
        fit(model, [keras.callbacks.LambdaCallback(on_train_batch_begin=abort_soon)])
    return model.get_weights()[0].item()


def test_a_step_that_tensorflow_aborts_is_not_applied():
    assert on_gpus(Layout(1, 2), abort_in_last_step) == [STEPS - 1]


def test_a_killed_rank_ends_one_that_waits_in_nccl(tmp_path):
    with mock.patch.dict(os.environ, visible_gpus(2)):
        check_survivor_exits(tmp_path, victim=0)
