"""NCCL sends a full bucket, or fails soon, before the first step."""

import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
import tfdist.horovod.tensorflow as hvd
from tests.gpu import tracing
from tests.gpu.cases import Case, options
from tests.gpu.emulator import control
from tests.gpu.launch import needs_emulator, on_gpus
from tests.gpu.training import distribute
from tests.support.errors import refused
from tests.support.harness import Layout
from tests.support.rank import this_rank
from tfdist.comm.backends.device import watchdog
from tfdist.errors import CommunicationError, RankMismatchError
from tfdist.horovod.job import current_job
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES
from tfdist.strategy import startup_check

pytestmark = needs_emulator
WIDTH = 256
MODEL_BYTES = 4 * WIDTH * WIDTH  # more than the check of known values sends
X = np.ones((4, WIDTH), "float32")


class FirstStepError(Exception):
    """Ends `fit` before it has traced a step."""


def start_training():
    def stop(logs):
        raise FirstStepError

    layer = keras.layers.Dense(WIDTH, use_bias=False, kernel_initializer="ones")
    model = keras.Sequential([keras.Input((WIDTH,)), layer])
    model.compile("sgd", "mse")
    with pytest.raises(FirstStepError):
        model.fit(X, X, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_train_begin=stop)])


def largest_messages(layout, arguments):
    """Returns the most bytes that each communicator has sent before the first step."""
    distribute(Case(options(**arguments), on_two_hosts=bool(arguments)), layout)
    start_training()
    return largest_by_communicator()


def largest_by_communicator():
    largest = {}
    for event in tracing.events():
        if event.kind in ("nccl", "nccl_init"):
            communicator = event.detail.split()[0]
            largest[communicator] = max(event.size, largest.get(communicator, 0))
    return list(largest.values())


@pytest.mark.parametrize(
    ("layout", "arguments", "num_communicators"),
    [
        (Layout(1, 2), {}, 1),
        (Layout(2, 1, "horovod"), {}, 1),
        # All GPUs, those of a process, and the first ones: for gathers, compression and sharding.
        (Layout(2, 2, "tensorflow"), {"compression": "fp16", "shard_optimizer": True}, 5),
    ],
    ids=["one process", "horovod", "subgroups"],
)
def test_each_communicator_sends_a_full_bucket_first(layout, arguments, num_communicators):
    for sizes in on_gpus(layout, largest_messages, layout, arguments):
        assert len(sizes) >= num_communicators
        assert min(sizes) >= MODEL_BYTES


def start_hvd_script(has_two_hosts):
    if has_two_hosts:
        mock.patch("socket.gethostname", return_value=f"127.0.0.{1 + this_rank() // 2}").start()
    hvd.init()
    gpu = tf.config.list_physical_devices("GPU")[hvd.rank()]
    tf.config.set_visible_devices(gpu, "GPU")
    # A first collective is often traced.
    assert tf.function(lambda: hvd.allreduce(tf.ones([]), op=hvd.Sum))() == hvd.size()
    assert current_job().fp16_group.device == "GPU:0"
    return largest_by_communicator()


@pytest.mark.parametrize(
    ("layout", "num_communicators"),
    [
        (Layout(2, 1, "tensorflow"), 1),
        (Layout(2, 1, "horovod"), 1),
        (Layout(4, 1, "tensorflow"), 3),  # all ranks, those of a host, and one of each host
    ],
    ids=str,
)
def test_a_hvd_script_sends_a_full_bucket_first(layout, num_communicators):
    for sizes in on_gpus(layout, start_hvd_script, layout.processes == 4):
        assert len(sizes) >= num_communicators
        assert min(sizes) >= DEFAULT_FUSION_BYTES


def connect_two_names_of_one_gpu(api):
    """tfdist takes them for two GPUs and NCCL does not, as with two MIG slices of a card."""
    mock.patch("tfdist.strategy.devices.gpu_identity", return_value=str(this_rank())).start()
    if api == "hvd":
        hvd.init()
    with refused(CommunicationError, rank=this_rank(), cause=...) as caught:
        hvd.allreduce(1.0) if api == "hvd" else tfdist.distribute()
    assert "NCCL" in caught.value.received["cause"]
    for advice in ("--gpus-per-node", "MIG", "TFDIST_COLLECTIVES=host"):
        assert advice in caught.value.description


@pytest.mark.smoke(only=["strategy"])
@pytest.mark.parametrize("api", ["strategy", "hvd"])
def test_the_first_error_of_nccl_is_explained(api):
    environ = {"CUDA_VISIBLE_DEVICES": "0"}
    on_gpus(Layout(2, 1, "tensorflow"), connect_two_names_of_one_gpu, api, environ=environ)


def hang_at_the_start():
    strategy = tfdist.distribute()
    assert (watchdog.startup_timeout_s(2), watchdog.start_watchdog().timeout_s) == (120, 600)
    assert watchdog.startup_timeout_s(2048) == 632
    with mock.patch.dict(os.environ, {watchdog.TIMEOUT: "900"}):
        assert watchdog.startup_timeout_s(2048) == 900

    # One second, and another for these two GPUs.
    watchdog._DEFAULT_STARTUP_TIMEOUT_S = 1
    watchdog._DEVICES_PER_STARTUP_S = 2
    if strategy.rank == 1:
        control.hang_nccl()
    with pytest.raises(tf.errors.DeadlineExceededError, match="within 2 s: this is the start-up"):
        start_training()


def test_the_check_has_a_short_time_limit_of_its_own():
    on_gpus(Layout(2, 1, "tensorflow"), hang_at_the_start)


def fail_on_a_full_bucket():
    strategy = tfdist.distribute()
    model = mock.Mock(built=True, trainable_weights=[X])
    group = strategy.extended.group
    with (
        mock.patch.object(group, "all_reduce", lambda values: values[0][:1]),
        pytest.raises(RankMismatchError, match="full bucket"),
    ):
        startup_check.check_reduction(strategy, model)

    error = tf.errors.InternalError(None, None, "NCCL: unhandled cuda error")
    with (
        mock.patch.object(startup_check, "_traced", return_value=mock.Mock(side_effect=error)),
        pytest.raises(CommunicationError, match="TF_DEVICE_MIN_SYS_MEMORY_IN_MB"),
    ):
        startup_check.check_reduction(strategy, model)


def test_a_wrong_sum_or_an_error_of_nccl_is_explained():
    on_gpus(Layout(1, 2), fail_on_a_full_bucket)
