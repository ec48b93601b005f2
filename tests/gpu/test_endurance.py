"""The short form of soak.py, and the leaks that it has found."""

import gc
import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.gpu.endurance import check_path, count_all
from tests.gpu.launch import on_gpus
from tests.support.harness import Layout
from tfdist.cli.selftest.endurance import build_model, SHORT
from tfdist.data.datasets.iterator_cleanup import wait_until_destroyed

STEPS = 30
SMALLEST_TENSOR_BYTES = 256


@pytest.mark.smoke
def test_counts_stay_level_on_the_default_path(tmp_path, record_property):
    check_path("default", SHORT, tmp_path, record_property)


def gpu_bytes_with_schedules():
    tfdist.distribute()
    model = build_model()
    blend = tfdist.optimizers.Blend(keras.optimizers.SGD(0.01), keras.optimizers.SGD(0.01, 0.9))
    model.compile(blend, "mse", jit_compile=False)
    counts = []
    callbacks = [
        tfdist.callbacks.PolynomialDecay(3),
        tfdist.callbacks.OptimizerHandover(center_epoch=1, period_epochs=1),
        keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: counts.append(count_all()["GPU bytes"])
        ),
    ]
    x, y = np.ones((STEPS, 4), "float32"), np.ones((STEPS, 2), "float32")
    model.fit(x, y, batch_size=1, epochs=3, verbose=0, callbacks=callbacks)
    return counts


def test_schedules_leave_no_tensors_on_the_gpu():
    ((first, _, last),) = on_gpus(Layout(1, 1), gpu_bytes_with_schedules)
    assert last - first < STEPS * SMALLEST_TENSOR_BYTES / 2


def threads_without_garbage_collection(shard_input):
    tfdist.distribute(shard_input=shard_input)
    model = build_model()
    model.compile("sgd", "mse", jit_compile=False)
    counts = []

    def count_threads(epoch, logs):
        wait_until_destroyed(timeout_s=10)
        counts.append(len(os.listdir("/proc/self/task")))

    count = keras.callbacks.LambdaCallback(on_epoch_end=count_threads)
    x, y = np.ones((10, 4), "float32"), np.ones((10, 2), "float32")
    data = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(10).batch(4)
    gc.disable()
    model.fit(data, validation_data=(x, y), epochs=12, shuffle=False, verbose=0, callbacks=[count])
    return counts


@pytest.mark.parametrize("shard_input", [False, True])
def test_an_epoch_ends_its_threads_without_a_garbage_collection(shard_input):
    layout = Layout(2, 1, "tensorflow")
    for counts in on_gpus(layout, threads_without_garbage_collection, shard_input):
        assert min(counts[-4:]) <= max(counts[:4]) + 2, counts
