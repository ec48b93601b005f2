"""Which kernels of the backward pass a bucket's all-reduce waits for.

TensorFlow makes NCCL wait for all kernels that were queued before its call, so only later ones can
overlap with it. The emulator's trace shows that order, and holding kernels back fixes it.
"""

import os
import pathlib
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
import tfdist.horovod.keras as hvd
from tests.gpu import tracing
from tests.gpu.emulator import control
from tests.gpu.launch import needs_emulator, on_gpus
from tests.horovod_api.parts import pin_gpu
from tests.support.harness import Layout
from tests.support.rank import this_rank
from tests.support.xla.programs import recording
from tfdist.cluster.launch import NCCL_OVERLAP
from tfdist.graph.traversal import needed_operations
from tfdist.xla import rewriting

WIDTH = 32
NUM_LAYERS = 3  # as many as a backward pass has segments
LAYER_BYTES = 4 * WIDTH * WIDTH
# The first layer's input needs no gradient.
NUM_PRODUCTS = 3 * NUM_LAYERS - 1


def train(*schedules, jit_compile="auto", optimizer="sgd"):
    """Takes a first step, and then one for each schedule, which lets its kernels run."""
    futures = []

    def run(schedule):
        try:
            schedule()
        finally:
            control.hold_kernels_after(None)

    def begin_step(batch, logs):
        tracing.begin_step()
        if batch:
            control.hold_kernels_after(max(event.last_kernel for event in tracing.events()))
            futures.append(pool.submit(run, schedules[batch - 1]))

    layers = [
        keras.layers.Dense(WIDTH, "tanh", use_bias=False, kernel_initializer="ones")
        for _ in range(NUM_LAYERS)
    ]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(optimizer, "mse", jit_compile=jit_compile)
    x = np.ones((32 * (1 + len(schedules)), WIDTH), "float32")
    callback = keras.callbacks.LambdaCallback(
        on_train_batch_begin=begin_step,
        on_train_batch_end=lambda batch, logs: [future.result() for future in futures],
    )
    with ThreadPoolExecutor(1) as pool:
        model.fit(x, x, 32, shuffle=False, verbose=0, callbacks=[callback])


def products():
    return [event for event in tracing.last_epoch()[-1] if event.detail == "gemm"]


def all_reduces():
    return [event for event in tracing.last_epoch()[-1] if event.kind == "nccl"]


def wait_until(condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, tracing.last_epoch()[-1]
        time.sleep(0.02)


def slow_gpu():
    """Runs only the kernels that an all-reduce waits for, which must be those of its layers."""
    for bucket in range(NUM_LAYERS):
        wait_until(lambda bucket=bucket: len(all_reduces()) > bucket)
        last = all_reduces()[bucket].last_kernel
        assert sum(event.last_kernel <= last for event in products()) == NUM_LAYERS + 1 + 2 * bucket
        control.hold_kernels_after(last)


def slow_peer():
    """Keeps rank 1 out of the first all-reduce until rank 0 has queued its backward pass."""
    done = pathlib.Path(os.environ["MOCKGPU_TRACE"], "backward")
    if this_rank() == 0:
        control.hold_kernels_after(None)
        wait_until(lambda: len(products()) == NUM_PRODUCTS and len(all_reduces()) == 1)
        done.touch()
    wait_until(done.exists)


def stopped_gpu():
    """Runs no kernel until the host has queued the backward pass and the first all-reduce."""
    wait_until(lambda: len(products()) == NUM_PRODUCTS and all_reduces())


def check_dependencies():
    """Checks that a bucket needs only its own layers, and the backward pass no bucket."""
    with mock.patch.object(
        tf.raw_ops, "CollectiveReduceV2", autospec=True, side_effect=tf.raw_ops.CollectiveReduceV2
    ) as reduce:
        train(jit_compile=False)
    inputs = [call.kwargs["input"] for call in reduce.call_args_list]
    buckets = [tensor for tensor in inputs if (tensor.shape[0] or 0) >= WIDTH * WIDTH]
    counts = []
    for bucket in buckets[-NUM_LAYERS:]:
        needed = needed_operations(bucket.graph, bucket.consumers())
        products = [op for op in needed if op.type == "MatMul"]
        counts.append(len(products))
        assert not any("Collective" in op.type for op in needed_operations(bucket.graph, products))
    assert counts == list(range(NUM_LAYERS + 1, NUM_PRODUCTS + 1, 2))


def check_overlap():
    os.environ[NCCL_OVERLAP] = "0"
    with tfdist.HierarchicalStrategy(fusion_bytes=LAYER_BYTES).scope(), recording() as traces:
        train(stopped_gpu)
    assert len(traces.segments(-1)) == 2  # the gradients, and the update

    del os.environ[NCCL_OVERLAP]
    tfdist.distribute(fusion_bytes=LAYER_BYTES + 64)
    # The guards of the XLA fallback must not wait for the GPU either.
    with mock.patch.object(rewriting, "unverified_operation", return_value="any"):
        train(slow_gpu, slow_peer)
    check_dependencies()


@needs_emulator
def test_buckets_start_within_the_backward_pass_which_does_not_wait_for_them():
    on_gpus(Layout(2, 1, "tensorflow"), check_overlap)


def check_hvd_script():
    hvd.init()
    pin_gpu(hvd)
    with mock.patch("tfdist.horovod.job.DEFAULT_FUSION_BYTES", LAYER_BYTES):
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD())
        # The second step runs freely, since the ranks compare their weights once before it.
        train(lambda: None, slow_gpu, slow_peer, optimizer=optimizer)
    assert [event.size // LAYER_BYTES for event in all_reduces()] == [1] * NUM_LAYERS
    assert sum(tracing.sizes(tracing.last_epoch()[-1], "d2h")) < 100


@needs_emulator
@pytest.mark.smoke
def test_the_buckets_of_an_hvd_script_overlap_and_stay_on_the_gpu():
    on_gpus(Layout(2, 1, "tensorflow"), check_hvd_script)
