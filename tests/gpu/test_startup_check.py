"""NCCL sends a full bucket, or fails soon, before the first step."""

import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.gpu import tracing
from tests.gpu.cases import Case, options
from tests.gpu.emulator import control
from tests.gpu.launch import needs_emulator, on_gpus
from tests.gpu.training import distribute
from tests.support.harness import Layout
from tfdist.comm.backends.device import watchdog
from tfdist.errors import CommunicationError, RankMismatchError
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


def hang_at_the_start():
    strategy = tfdist.distribute()
    shared = watchdog.start_watchdog()
    assert (shared.startup_timeout_s, shared.timeout_s) == (120, 600)
    with mock.patch.dict(os.environ, {watchdog.TIMEOUT: "900"}):
        assert watchdog.start_watchdog().startup_timeout_s == 900

    watchdog._DEFAULT_STARTUP_TIMEOUT_S = 2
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
