"""Where code runs, and what a step copies and waits for, by the emulator's trace."""

import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.gpu import tracing
from tests.gpu.cases import Case
from tests.gpu.launch import needs_emulator, on_gpus
from tests.gpu.training import BATCH, create_data, create_model, train
from tests.support.gpu.features import assert_gradients_stay_on_gpus
from tests.support.harness import Layout
from tests.support.rank import this_rank
from tfdist.comm import local_devices
from tfdist.step.runner import runner_of
from tfdist.sync.policies.parameter_server.rates import Rate

TWO_PROCESSES = Layout(2, 1, "tensorflow")


def run_user_code():
    # Python evaluates the argument first, which must not initialize TensorFlow.
    strategy = tfdist.distribute(sync=tfdist.sync.DiLoCo())
    assert "TensorFlow's collectives (NCCL)" in strategy.gradient_path
    assert tf.config.get_visible_devices("GPU") == [
        tf.config.list_physical_devices("GPU")[strategy.rank]
    ]
    weights = tf.Variable(tf.ones([8, 8]))
    x = tf.random.normal([8, 8])
    results = [
        x @ x,
        tf.function(tf.matmul)(x, x),
        tf.function(lambda: weights * 2, jit_compile=True, autograph=False)(),
    ]
    assert all(result.backing_device.endswith("GPU:0") for result in results), [
        result.backing_device for result in results
    ]


@pytest.mark.smoke
def test_code_outside_of_replicas_runs_on_the_gpu_of_its_rank():
    on_gpus(TWO_PROCESSES, run_user_code)


def choose_gpus():
    strategy = tfdist.distribute(devices=[f"GPU:{1 - this_rank()}"])
    assert strategy.devices == ["GPU:0"]
    assert float(strategy.reduce("SUM", strategy.run(lambda: tf.ones([])), None)) == 2
    return tf.config.get_visible_devices("GPU")[0].name


def test_named_gpus_hide_the_others():
    assert on_gpus(TWO_PROCESSES, choose_gpus) == [
        "/physical_device:GPU:1",
        "/physical_device:GPU:0",
    ]


def share_a_gpu():
    strategy = tfdist.distribute(devices=["GPU:0"])
    assert "shared by two processes" in strategy.gradient_path
    return float(strategy.reduce("SUM", strategy.run(lambda: tf.ones([])), None))


def test_a_shared_gpu_falls_back_to_host_memory():
    assert on_gpus(TWO_PROCESSES, share_a_gpu) == [2, 2]


def count_matmuls_before_barrier(jit_compile):
    """Returns how many matrix products a step has launched while its barrier is held up, and how
    many in all.
    """
    strategy = tfdist.distribute()
    model, _ = create_model(Case(), tfdist, jit_compile)
    x, y = create_data(Case())
    barrier = strategy._coordinator.barrier
    counts = []

    def count():
        counts.append(sum(event.detail == "gemm" for event in tracing.events()))

    def slow_barrier(*arguments):
        time.sleep(3)
        count()
        return barrier(*arguments)

    def begin(batch, logs):
        if batch == 1:
            count()
            strategy._coordinator.barrier = slow_barrier
        if batch == 2:
            count()
            strategy._coordinator.barrier = barrier

    model.fit(
        x[:-1],
        y[:-1],
        BATCH,
        verbose=0,
        callbacks=[keras.callbacks.LambdaCallback(on_train_batch_begin=begin)],
    )
    return np.subtract(counts[1:], counts[0])


@needs_emulator
@pytest.mark.parametrize("mode", ["graph", "segments"])
def test_the_backward_pass_does_not_wait_for_the_barrier(mode):
    counts = on_gpus(TWO_PROCESSES, count_matmuls_before_barrier, mode != "graph")
    for early, total in counts:
        assert early == total > 0


def train_through_python():
    def through_python(devices, values, join=local_devices.join_on_devices):
        buckets = join(devices, values)
        return [
            tf.reshape(tf.numpy_function(np.copy, [bucket], bucket.dtype), bucket.shape)
            for bucket in buckets
        ]

    tfdist.distribute()
    with mock.patch.object(local_devices, "join_on_devices", through_python):
        return train(Case(), tfdist).steps


@needs_emulator
def test_the_trace_shows_a_gradient_that_leaves_the_gpu():
    (steps,) = on_gpus(Layout(1, 2), train_through_python)
    with pytest.raises(AssertionError, match="to the host"):
        assert_gradients_stay_on_gpus(Case(), steps)


def count_gpu_work_of_the_server():
    strategy = tfdist.distribute(sync=tfdist.sync.Asynchronous())
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.compile(keras.optimizers.LossScaleOptimizer(keras.optimizers.AdamW(clipnorm=1)), "mse")
    counts = []

    def update_once_more(epoch, logs):
        optimizer = runner_of(strategy).sync._optimizer
        if optimizer is not None:
            before = optimizer.weights
            start = len(tracing.events())
            optimizer.apply([np.ones(20, "float32")], Rate(0.5, 0.0), 0, before)
            counts.append(len(tracing.events()) - start)
            assert (optimizer.weights[:20] != before[:20]).all()

    updating = keras.callbacks.LambdaCallback(on_epoch_end=update_once_more)
    model.fit(np.ones((8, 4)), np.ones((8, 4)), 2, verbose=0, callbacks=[updating])
    return counts


@needs_emulator
def test_the_parameter_server_uses_no_gpu():
    assert on_gpus(TWO_PROCESSES, count_gpu_work_of_the_server) == [[0], []]
